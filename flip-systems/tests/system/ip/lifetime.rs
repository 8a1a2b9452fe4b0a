//! Addresses that the kernel removes by itself, and the refreshes that keep them: rules R5 to R7
//! and K5 with the real kernel.

use std::time::{Duration, Instant};

use flip_core::{HookAction, HookCall, Lifetime, RefreshCall, Time};
use flip_systems::internal::Systems;
use flip_systems::internal::clock;
use flip_systems::system::SystemReport;
use tokio::time::{sleep, timeout};

use crate::support::net::*;

/// How late the kernel may be, at most.
const LATE: Duration = Duration::from_millis(1250);
/// How early it may be: its timer has a tolerance of a fiftieth of a second.
const EARLY: Duration = Duration::from_millis(50);
const BOTH: [&str; 2] = [V4, V6];

fn lasting(seconds: u32) -> Lifetime {
    Lifetime { seconds, latest: None }
}

/// Returns a lifetime that must be applied within `left`.
fn leased(seconds: u32, left: Duration) -> Lifetime {
    Lifetime { seconds, latest: Some(clock::now() + left) }
}

fn over(seconds: u32) -> Lifetime {
    Lifetime { seconds, latest: Some(Time::from_nanos(clock::now().as_nanos() - 1)) }
}

async fn bring(systems: &Systems, at: usize, lifetime: Lifetime) -> Result<(), String> {
    systems.run(HookCall { lifetime, ..call(at, HookAction::Alive) }).await
}

fn refresh(systems: &Systems, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
    systems.refresh(&RefreshCall { id: 1, system: 0, items: items.to_vec(), lifetime })
}

fn is_bound(address: &str) -> bool {
    !bound("v0", address).is_empty()
}

/// Waits until the kernel has removed an address.
async fn wait_gone(address: &str) -> Instant {
    while is_bound(address) {
        sleep(Duration::from_millis(5)).await;
    }
    Instant::now()
}

/// Asserts that an address was not announced since the wire was tapped, and is not announced within
/// this time.
async fn assert_silent(wire: &mut Wire, address: &str, during: Duration) {
    let end = tokio::time::Instant::now() + during;
    while let Ok((_, frame)) = tokio::time::timeout_at(end, wire.next()).await {
        assert_ne!(announced(&frame).map(|a| a.to_string()).as_deref(), Some(address));
    }
}

#[test]
#[ignore = "system"]
fn what_is_not_refreshed_ends_without_its_daemon() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &BOTH)).unwrap();
        let start = Instant::now();
        for at in 0..2 {
            bring(&systems, at, leased(1, LATE)).await.unwrap();
        }
        // Simulates SIGKILL: nobody takes anything down.
        drop(systems);
        for address in BOTH {
            let shown = &bound("v0", address)[0];
            assert_eq!(
                (&shown["valid_life_time"], &shown["deprecated"]),
                (&1.into(), &true.into()),
                "{shown}"
            );
        }
        for address in BOTH {
            let lasted = wait_gone(address).await - start;
            let valid = Duration::from_secs(1);
            assert!(lasted + EARLY >= valid && lasted <= valid + LATE, "{address} lasted {lasted:?}");
        }
    });
}

/// A hook sends probes first, which may take so long that the lifetime has to be shortened. The
/// address still disappears when it should.
#[test]
#[ignore = "system"]
fn a_hook_that_asks_first_gives_what_is_left() {
    in_namespace(|| async {
        let mut config = config("v0", &BOTH);
        config.systems[0].config.insert("probe".to_owned(), 300.into());
        let systems = Systems::open(&config).unwrap();
        let left = Duration::from_millis(150);
        for (at, address) in BOTH.into_iter().enumerate() {
            let start = Instant::now();
            bring(&systems, at, leased(3, left)).await.unwrap();
            assert!(start.elapsed() > left, "it asked");
            assert!(wait_gone(address).await - start <= left + Duration::from_secs(3) + LATE, "{address}");
            assert_eq!(systems.drift().await, (item(at), false));
            // Nothing of this lifetime is left.
            let error = bring(&systems, at, leased(1, left)).await.unwrap_err();
            assert!(error.contains("the lease of") && !is_bound(address), "{error}");
        }
    });
}

#[test]
#[ignore = "system"]
fn a_refresh_keeps_it_and_is_nobodys_news() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &BOTH)).unwrap();
        for at in 0..2 {
            bring(&systems, at, leased(1, LATE)).await.unwrap();
        }
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(4) {
            assert_eq!(refresh(&systems, &[0, 1], leased(1, LATE)), [] as [usize; 0]);
            assert!(BOTH.iter().all(|a| is_bound(a)), "after {:?}", start.elapsed());
            // Lets the monitor run.
            sleep(Duration::from_millis(200)).await;
        }
        timeout(Duration::from_millis(50), systems.drift()).await.expect_err("own refreshes are no drift");
        // This is between the announcements that are due one second and five seconds after the
        // start.
        let mut wire = Wire::tap("v1");
        assert_eq!(refresh(&systems, &[0, 1], leased(1, LATE)), [] as [usize; 0]);
        for address in BOTH {
            assert_silent(&mut wire, address, Duration::from_millis(300)).await;
        }
    });
}

#[test]
#[ignore = "system"]
fn the_end_of_a_lifetime_is_drift() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &BOTH)).unwrap();
        for at in 0..2 {
            bring(&systems, at, lasting(1)).await.unwrap();
        }
        let mut gone = [systems.drift().await, systems.drift().await];
        gone.sort();
        assert_eq!(gone, [(item(0), false), (item(1), false)]);
        systems.run(call(0, HookAction::Announce)).await.unwrap_err();
    });
}

#[test]
#[ignore = "system"]
fn a_refresh_after_the_end_brings_nothing_back() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &BOTH)).unwrap();
        for at in 0..2 {
            bring(&systems, at, leased(1, LATE)).await.unwrap();
        }
        // Simulates SIGSTOP: notices of the kernel and announcements wait for this thread.
        std::thread::sleep(Duration::from_secs(1) + LATE);
        let mut wire = Wire::tap("v1");
        assert_eq!(refresh(&systems, &[0, 1], leased(2, LATE)), [0, 1]);
        for address in BOTH {
            assert!(!is_bound(address));
            assert_silent(&mut wire, address, Duration::from_millis(300)).await;
        }
        timeout(Duration::from_millis(50), systems.drift()).await.expect_err("told already");
        // The item can be brought up again.
        bring(&systems, 0, leased(2, LATE)).await.unwrap();
        assert_eq!(refresh(&systems, &[0, 1], leased(2, LATE)), [1]);
        assert!(is_bound(V4));
    });
}

#[test]
#[ignore = "system"]
fn a_thawed_daemon_announces_nothing_that_ended() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &BOTH)).unwrap();
        for at in 0..2 {
            bring(&systems, at, leased(1, LATE)).await.unwrap();
        }
        let mut wire = Wire::tap("v1");
        // No notice of the kernel was read yet, and announcements became due meanwhile.
        std::thread::sleep(Duration::from_secs(1) + LATE);
        for (at, address) in BOTH.into_iter().enumerate() {
            systems.run(call(at, HookAction::Announce)).await.unwrap_err();
            assert_silent(&mut wire, address, Duration::from_millis(200)).await;
        }
    });
}

#[test]
#[ignore = "system"]
fn without_time_left_nothing_stays_and_nothing_is_announced() {
    in_namespace(|| async {
        let mut wire = Wire::tap("v1");
        let systems = Systems::open(&config("v0", &BOTH)).unwrap();
        for (at, address) in BOTH.into_iter().enumerate() {
            let error = bring(&systems, at, over(1)).await.unwrap_err();
            assert_eq!(
                error,
                format!(
                    "the lease of {address}/{} expired before the address was added to v0: this process was paused or stalled; \
                     the address was removed",
                    if at == 0 { 32 } else { 128 }
                )
            );
            assert!(!is_bound(address));
            assert_silent(&mut wire, address, Duration::from_millis(200)).await;
        }
        // Existing addresses do not stay either.
        for at in 0..2 {
            bring(&systems, at, leased(5, LATE)).await.unwrap();
        }
        assert_eq!(refresh(&systems, &[1, 0], over(5)), [1, 0]);
        bring(&systems, 0, leased(5, LATE)).await.unwrap();
        bring(&systems, 0, over(1)).await.unwrap_err();
        assert!(BOTH.iter().all(|a| !is_bound(a)));
        timeout(Duration::from_millis(50), systems.drift()).await.expect_err("all of it was own doing");
    });
}

#[test]
#[ignore = "system"]
fn a_lifetime_may_end_be_endless_and_end_again() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &BOTH)).unwrap();
        let shown = || BOTH.map(|a| bound("v0", a)[0]["valid_life_time"].as_u64().unwrap());
        for at in 0..2 {
            bring(&systems, at, lasting(60)).await.unwrap();
        }
        assert_eq!(shown(), [60; 2]);
        assert_eq!(refresh(&systems, &[0, 1], Lifetime::ENDLESS), [] as [usize; 0]);
        assert_eq!(shown(), [u64::from(u32::MAX); 2]);
        assert_eq!(refresh(&systems, &[0, 1], lasting(30)), [] as [usize; 0]);
        assert_eq!(shown(), [30; 2]);
        for address in BOTH {
            assert_eq!(bound("v0", address)[0]["deprecated"], true);
        }
    });
}

#[test]
#[ignore = "system"]
fn what_somebody_else_put_there_is_not_refreshed() {
    in_namespace(|| async {
        let systems = Systems::open(&config("v0", &BOTH)).unwrap();
        for (at, (address, length)) in BOTH.into_iter().zip([32, 128]).enumerate() {
            bring(&systems, at, lasting(60)).await.unwrap();
            sleep(Duration::from_millis(20)).await;
            ip(&format!("addr del {address}/{length} dev v0"));
            ip(&format!("addr add {address}/{length} dev v0"));
        }
        for _ in BOTH {
            assert!(matches!(systems.next_report().await, (_, SystemReport::HostHas(Some(_)))));
        }
        assert_eq!(refresh(&systems, &[0, 1], lasting(60)), [0, 1]);
        for address in BOTH {
            assert_eq!(bound("v0", address)[0]["valid_life_time"], u32::MAX, "the host's own");
        }
    });
}

/// It shares the route of its network with the host's own address, and the kernel would limit the
/// lifetime of that route, too.
#[test]
#[ignore = "system"]
fn an_ipv6_address_with_a_prefix_does_not_end_the_route_of_its_network() {
    in_namespace(|| async {
        ip("addr add 2001:db8:9::1/64 dev v0 nodad");
        let route = || ip("-6 route show 2001:db8:9::/64 dev v0");
        let endless = route();
        let systems = Systems::open(&config("v0", &["2001:db8:9::5/64"])).unwrap();
        bring(&systems, 0, Lifetime::ENDLESS).await.unwrap();
        assert_eq!(refresh(&systems, &[0], lasting(60)), [] as [usize; 0]);
        assert_eq!(route(), endless, "after a refresh");
        bring(&systems, 0, Lifetime::ENDLESS).await.unwrap();
        bring(&systems, 0, lasting(60)).await.unwrap();
        assert_eq!(route(), endless, "after an alive hook");
        systems.run(call(0, HookAction::Down)).await.unwrap();
        assert_eq!(route(), endless, "without the item");

        // If no other address has the network, its route ends with the item.
        ip("addr del 2001:db8:9::1/64 dev v0");
        bring(&systems, 0, Lifetime::ENDLESS).await.unwrap();
        assert_eq!(refresh(&systems, &[0], lasting(60)), [] as [usize; 0]);
        assert!(route().contains("expires"), "{}", route());
    });
}

#[test]
#[ignore = "system"]
fn what_an_earlier_life_left_can_be_kept() {
    in_namespace(|| async {
        let before = Systems::open(&config("v0", &BOTH)).unwrap();
        for at in 0..2 {
            bring(&before, at, lasting(60)).await.unwrap();
        }
        drop(before);
        let after = Systems::open(&config("v0", &BOTH)).unwrap();
        // A refresh works only after the addresses were observed.
        assert_eq!(here(&after).await, [true, true]);
        assert_eq!(refresh(&after, &[0, 1], lasting(30)), [] as [usize; 0]);
        for address in BOTH {
            assert_eq!(bound("v0", address)[0]["valid_life_time"], 30);
        }
        assert_eq!(refresh(&after, &[7], lasting(30)), [7], "no such item");
    });
}

#[test]
#[ignore = "system"]
fn a_sibling_keeps_what_it_took_over() {
    in_namespace(|| async {
        let mut second = config("v0", &BOTH);
        let first = second.servers[0].clone();
        second.servers.push(first);
        let first = second.clone();
        second.me = 1;
        let (first, second) = (Systems::open(&first).unwrap(), Systems::open(&second).unwrap());
        for at in 0..2 {
            bring(&first, at, lasting(60)).await.unwrap();
            bring(&second, at, lasting(60)).await.unwrap();
        }
        // Lets the monitor of the first one run.
        sleep(Duration::from_millis(50)).await;
        assert_eq!(refresh(&first, &[0, 1], lasting(30)), [] as [usize; 0]);
        for at in 0..2 {
            down(&first, at).await.unwrap();
        }
        assert_eq!(refresh(&second, &[0, 1], lasting(60)), [] as [usize; 0]);
        assert_eq!(here(&second).await, [true, true]);
    });
}

fn thousand(v6: bool) -> Vec<String> {
    let name =
        |n| if v6 { format!("2001:db8:8::{n:x}") } else { format!("10.8.{}.{}", n / 250, n % 250 + 1) };
    (1..=1000).map(name).collect()
}

#[test]
#[ignore = "system"]
fn a_thousand_addresses_are_refreshed_together() {
    for v6 in [false, true] {
        in_namespace(move || async move {
            let names = thousand(v6);
            let names: Vec<_> = names.iter().map(String::as_str).collect();
            let mut config = config("v0", &names);
            let once = serde_json::json!({"count": 1, "again_after": [], "refresh": 0});
            config.systems[0].config.insert("announce".to_owned(), once);
            let systems = Systems::open(&config).unwrap();
            let all: Vec<_> = (0..names.len()).collect();
            for &at in &all {
                bring(&systems, at, lasting(60)).await.unwrap();
            }
            // The first announcements are not part of the measurement.
            sleep(Duration::from_millis(5200)).await;
            const ROUNDS: u32 = 6;
            let (mut spent, mut longest, before) = (Duration::ZERO, Duration::ZERO, clock::thread_cpu_time());
            for _ in 0..ROUNDS {
                let (start, at) = (clock::thread_cpu_time(), Instant::now());
                assert_eq!(refresh(&systems, &all, leased(60, Duration::from_secs(20))), [] as [usize; 0]);
                spent += clock::thread_cpu_time() - start;
                longest = longest.max(at.elapsed());
                sleep(Duration::from_millis(500)).await;
            }
            let rest = clock::thread_cpu_time() - before - spent;
            println!(
                "{}: {} addresses: {:?} of CPU per refresh of all, at most {longest:?} long; the monitor {:?}",
                if v6 { "IPv6" } else { "IPv4" },
                names.len(),
                spent / ROUNDS,
                rest / ROUNDS
            );
            // Notices of our own refreshes do not even wake this thread.
            assert!(rest < spent / 2, "{rest:?} besides {spent:?}");
            timeout(Duration::from_millis(50), systems.drift()).await.expect_err("no drift");
            assert_eq!(refresh(&systems, &all, over(60)), all);
            assert!(here(&systems).await.iter().all(|present| !present));
        });
    }
}
