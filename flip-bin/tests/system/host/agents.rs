//! Debian's resource agents under the shipped units, through the failures of an ordinary year.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use flip_tests::lab::vip;
use flip_tests::machine::{Machine, text};
use flip_tests::services::ServiceLab;
use flip_tests::until::until;

use crate::support::{TIMEOUT, flip};

const LEASE: &str = "24s";

/// Returns whether a machine has any part of the service: its disk, a process or its address.
fn has_service(init: u32) -> bool {
    let dir = PathBuf::from(format!("/proc/{init}"));
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
    let processes = fs::read_dir(dir.join("root/proc")).into_iter().flatten().flatten();

    read(dir.join("mounts")).contains(" /srv/db ")
        || read(dir.join("net/fib_trie")).contains(&format!(" {}\n", vip(0)))
        // A probe runs these programs too, but only for their version.
        || processes.map(|process| read(process.path().join("cmdline"))).any(|title| {
            title.starts_with("postgres: ") || title.starts_with("nginx: ")
        })
}

/// Samples two machines until `inits` is dropped. Returns how often each had the service.
fn assert_never_twice(inits: &Weak<Mutex<[u32; 2]>>) -> [usize; 2] {
    let mut counts = [0; 2];
    while let Some([a, b]) = inits.upgrade().map(|inits| *inits.lock().unwrap()) {
        let found = [a, b].map(has_service);
        // The second look rules out a move between the first two.
        assert!(found != [true; 2] || !has_service(a), "both servers have the service");
        counts = [0, 1].map(|host| counts[host] + usize::from(found[host]));
        std::thread::sleep(Duration::from_millis(50));
    }
    counts
}

#[test]
#[ignore = "interop"]
fn three_agents_survive_each_failure_and_never_run_twice() {
    let services = ServiceLab::new().unwrap();
    let boot = |host| services.boot_with_flip(host, &PathBuf::from(flip()), LEASE).unwrap();
    let [a, b, voter] = [0, 1, 2].map(boot);
    let inits = Arc::new(Mutex::new([a.init(), b.init()]));
    let watched = Arc::downgrade(&inits);
    let sampler = std::thread::spawn(move || assert_never_twice(&watched));

    let wait = |what: &str, on: &Machine, condition: &dyn Fn() -> bool| {
        let log = || text(&on.run("flip status; journalctl --no-pager --lines 60").unwrap());
        until(what, TIMEOUT, log, || {
            std::thread::sleep(Duration::from_millis(250));
            condition()
        });
    };
    let wait_served = |what: &str, host: usize, on: &Machine| {
        wait(what, on, &|| services.serving_host() == Some(host));
        services.query(&format!("create table if not exists log (n serial, what text); insert into log (what) values ('{what}')")).unwrap();
    };
    let wait_healthy = |on: &Machine| wait("all is well", on, &|| voter.type_in("flip status").is_ok());
    wait_served("start", 0, &a);

    // The agents after the database are restarted with it.
    let web_server = a.type_in("cat /run/nginx.pid").unwrap();
    a.type_in("pkill -9 -x postgres").unwrap();
    wait_served("crash", 0, &a);
    assert_ne!(a.type_in("cat /run/nginx.pid").unwrap(), web_server);
    wait_healthy(&a);

    a.type_in("flip drain && flip undrain").unwrap();
    wait_served("drain", 1, &b);
    wait_healthy(&a);
    println!("durations of down: {}", a.type_in("cat /var/lib/flip/a/guard.durations").unwrap());

    b.shut_down().unwrap();
    wait_served("reboot", 0, &a);
    let b = boot(1);
    inits.lock().unwrap()[1] = b.init();
    wait_healthy(&b);

    services.lab.cut(0).unwrap();
    wait_served("cut", 1, &b);
    services.lab.mend(0).unwrap();
    wait_healthy(&a);

    let started = || services.query("select pg_postmaster_start_time()").ok();
    let before = started();
    b.type_in("systemctl kill --kill-who main --signal KILL flip").unwrap();
    wait("the database has started anew", &b, &|| started().is_some_and(|now| Some(now) != before));
    wait_healthy(&b);

    // This time the guard dies too, and the broken file keeps the daemon from coming back.
    let holder = services.serving_host().unwrap();
    let machines = [&a, &b];
    machines[holder].type_in("echo >/etc/flip/cluster.json; systemctl kill --signal KILL flip").unwrap();
    wait_served("kill", 1 - holder, machines[holder]);

    let rows = services.query("select string_agg(what, ' ' order by n) from log").unwrap();
    assert_eq!(rows, "start crash drain reboot cut kill");
    drop(inits);
    assert!(sampler.join().unwrap().iter().all(|count| *count > 0));
}
