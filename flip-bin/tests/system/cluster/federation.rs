//! Sites that back each other up: three clusters with real daemons, in a lab.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::channel;
use std::time::Duration;

use flip_tests::lab::{Who, host_ip, vip};
use flip_tests::sites::{SITES, Sites};
use flip_tests::until::until_ok;
use serde_json::{Value, json};

use crate::support::{TIMEOUT, flip};

const GLOBAL: usize = 10;

fn of(site: usize) -> impl Fn(&BTreeSet<usize>) -> bool {
    move |held| held.len() == 1 && held.iter().all(|host| SITES[site].1.contains(host))
}

#[test]
#[ignore = "system"]
fn sites_take_over_from_each_other() {
    let mut sites = Sites::start(flip(), &[], &json!({})).unwrap();

    // Bad input changes nothing.
    let add = |name: &str, at: usize| sites.flip(1, &["dc", "add", &format!("{name},{},9610", vip(at))]);
    assert!(add("x", 1).unwrap_err().contains("the remote site is named b, not x"));
    assert!(add("b", 9).unwrap_err().contains("nothing has changed"));
    assert!(add("a", 1).unwrap_err().contains("site a already exists"));
    assert_eq!(add("b", 1).unwrap(), "site b joined a");
    assert!(add("b", 1).unwrap_err().contains("site b already exists"));
    assert_eq!(add("c", 2).unwrap(), "site c joined a, b");
    for n in [0, 4, 6] {
        until_ok("everybody sees all sites", TIMEOUT, || {
            let seen = sites.status(n)?;
            let up = seen["sites"].as_array().unwrap().iter().filter(|site| site["state"] == "up").count();
            if up == 3 && seen["state"] == "member" { Ok(()) } else { Err(seen.to_string()) }
        });
    }

    sites.voted();

    // A global item is on one server of one site, and moves by command.
    let address = vip(GLOBAL);
    let name = format!("{address}/24");
    sites.flip(2, &["item", "add", "--global", "ip", &name]).unwrap();
    sites.held(address, |held| held.len() == 1).unwrap();
    for site in [1, 0] {
        sites.flip(5, &["move", "--global", "--no-wait", &name, SITES[site].0]).unwrap();
        sites.held(address, of(site)).unwrap();
    }

    // The death of the server that speaks for the site moves nothing else.
    let holder = *sites.held(address, of(0)).unwrap().first().unwrap();
    let other = SITES[0].1.iter().find(|host| **host != holder).unwrap();
    sites.flip(0, &["move", &format!("{}/24", vip(0)), &format!("h{other}")]).unwrap();
    until_ok("it speaks for the site", TIMEOUT, || sites.status(holder).map(drop));
    sites.kill(*other);
    sites.lab().cut(*other).unwrap();
    let is_elsewhere = |held: &BTreeSet<usize>| held.iter().any(|host| host != other);
    sites.held(vip(0), is_elsewhere).unwrap();
    until_ok("another one speaks", TIMEOUT, || sites.status(holder).map(drop));
    assert_eq!(sites.held(address, |held| !held.is_empty()).unwrap(), BTreeSet::from([holder]));

    // The whole site loses its power.
    for host in SITES[0].1 {
        sites.kill(*host);
        sites.lab().cut(*host).unwrap();
    }
    let on_others =
        |held: &BTreeSet<usize>| held.iter().filter(|host| !SITES[0].1.contains(host)).count() == 1;
    sites.held(address, on_others).unwrap();
    until_ok("the other sites say so", TIMEOUT, || {
        let said = ["status", "metrics", "events"].map(|command| sites.flip(3, &[command]));
        let [status, metrics, events] = said.map(|said| said.unwrap_or_else(|why| why));
        let is_down = status.lines().any(|line| line.starts_with("a ") && line.contains(" down"));
        let is_counted = metrics.contains("flip_site_up{site=\"a\"} 0\n") && metrics.ends_with("# EOF");
        let all = is_down && is_counted && events.contains("site is down");
        if all { Ok(()) } else { Err(format!("{status}\n{metrics}\n{events}")) }
    });
}

#[test]
#[ignore = "system"]
fn a_global_drop_item_is_released_by_a_server_that_is_cut_off_from_its_site() {
    let sites = Sites::start(flip(), &[], &json!({})).unwrap();
    sites.join().unwrap();
    let address = vip(GLOBAL);
    let item = json!({ "ip": format!("{address}/24"), "isolated": "drop", "prefer": "a" });
    sites.flip(1, &["item", "add", "--global", "ip", &item.to_string()]).unwrap();
    let holder = *sites.held(address, of(0)).unwrap().first().unwrap();

    sites.lab().cut(holder).unwrap();
    let held = sites.held(address, |held| held.iter().any(|host| *host != holder)).unwrap();
    assert_eq!(held.len(), 1, "{held:?}");
}

/// The server that adds a site dies meanwhile, sooner or later. In the end the site belongs to the
/// federation or to none, and nobody has to undo anything.
#[test]
#[ignore = "long, because an invitation ends by itself only after a minute"]
fn an_addition_outlives_the_server_that_makes_it() {
    let mut sites = Sites::start(flip(), &[], &json!({})).unwrap();
    let b = format!("b,{},9610", vip(1));
    for ms in [30, 90, 200] {
        let voice = sites.status(0).unwrap()["voice"].as_str().unwrap().to_owned();
        let voice = SITES[0].1.iter().copied().find(|n| format!("h{n}") == voice).unwrap();
        let asker = SITES[0].1.iter().copied().find(|n| *n != voice).unwrap();
        let adding = sites.begin(voice, &["dc", "add", &b]).unwrap();
        // The moment is the point of this test.
        std::thread::sleep(Duration::from_millis(ms));
        sites.kill(voice);
        drop(adding);
        sites.run(voice).unwrap();
        until_ok("the server is back", TIMEOUT, || sites.status(voice).map(drop));
        // It becomes the site's leader again, which would interrupt the commands below.
        sites.held(vip(0), |held| *held == BTreeSet::from([voice])).unwrap();

        let mut end = String::new();
        until_ok("both sites agree", 2 * TIMEOUT, || {
            let (ours, theirs) = (sites.status(asker)?, sites.status(3)?);
            let names = |seen: &Value| {
                let sites = seen["sites"].as_array().unwrap().iter();
                sites.filter(|site| site["state"] == "up").map(|site| site["name"].to_string()).collect()
            };
            let (ours_has, theirs_has): (Vec<String>, Vec<String>) = (names(&ours), names(&theirs));
            end = theirs["state"].as_str().unwrap_or_default().to_owned();
            let is_whole = match end.as_str() {
                "member" => ours_has.len() == 2 && theirs_has.len() == 2 && ours["state"] == "member",
                "standalone" => ours_has.len() == 1 && ours["sites"].as_array().unwrap().len() == 1,
                _ => false,
            };
            let leads_again = ours["voice"] == format!("h{voice}");
            if is_whole && leads_again { Ok(()) } else { Err(format!("after {ms} ms: {ours}\n{theirs}")) }
        });
        eprintln!("killed after {ms} ms: b is {end}");
        let change = |words: &[&str]| {
            let done = sites.flip(asker, words);
            done.unwrap_or_else(|why| panic!("after {ms} ms, {words:?}: {why}\n{}", sites.logs()))
        };
        if end == "standalone" {
            assert_eq!(change(&["dc", "add", &b]), "site b joined a");
        }
        assert_eq!(change(&["dc", "remove", "b"]), "site b removed");
        until_ok("b is free again", TIMEOUT, || {
            let seen = sites.status(3)?;
            if seen["state"] == "standalone" { Ok(()) } else { Err(seen.to_string()) }
        });
    }
}

/// A name in a DNS that follows its site. The service of Route 53 is a mock.
#[test]
#[ignore = "system"]
fn a_hook_moves_a_global_name() {
    let dns = json!({ "dns": { "alive": "route53", "down": "route53", "config": {
        "endpoint": format!("http://{}:8053", host_ip(Who::Client)),
        "zone": "Z1", "address": "SITE", "ttl": 1, "access_key": "AKID", "secret_key": "secret",
    } } });
    let sites = Sites::start(flip(), &[], &dns).unwrap();
    let at = (host_ip(Who::Client), 8053);
    let service = sites.lab().enter(Who::Client, || TcpListener::bind(at)).unwrap().unwrap();
    let (changes, changed) = channel();
    std::thread::spawn(move || {
        for stream in service.incoming() {
            let mut stream = stream.unwrap();
            let mut request = String::new();
            // The preflight reads the zone.
            let is_read = |request: &str| request.starts_with("GET ") && request.ends_with("\r\n\r\n");
            while !is_read(&request) && !request.contains("</ChangeResourceRecordSetsRequest>") {
                let mut part = [0; 4096];
                let length = stream.read(&mut part).unwrap();
                assert!(length > 0, "the request is incomplete: {request}");
                request.push_str(&String::from_utf8_lossy(&part[..length]));
            }
            let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: close\r\n\r\n<ok/>";
            stream.write_all(answer).unwrap();
            if !is_read(&request) && changes.send(request).is_err() {
                return;
            }
        }
    });
    sites.join().unwrap();
    let name = "www.example.com";
    let item = format!(r#"{{"name": "{name}", "prefer": "b"}}"#);
    sites.flip(0, &["item", "add", "--global", "dns", &item]).unwrap();
    let leads_to = |site: usize| {
        let request = changed.recv_timeout(TIMEOUT).unwrap();
        assert!(request.contains(&format!("<Value>{}</Value>", vip(site))), "{request}");
        assert!(request.contains(&format!("<Name>{name}</Name>")), "{request}");
    };
    leads_to(1);
    sites.flip(0, &["item", "set", "--global", "dns", name, "prefer=a"]).unwrap();
    leads_to(0);
}

#[test]
#[ignore = "system"]
fn a_site_leaves_without_its_global_items() {
    let address = vip(GLOBAL);
    let item = json!({ "ip": format!("{address}/24"), "global": true, "prefer": "b" });
    let mut sites = Sites::start(flip(), &[item], &json!({})).unwrap();
    assert!(sites.held(address, BTreeSet::is_empty).is_ok(), "no site has it without a federation");
    sites.join().unwrap();
    sites.held(address, of(1)).unwrap();

    let name = format!("{address}/24");
    assert!(sites.flip(4, &["dc", "remove", "b"]).unwrap_err().contains("choose another site"));
    sites.flip(4, &["item", "set", "--global", "ip", &name, "prefer=null"]).unwrap();
    assert_eq!(sites.flip(4, &["dc", "remove", "b"]).unwrap(), "site b removed");
    sites.held(address, |held| held.len() == 1 && !of(1)(held)).unwrap();
    until_ok("it belongs to no federation", TIMEOUT, || {
        let seen = sites.status(3)?;
        if seen["state"] == "standalone" { Ok(()) } else { Err(seen.to_string()) }
    });
    sites.flip(0, &["dc", "add", &format!("b,{},9610", vip(1))]).unwrap();
    sites.flip(0, &["move", "--global", "--no-wait", &name, "b"]).unwrap();
    sites.held(address, of(1)).unwrap();

    // Site c is off when it is removed, and nobody can tell it.
    sites.kill(6);
    assert!(sites.flip(0, &["dc", "remove", "c"]).unwrap().starts_with("site c removed"));
    sites.run(6).unwrap();
    until_ok("it learns that it was removed", TIMEOUT, || {
        let seen = sites.status(6)?;
        if seen["state"] == "standalone" { Ok(()) } else { Err(seen.to_string()) }
    });
}

#[test]
#[ignore = "system"]
fn a_site_that_is_alone_can_join_another_federation() {
    let item = format!("{}/24", vip(GLOBAL));
    let sites = Sites::start(flip(), &[json!({ "ip": item, "global": true })], &json!({})).unwrap();
    let add = |host: usize, name: &str, at: usize| {
        sites.flip(host, &["dc", "add", &format!("{name},{},9610", vip(at))])
    };

    // The site's own name, another site under a wrong name, and an address that nobody has.
    for (name, at) in [("c", 1), ("x", 1), ("b", 9)] {
        add(6, name, at).unwrap_err();
        assert_eq!(sites.status(6).unwrap()["state"], "standalone", "{name}");
    }
    sites.held(vip(GLOBAL), BTreeSet::is_empty).unwrap();

    // Site c becomes the only member of a federation, which has the global item.
    assert_eq!(add(6, "b", 1).unwrap(), "site b joined c");
    assert!(add(0, "c", 2).unwrap_err().contains("already belongs to a federation"));
    sites.held(vip(GLOBAL), |held| held.len() == 1).unwrap();
    sites.flip(6, &["dc", "remove", "b"]).unwrap();
    sites.held(vip(GLOBAL), of(2)).unwrap();
    assert!(add(0, "c", 2).unwrap_err().contains("flip item remove --global"));

    sites.flip(6, &["item", "remove", "--global", &item]).unwrap();
    sites.held(vip(GLOBAL), BTreeSet::is_empty).unwrap();
    until_ok("site c joins", TIMEOUT, || add(0, "c", 2).map(drop));
    assert_eq!(sites.status(0).unwrap()["sites"].as_array().unwrap().len(), 2);
}
