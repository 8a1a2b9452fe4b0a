//! The keywords of keepalived that the importer ignores, each with the reason. The reason is written as a
//! comment into the config, after the keywords.

const VRRP: &str = "not needed, because flip does not use VRRP";
const KEY: &str = "flip encrypts its packets with the key in `key_file` instead";
const MAIL: &str = "email is not supported; use a `notify` program to send mail";
const SPEED: &str = crate::import::USE_PROFILE;
const LOG: &str = "not supported; use the log, `flip status` and `flip events`";
const RIGHTS: &str = "flip starts programs with the privileges of its daemon";
const PROCESS: &str = "process settings belong in flip's systemd unit";
const LVS: &str = "virtual servers are not supported";
const LINK: &str = "flip always monitors the interface of an address, and fails over when the link is down";
const ANNOUNCE: &str = "not supported; see `announce` for the available gratuitous ARP settings";
const ACCEPT: &str = "packets sent to a floating IP are always accepted";
const MAC: &str = "not supported; see `mac` for virtual MAC addresses";
const NETWORK: &str = "belongs in the network configuration of the host";
const FIFO: &str = "FIFOs are not supported; use a `notify` program or `flip events --follow`";
const TRACK: &str = "not supported; add a program to `checks` that exits with 0 when healthy";

const KEYWORDS_BY_REASON: &[(&str, &[&str])] = &[
    (
        VRRP,
        &[
            "virtual_router_id",
            "version",
            "vrrp_version",
            "vrrp_strict",
            "strict_mode",
            "skip_check_adv_addr",
            "vrrp_skip_check_adv_addr",
            "check_unicast_src",
            "vrrp_check_unicast_src",
            "old_unicast_checksum",
            "v3_checksum_as_v2",
            "unicast_ttl",
            "mcast_dst_ip",
            "vrrp_mcast_group4",
            "vrrp_mcast_group6",
            "native_ipv6",
            "lower_prio_no_advert",
            "higher_prio_send_advert",
            "vrrp_lower_prio_no_advert",
            "vrrp_higher_prio_send_advert",
            "timer_expired_backup",
            "unicast_fault_no_peer",
            "mcast_src_ip",
            "unicast_src_ip",
            "unicast_peer",
            "preempt",
            "vrrp_iptables",
            "vrrp_nftables",
            "nftables",
            "vrrp_ipsets",
            "iptables",
            "nftables_priority",
            "kernel_rx_buf_size",
            "debug",
            "no_virtual_ipaddress",
            "vrrp_owner_ignore_adverts",
            "nftables_counters",
            "nftables_ifindex",
            "vrrp_rx_bufs_policy",
            "vrrp_rx_bufs_multiplier",
            "track_src_ip",
        ],
    ),
    (KEY, &["authentication", "auth_hmac", "auth_type", "auth_pass"]),
    (
        MAIL,
        &[
            "notification_email",
            "notification_email_from",
            "smtp_server",
            "smtp_connect_timeout",
            "smtp_helo_name",
            "smtp_alert",
            "smtp_alert_vrrp",
            "smtp_alert_checker",
            "no_email_faults",
            "no_checker_emails",
            "email_faults",
            "lvs_id",
            "smtp_alert_file",
            "helo_name",
        ],
    ),
    (SPEED, &["advert_int", "down_timer_adverts"]),
    (
        LOG,
        &[
            "enable_snmp_keepalived",
            "enable_snmp_vrrp",
            "enable_snmp_checker",
            "enable_snmp_rfc",
            "enable_traps",
            "enable_snmp_rfcv2",
            "enable_snmp_rfcv3",
            "snmp_socket",
            "enable_dbus",
            "dbus_service_name",
            "log_unknown_vrids",
            "dynamic_interfaces",
            "json_version",
            "enable_json",
        ],
    ),
    (RIGHTS, &["script_user", "enable_script_security", "script_security", "max_auto_priority", "user"]),
    (
        PROCESS,
        &[
            "process_names",
            "vrrp_process_name",
            "checker_process_name",
            "bfd_process_name",
            "vrrp_priority",
            "vrrp_no_swap",
            "vrrp_rt_priority",
            "vrrp_cpu_affinity",
            "vrrp_rlimit_rttime",
            "vrrp_rlimit_rtime",
            "checker_priority",
            "checker_no_swap",
            "checker_rt_priority",
            "umask",
            "tmp_config_directory",
            "use_pid_dir",
            "instance",
            "reload_repeat",
            "reload_time_file",
            "config_copy_directory",
            "reload_file",
            "min_auto_priority_delay",
            "child_wait_time",
            "startup_script",
            "shutdown_script",
            "startup_script_timeout",
            "shutdown_script_timeout",
            "random_seed",
            "disable_local_igmp",
            "include_check",
        ],
    ),
    (
        LVS,
        &[
            "lvs_sync_daemon",
            "lvs_sync_daemon_interface",
            "lvs_timeouts",
            "lvs_flush",
            "lvs_flush_on_stop",
            "lvs_flush_onstop",
            "rs_init_notifies",
            "lvs_netlink_cmd_rcv_bufs",
            "vs_group",
            "checker_log_all_failures",
            "lvs_sync_daemon_inteface",
            "ssl",
        ],
    ),
    (LINK, &["linkbeat_use_polling", "linkbeat_interfaces", "track_group", "dont_track_primary"]),
    (
        ANNOUNCE,
        &[
            "garp_lower_prio_delay",
            "garp_lower_prio_repeat",
            "garp_master_refresh_repeat",
            "garp_extra_if",
            "vrrp_garp_lower_prio_delay",
            "vrrp_garp_lower_prio_repeat",
            "vrrp_garp_master_refresh_repeat",
            "vrrp_garp_extra_if",
            "vrrp_gna_interval",
            "gna_interval",
            "vrrp_min_garp",
            "garp_group",
        ],
    ),
    (ACCEPT, &["accept", "no_accept"]),
    (MAC, &["vmac_xmit_base", "use_vmac_addr", "use_ipvlan", "vmac_prefix", "vmac_addr_prefix"]),
    (NETWORK, &["promote_secondaries", "vrf", "static_routes", "static_rules"]),
    (
        FIFO,
        &[
            "notify_fifo",
            "notify_fifo_script",
            "vrrp_notify_fifo",
            "vrrp_notify_fifo_script",
            "lvs_notify_fifo",
            "lvs_notify_fifo_script",
            "notify_priority_changes",
            "vrrp_notify_priority_changes",
            "fifo_write_vrrp_states_on_reload",
        ],
    ),
    (TRACK, &["track_file", "track_bfd", "vrrp_track_file", "bfd_instance", "vrrp_bfd"]),
    ("use the `released` event instead", &["notify_stop", "notify_deleted"]),
    (
        "after a split brain, the server that keeps the item runs the `alive` hook again",
        &["notify_master_rx_lower_pri"],
    ),
    (
        "start flip inside the namespace instead",
        &["net_namespace", "net_namespace_ipvs", "namespace_with_ipsets"],
    ),
    (
        "a sync group becomes one item, which fails if any of its checks fails",
        &["global_tracking", "sync_group_tracking_weight"],
    ),
];

/// Returns whether one comment for all items is enough, because the setting is in most files.
pub fn is_common(reason: &str) -> bool {
    [VRRP, KEY, SPEED, MAIL, ACCEPT].contains(&reason)
}

/// Returns why flip ignores a setting. Unknown ones may be new, or misspelt.
pub fn reason(word: &str) -> &'static str {
    let process =
        ["_rcv_bufs", "_rcv_bufs_force", "_rlimit_rtime", "_rlimit_rttime", "_cpu_affinity", "_rt_priority"];
    if process.iter().any(|end| word.ends_with(end)) || word.starts_with("bfd_") && word != "bfd_instance" {
        return PROCESS;
    }
    let known = KEYWORDS_BY_REASON.iter().find(|(_, words)| words.contains(&word));
    known.map_or(crate::import::UNKNOWN_SETTING, |(reason, _)| reason)
}
