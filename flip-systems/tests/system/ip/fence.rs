//! The fence with a real kernel: an address whose lease has ended does not answer, although its
//! daemon does not run and the kernel keeps the address.

use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use flip_core::config::IsolationPolicy;
use flip_core::{HookAction, HookCall, Lifetime};
use flip_systems::internal::Systems;
use flip_systems::internal::clock;

use crate::support::net::hosts::lan;
use crate::support::net::*;

/// The length of the lease, from the time when the address was added.
const LEASE: Duration = Duration::from_millis(2500);

/// Returns whether a host answers for an address, without using the cache.
fn answers(address: &str) -> bool {
    ip("neigh flush dev br0");
    let ping =
        Command::new("ping").args(["-n", "-c1", "-W1", address]).output().expect("iputils is installed");
    ping.status.success()
}

#[test]
#[ignore = "system"]
fn nothing_reaches_an_address_after_its_lease_whatever_the_kernel_does() {
    in_namespace(|| async {
        let [host, _other] = lan();
        let (tell, told) = channel();
        host.run(move || {
            // A thread inherits the network of the one that started it.
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(async {
                    let systems = Systems::open(&config("v0", &[V4, V6])).unwrap();
                    let begun = Instant::now();
                    for at in 0..2 {
                        let latest = clock::now() + LEASE - Duration::from_millis(2250);
                        let lifetime = Lifetime { seconds: 1, latest: Some(latest) };
                        systems.run(HookCall { lifetime, ..call(at, HookAction::Alive) }).await.unwrap();
                    }
                    assert_eq!(systems.fence().as_deref(), Some("nftables"));
                    // A firewall is set up again, and deletes the table.
                    assert!(Command::new("nft").args(["flush", "ruleset"]).status().unwrap().success());
                    let table =
                        || Command::new("nft").args(["list", "table", "inet", "flip"]).output().unwrap();
                    while !table().status.success() {
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                    // Simulates a kernel whose timers do not run.
                    ip(&format!("addr change {V4}/32 dev v0 valid_lft forever preferred_lft 0"));
                    ip(&format!("addr change {V6}/128 dev v0 valid_lft forever preferred_lft 0"));
                    tell.send(begun).unwrap();
                    // Simulates SIGSTOP: this process does nothing, and its sockets stay open.
                    std::thread::sleep(Duration::from_secs(20));
                });
            });
        });
        let begun = told.recv().unwrap();
        for address in [V4, V6] {
            assert!(answers(address) || begun.elapsed() > LEASE, "{address} answers while the lease lasts");
        }
        std::thread::sleep(LEASE.saturating_sub(begun.elapsed()));
        for address in [V4, V6] {
            assert!(!answers(address), "{address} answers after its lease");
        }
        host.run(|| assert_eq!((bound("v0", V4).len(), bound("v0", V6).len()), (1, 1), "it is still there"));
    });
}

/// Runs `nft` with this input, and returns its output.
fn nft(arguments: &[&str], input: &str) -> String {
    let (from, to, errors) = (Stdio::piped(), Stdio::piped(), Stdio::piped());
    let mut child =
        Command::new("nft").args(arguments).stdin(from).stdout(to).stderr(errors).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "nft {arguments:?}: {error}");
    String::from_utf8(output.stdout).unwrap()
}

async fn take_leased(systems: &Systems, at: usize) {
    let lifetime = Lifetime { seconds: 60, latest: Some(clock::now() + Duration::from_secs(20)) };
    systems.run(HookCall { lifetime, ..call(at, HookAction::Alive) }).await.unwrap();
}

/// A leftover has no lease, and one token serves all addresses.
#[test]
#[ignore = "system"]
fn a_leftover_that_expires_during_the_start_blocks_no_other_address() {
    in_namespace(|| async {
        let mut config = config("v0", &[V4, V6]);
        Systems::open(&config).unwrap().run(call(0, HookAction::Alive)).await.unwrap();
        config.systems[0].items.update_all(|item| item.policy.isolated = IsolationPolicy::Drop);
        let systems = Systems::open(&config).unwrap();
        let has_token = || nft(&["list", "set", "inet", "flip", "live"], "").contains("expires");
        assert!(!has_token(), "the leftover is fenced");
        ip(&format!("addr del {V4}/32 dev v0"));
        assert!(systems.observe().await.unwrap().iter().all(|(_, present)| !present));
        take_leased(&systems, 1).await;
        assert!(has_token());
    });
}

/// People save their firewall with `nft list ruleset`, and load it at the next boot. One line that
/// `nft` does not understand would leave the host without any firewall.
#[test]
#[ignore = "system"]
fn a_firewall_that_was_saved_beside_the_fence_can_be_loaded() {
    in_namespace(|| async {
        const OWN: &str = "table inet own { chain input { type filter hook input priority 0; }; }";
        // There is a table of another form.
        let before = "table inet flip { set live { type ipv4_addr; }; chain before { }; }
            table arp flip { set live { type ipv4_addr; }; chain before { }; }";
        nft(&["-f", "-"], &format!("{OWN}\n{before}"));
        let mut config = groups("v0", &[&[V4, "10.9.0.6", "2001:db8:9::6"], &[V6], &["10.9.0.7"]]);
        config.systems[0].items.edit(2).ip.as_mut().unwrap().parts[0].mac = Some([0, 0, 0x5e, 0, 1, 7]);
        let systems = Systems::open(&config).unwrap();
        for at in 0..3 {
            take_leased(&systems, at).await;
        }
        for how in [&["list", "ruleset"][..], &["-s", "list", "ruleset"], &["-j", "list", "ruleset"]] {
            let saved = nft(how, "");
            assert!(saved.contains("own") && saved.contains(V4) && saved.contains(V6), "{saved}");
            assert!(!saved.contains("before"), "{saved}");
            let load = if how[0] == "-j" { &["-j", "-c", "-f", "-"][..] } else { &["-c", "-f", "-"] };
            nft(load, &saved);
        }
    });
}

/// The kernel refuses a request that is longer than the socket's buffer.
#[test]
#[ignore = "system"]
fn many_addresses_are_fenced_again_after_a_flush() {
    in_namespace(|| async {
        const GROUPS: usize = 125;
        let text = |n: usize| format!("10.{}.{}.{}", 20 + n / 62_500, n / 250 % 250, n % 250 + 1);
        let all: Vec<Vec<String>> =
            (0..GROUPS).map(|group| (0..64).map(|n| text(group * 64 + n)).collect()).collect();
        let all: Vec<Vec<&str>> =
            all.iter().map(|group| group.iter().map(String::as_str).collect()).collect();
        let all: Vec<&[&str]> = all.iter().map(Vec::as_slice).collect();
        let systems = Systems::open(&groups("v0", &all)).unwrap();
        for at in 0..GROUPS {
            take_leased(&systems, at).await;
        }
        nft(&["flush", "ruleset"], "");
        let held = || {
            let listed = Command::new("nft").args(["list", "set", "arp", "flip", "held4"]).output().unwrap();
            String::from_utf8(listed.stdout).unwrap().matches("10.2").count()
        };
        while held() < GROUPS * 64 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(systems.fence().as_deref(), Some("nftables"));
    });
}
