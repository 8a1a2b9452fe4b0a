//! A federation is upgraded one server at a time, and back.

use std::collections::BTreeSet;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flip_core::catalog::disk;
use flip_tests::lab::vip;
use flip_tests::probe::Holders;
use flip_tests::sites::{HOSTS, LIMIT, SITES, Sites};
use flip_tests::until::until_ok;
use serde_json::Value;

use super::{flip, released};

const GLOBAL: usize = 10;

/// Restarts all servers with a program, and waits after each until every site is up.
fn restart_all(sites: &mut Sites, program: &Path) {
    for n in 0..HOSTS {
        sites.restart_with(n, program).unwrap();

        until_ok("all sites are up", LIMIT, || {
            let status = sites.status(n)?;
            let up = status["sites"].as_array().unwrap().iter().filter(|site| site["state"] == "up");
            if up.count() == SITES.len() { Ok(()) } else { Err(status.to_string()) }
        });
    }
}

/// Returns the state as a voter that a host has stored for its site. It is empty if there is none.
fn stored_voter_state(sites: &Sites, n: usize) -> Result<Vec<u8>, String> {
    let file = std::fs::read(sites.state_file(n, "catalog")).map_err(|error| error.to_string())?;
    let (catalog, _) = disk::read(&file).map_err(|error| error.to_string())?;
    let note = catalog.note("federation").ok_or("the site has stored nothing")?;

    let state: Value = serde_json::from_str(&note).map_err(|error| error.to_string())?;
    STANDARD.decode(state["voters"].as_str().unwrap_or_default()).map_err(|error| error.to_string())
}

/// Waits until every site has stored a voter set that names all sites.
fn wait_for_agreement(sites: &Sites) {
    for (site, hosts) in SITES {
        until_ok(&format!("a voter set in site {site}"), LIMIT, || {
            let state = stored_voter_state(sites, hosts[0])?;

            // A name is stored as its length and its bytes.
            let has_name = |name: &str| state.windows(2).any(|pair| pair == [1, name.as_bytes()[0]]);
            if SITES.iter().all(|(name, _)| has_name(name)) { Ok(()) } else { Err(sites.logs()) }
        });
    }
}

/// Moves the global address to a site, which takes a new lease.
fn move_to(sites: &Sites, site: usize) {
    let (name, hosts) = SITES[site];
    let item = format!("{}/24", vip(GLOBAL));
    until_ok("the move is accepted", LIMIT, || {
        sites.flip(hosts[0], &["move", "--global", "--no-wait", &item, name]).map(drop)
    });

    let is_there = |held: &BTreeSet<usize>| held.len() == 1 && hosts.iter().any(|host| held.contains(host));
    sites.held(vip(GLOBAL), is_there).unwrap();
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn sites_agree_on_their_voters_after_an_upgrade_and_can_go_back() {
    let released = released();
    let mut sites = Sites::start(&released, &[], &serde_json::json!({})).unwrap();
    sites.join().unwrap();
    let item = format!("{}/24", vip(GLOBAL));
    sites.flip(0, &["item", "add", "--global", "ip", &item]).unwrap();
    sites.flip(0, &["item", "set", "--global", "ip", &item, "isolated=drop"]).unwrap();
    sites.held(vip(GLOBAL), |held| held.len() == 1).unwrap();
    let holders = Holders::start(sites.lab()).unwrap();

    restart_all(&mut sites, flip());
    wait_for_agreement(&sites);
    move_to(&sites, 1);

    restart_all(&mut sites, &released);
    move_to(&sites, 0);
    wait_for_agreement(&sites);

    // Within a site, the address moves as a `keep` item does: the next server takes it first.
    let timeline = holders.stop().unwrap().timeline(vip(GLOBAL));
    for (_, held) in &timeline {
        let is_in_one_site = SITES.iter().any(|(_, hosts)| held.iter().all(|host| hosts.contains(host)));
        assert!(is_in_one_site, "{held:?} in {timeline:?}");
    }
}
