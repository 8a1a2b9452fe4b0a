//! examples/vip with real daemons, on the hosts of a lab: groups, links of their own, routes and
//! rules.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Instant;

use flip_core::status::Status;
use flip_tests::lab::{Lab, Process, Who};

use crate::support::run::{Run, ip};
use crate::support::{TIMEOUT, flip};

const IDS: [&str; 3] = ["web1", "web2", "web3"];

fn page(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/vip").join(file)
}

struct Example {
    lab: Lab,
    dir: tempfile::TempDir,
    daemons: Vec<Process>,
}

impl Example {
    fn start() -> Self {
        let lab = Lab::new(3).unwrap();
        for host in 0..3 {
            ip(&lab, Who::Host(host), &format!("addr add 10.0.0.{}/24 dev eth0", host + 1));
            // The interface to the outside, with nothing behind it.
            ip(&lab, Who::Host(host), "link add wan type veth peer name world");
            ip(&lab, Who::Host(host), "link set wan up");
            ip(&lab, Who::Host(host), "link set world up");
        }
        let mut example = Self { lab, dir: tempfile::tempdir().unwrap(), daemons: Vec::new() };
        for (host, id) in IDS.into_iter().enumerate() {
            let mut flip = example.lab.command(Who::Host(host), flip().to_str().unwrap()).unwrap();
            flip.arg("--config").arg(page("cluster.json")).args(["--id", id, "--state-dir"]);
            flip.arg(example.dir.path()).stderr(Stdio::null());
            let daemon = example.lab.spawn(flip).unwrap();
            example.daemons.push(daemon);
        }
        example
    }

    fn status(&self, host: usize) -> Option<Status> {
        let mut status = std::process::Command::new(flip());
        status.args(["status", "--json", "--id", IDS[host], "--state-dir"]).arg(self.dir.path());
        serde_json::from_str(&status.run().stdout).ok()
    }

    /// Waits until `says` finds something in the status of a host, and returns it.
    fn wait<T>(&self, host: usize, what: &str, says: impl Fn(&Status) -> Option<T>) -> T {
        let end = Instant::now() + TIMEOUT;
        let mut last = None;
        while Instant::now() < end {
            last = self.status(host);
            if let Some(said) = last.as_ref().and_then(&says) {
                return said;
            }
        }
        panic!("{what}: {last:#?}");
    }

    fn addresses(&self, host: usize) -> String {
        ip(&self.lab, Who::Host(host), "-br address")
    }
}

/// Formats the items as in `expected.txt`.
fn table(status: &Status) -> String {
    let mut table = String::new();
    for item in &status.items {
        for holder in &item.holders {
            let state = format!("{:?}", holder.state).to_lowercase();
            table += &format!("{} {} {} {} {state}\n", item.system, item.item, item.isolated, holder.server);
        }
    }
    table
}

const SHOP: [&str; 3] = ["203.0.113.9/32", "2001:db8::9/64", "10.0.0.10/32"];

#[test]
#[ignore = "system"]
fn the_vip_example_does_what_its_page_says() {
    let example = Example::start();
    let expected = std::fs::read_to_string(page("expected.txt")).unwrap();
    example.wait(0, &expected, |status| (table(status) == expected).then_some(()));

    for (host, there) in
        [(0, &["10.0.0.9/32", "10.0.0.12/32"][..]), (1, &SHOP[..]), (2, &["10.0.0.11/32"][..])]
    {
        let addresses = example.addresses(host);
        assert!(there.iter().all(|address| addresses.contains(address)), "host {host}: {addresses}");
    }
    let on_wan = ip(&example.lab, Who::Host(1), "address show dev wan");
    assert!(on_wan.contains(SHOP[0]) && on_wan.contains(SHOP[1]) && !on_wan.contains(SHOP[2]), "{on_wan}");
    assert!(ip(&example.lab, Who::Host(2), "-d link show type macvlan").contains("00:00:5e:00:01:07"));
    assert!(ip(&example.lab, Who::Host(0), "rule").contains("from 10.0.0.12 lookup 100"));
    assert!(ip(&example.lab, Who::Host(0), "route show table 100").contains("via 10.0.0.254"));

    // With the cable unplugged, the whole group is on one other server.
    example.lab.cut(1).unwrap();
    let holder = example.wait(0, "shop is elsewhere", |status| {
        let shop = status.items.iter().find(|item| item.item == "shop")?;
        let active = |holder: &&flip_core::status::HolderStatus| {
            holder.state == flip_core::event::ItemState::Active && holder.server != "web2"
        };
        shop.holders.iter().find(active).and_then(|holder| IDS.iter().position(|id| *id == holder.server))
    });
    let has = |host: usize, address: &&&str| example.addresses(host).contains(**address);
    assert_eq!(
        SHOP.iter().filter(|address| has(holder, address)).count(),
        3,
        "{}",
        example.addresses(holder)
    );
    let other = 2 - holder;
    assert_eq!(SHOP.iter().filter(|address| has(other, address)).count(), 0, "{}", example.addresses(other));

    // An interface of the group is switched off, and the whole group moves.
    ip(&example.lab, Who::Host(holder), "link set wan down");
    example.wait(0, "shop moves on", |status| {
        let shop = status.items.iter().find(|item| item.item == "shop")?;
        shop.holders
            .iter()
            .any(|h| h.server == IDS[other] && h.state == flip_core::event::ItemState::Active)
            .then_some(())
    });
    assert_eq!(SHOP.iter().filter(|address| has(other, address)).count(), 3);
    assert_eq!(
        SHOP.iter().filter(|address| has(holder, address)).count(),
        0,
        "{}",
        example.addresses(holder)
    );
}
