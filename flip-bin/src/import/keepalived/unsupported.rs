//! The keywords of keepalived that the importer ignores, each with the reason. The reason is
//! written as a comment into the config, after the keywords.

const VRRP: &str = "not needed, because flip does not use VRRP";
const AUTHENTICATION: &str = "flip encrypts its packets with the key in `key_file` instead";
const MAIL: &str = "email is not supported; use a `notify` program to send mail";
const TIMING: &str = crate::import::USE_PROFILE;
const MONITORING: &str = "not supported; use the log, `flip status` and `flip events`";
const PRIVILEGES: &str = "flip starts programs with the privileges of its daemon";
const PROCESS: &str = "process settings belong in flip's systemd unit";
const LVS: &str = "virtual servers are not supported";
const LINK: &str = "flip always monitors the interface of an address, and fails over when the link is down";
const ANNOUNCE: &str = "not supported; see `announce` for the available gratuitous ARP settings";
const ACCEPT: &str = "packets sent to a floating IP are always accepted";
const MAC: &str = "not supported; see `mac` for virtual MAC addresses";
const NETWORK: &str = "belongs in the network configuration of the host";
const FIFO: &str = "FIFOs are not supported; use a `notify` program or `flip events --follow`";
const TRACK: &str = "not supported; add a program to `checks` that exits with 0 when healthy";

/// Returns whether one comment for all items is enough, because the setting is in most files.
pub fn is_common(reason: &str) -> bool {
    [VRRP, AUTHENTICATION, TIMING, MAIL, ACCEPT].contains(&reason)
}

/// Returns why flip ignores a setting. Unknown ones may be new, or misspelt.
pub fn reason(word: &str) -> &'static str {
    let process_suffixes =
        ["_rcv_bufs", "_rcv_bufs_force", "_rlimit_rtime", "_rlimit_rttime", "_cpu_affinity", "_rt_priority"];
    let is_for_bfd_process = word.starts_with("bfd_") && word != "bfd_instance";
    if is_for_bfd_process || process_suffixes.iter().any(|end| word.ends_with(end)) {
        return PROCESS;
    }

    match word {
        "virtual_router_id" | "version" | "vrrp_version" | "native_ipv6" | "debug" => VRRP,
        "vrrp_strict" | "strict_mode" | "skip_check_adv_addr" | "vrrp_skip_check_adv_addr" => VRRP,
        "check_unicast_src" | "vrrp_check_unicast_src" | "track_src_ip" => VRRP,
        "old_unicast_checksum" | "v3_checksum_as_v2" => VRRP,
        "unicast_src_ip" | "unicast_peer" | "unicast_ttl" | "unicast_fault_no_peer" => VRRP,
        "mcast_src_ip" | "mcast_dst_ip" | "vrrp_mcast_group4" | "vrrp_mcast_group6" => VRRP,
        "lower_prio_no_advert" | "vrrp_lower_prio_no_advert" | "vrrp_owner_ignore_adverts" => VRRP,
        "higher_prio_send_advert" | "vrrp_higher_prio_send_advert" => VRRP,
        "preempt" | "timer_expired_backup" | "no_virtual_ipaddress" => VRRP,
        "iptables" | "vrrp_iptables" | "vrrp_ipsets" => VRRP,
        "nftables" | "vrrp_nftables" | "nftables_priority" | "nftables_counters" | "nftables_ifindex" => VRRP,
        "kernel_rx_buf_size" | "vrrp_rx_bufs_policy" | "vrrp_rx_bufs_multiplier" => VRRP,
        "authentication" | "auth_hmac" | "auth_type" | "auth_pass" => AUTHENTICATION,
        "notification_email" | "notification_email_from" | "lvs_id" => MAIL,
        "smtp_server" | "smtp_connect_timeout" | "smtp_helo_name" | "helo_name" => MAIL,
        "smtp_alert" | "smtp_alert_vrrp" | "smtp_alert_checker" | "smtp_alert_file" => MAIL,
        "email_faults" | "no_email_faults" | "no_checker_emails" => MAIL,
        "advert_int" | "down_timer_adverts" => TIMING,
        "enable_snmp_keepalived" | "enable_snmp_vrrp" | "enable_snmp_checker" | "snmp_socket" => MONITORING,
        "enable_snmp_rfc" | "enable_snmp_rfcv2" | "enable_snmp_rfcv3" | "enable_traps" => MONITORING,
        "enable_dbus" | "dbus_service_name" | "enable_json" | "json_version" => MONITORING,
        "log_unknown_vrids" | "dynamic_interfaces" => MONITORING,
        "script_user" | "enable_script_security" | "script_security" | "max_auto_priority" | "user" => {
            PRIVILEGES
        }
        "process_names" | "vrrp_process_name" | "checker_process_name" | "instance" => PROCESS,
        "vrrp_priority" | "checker_priority" | "min_auto_priority_delay" => PROCESS,
        "vrrp_no_swap" | "checker_no_swap" => PROCESS,
        "umask" | "tmp_config_directory" | "config_copy_directory" | "use_pid_dir" => PROCESS,
        "reload_repeat" | "reload_time_file" | "reload_file" | "include_check" => PROCESS,
        "startup_script" | "startup_script_timeout" | "shutdown_script" | "shutdown_script_timeout" => {
            PROCESS
        }
        "child_wait_time" | "random_seed" | "disable_local_igmp" => PROCESS,
        "lvs_sync_daemon" | "lvs_sync_daemon_interface" | "lvs_sync_daemon_inteface" => LVS,
        "lvs_timeouts" | "lvs_flush" | "lvs_flush_on_stop" | "lvs_flush_onstop" => LVS,
        "rs_init_notifies" | "vs_group" | "checker_log_all_failures" | "ssl" => LVS,
        "linkbeat_use_polling" | "linkbeat_interfaces" | "track_group" | "dont_track_primary" => LINK,
        "garp_lower_prio_delay" | "vrrp_garp_lower_prio_delay" => ANNOUNCE,
        "garp_lower_prio_repeat" | "vrrp_garp_lower_prio_repeat" => ANNOUNCE,
        "garp_master_refresh_repeat" | "vrrp_garp_master_refresh_repeat" => ANNOUNCE,
        "garp_extra_if" | "vrrp_garp_extra_if" => ANNOUNCE,
        "gna_interval" | "vrrp_gna_interval" | "vrrp_min_garp" | "garp_group" => ANNOUNCE,
        "accept" | "no_accept" => ACCEPT,
        "vmac_xmit_base" | "use_vmac_addr" | "use_ipvlan" | "vmac_prefix" | "vmac_addr_prefix" => MAC,
        "promote_secondaries" | "vrf" | "static_routes" | "static_rules" => NETWORK,
        "notify_fifo" | "vrrp_notify_fifo" | "lvs_notify_fifo" | "fifo_write_vrrp_states_on_reload" => FIFO,
        "notify_fifo_script" | "vrrp_notify_fifo_script" | "lvs_notify_fifo_script" => FIFO,
        "notify_priority_changes" | "vrrp_notify_priority_changes" => FIFO,
        "track_file" | "track_bfd" | "vrrp_track_file" | "bfd_instance" | "vrrp_bfd" => TRACK,
        "notify_deleted" => "not run; `notify` is told `released` when an item is removed",
        "notify_master_rx_lower_pri" => {
            "after a split brain, the server that keeps the item runs the `alive` hook again"
        }
        "net_namespace" | "net_namespace_ipvs" | "namespace_with_ipsets" => {
            "start flip inside the namespace instead"
        }
        "global_tracking" | "sync_group_tracking_weight" => {
            "a sync group becomes one item, which fails if any of its checks fails"
        }
        _ => crate::import::UNKNOWN_SETTING,
    }
}
