//! Judges a cluster from outside. `flip status` has to say that all is well, and that must be true:
//! each item is where the status says, and survives the loss of its holder. What flip then says
//! about that loss must be true too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use flip_core::event::ItemState;
use flip_core::status::{HealthLevel, ItemStatus, Status};
use flip_tests::lab::Who;

use super::alerts::Scrape;
use super::client::{ADDRESSES, Client, answering_host};
use super::reader::{self, Reader};
use super::site::{Age, Site};

/// Far longer than a failover or a start takes.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The host of each item.
type Placement = BTreeMap<String, String>;

/// Each holder loses its power in turn, and then one is cut off.
pub fn judge(site: &mut Site) -> Result<()> {
    let mut tested = BTreeSet::new();
    loop {
        let (status, placement) = await_healthy(site)?;
        let Some(holder) = placement.values().find(|holder| !tested.contains(*holder)) else { break };

        // The hint about a missing server comes late, so it is awaited only once.
        let awaits_hint = tested.is_empty() && site.age == Age::New;
        cut_power(site, &status, &placement, holder, awaits_hint)
            .with_context(|| format!("after {holder} lost its power"))?;
        tested.insert(holder.clone());
    }

    let (status, placement) = await_healthy(site)?;
    let holder = placement.values().last().context("there are no items")?;
    cut_off(site, &status, holder).with_context(|| format!("after {holder} was cut off"))?;
    await_healthy(site).map(drop)
}

/// Waits until all members say that a failover would work, and each item is where they say.
pub fn await_healthy(site: &Site) -> Result<(Status, Placement)> {
    eventually(|| {
        // This is much cheaper than asking again and again.
        site.run("web1", "flip status --wait 10 || true")?;

        let status = status_of(site, "web1")?;
        for member in &status.members {
            let own = status_of(site, &member.id)?;
            ensure!(own.healthy() && own.level() == HealthLevel::Ok, "{}: {}", member.id, own.summary);
        }

        let placement = served_once(site, &status, &members(&status))?;
        for item in items(&status) {
            let active = item.holders.iter().filter(|holder| holder.state == ItemState::Active);
            let (said, found) = (Vec::from_iter(active.map(|holder| &holder.server)), &placement[&item.item]);
            ensure!(said == [found], "the status has {} on {said:?}, but it is on {found}", item.item);
        }
        Ok((status, placement))
    })
}

fn cut_power(
    site: &mut Site,
    status: &Status,
    before: &Placement,
    victim: &str,
    awaits_hint: bool,
) -> Result<()> {
    site.run("web1", &format!("flip plan --down {victim}")).context("the plan contradicts the status")?;
    let client = Client::start(&site.lab)?;
    let scrape = Scrape::of(site, &members(status))?;

    let reader = Reader::begin()?;
    // An address may just be arriving, and the daemon releases it as soon as its link is gone.
    let host = site.position(victim)?;
    let mut lost = site.lab.addresses(Who::Host(host))?;
    site.lab.unplug(host)?;
    lost.extend(site.lab.addresses(Who::Host(host))?);
    site.power_off(victim)?;

    let mut others = members(status);
    others.retain(|name| name != victim);
    let during = eventually(|| served_once(site, status, &others))?;

    check_forecast(site, status, &reader, [before, &during])?;
    eventually(|| check_alerts_of_death(site, status, &scrape))?;
    if awaits_hint {
        eventually(|| reader::check_hints_work(site, &others[0]))?;
    }

    site.power_on(victim)?;
    let (_, after) = await_healthy(site)?;
    let held = items(status).filter(|item| !item.addresses.is_empty() && before[&item.item] == victim);
    let interrupted: BTreeSet<_> = held.map(|item| format!("{}/{}", item.system, item.item)).collect();
    for host in members(status) {
        check_moves(site, status, &reader, &host, victim, [before, &during, &after]).context(host.clone())?;
        let said = eventually(|| reader.outages(site, &host))?;
        ensure!(said == interrupted, "{host} lists outages of {said:?}, not of {interrupted:?}");
    }
    let log = client.stop()?;
    let is_spared =
        |ip: &IpAddr| !lost.contains(ip) && items(status).flat_map(addresses).any(|own| own == *ip);
    ADDRESSES.into_iter().filter(is_spared).try_for_each(|ip| log.check_lossless(ip))
}

/// Checks that the item that waits longest has waited for about the time that `flip check` says.
fn check_forecast(
    site: &Site,
    status: &Status,
    reader: &Reader,
    [before, during]: [&Placement; 2],
) -> Result<()> {
    let leased: Vec<_> =
        items(status).filter(|item| item.isolated == "drop").map(|item| &item.item).collect();
    let lost: Vec<_> = leased.iter().filter(|item| before[**item] != during[**item]).collect();
    let waits = lost.iter().map(|item| reader.wait_for_start(site, &during[**item], item));
    let Some(longest) = waits.collect::<Result<Vec<_>>>()?.into_iter().max() else { return Ok(()) };
    // A server that has joined has no file with the timings.
    let Some(forecast) = reader::longest_forecast(site, &during[*lost[0]])? else { return Ok(()) };

    // An item that waits longer may be on another host.
    let shortest = if lost.len() == leased.len() { forecast * 2 / 3 } else { Duration::ZERO };
    ensure!((shortest..forecast * 4 / 3).contains(&longest), "{lost:?} waited {longest:?}, not {forecast:?}");
    Ok(())
}

/// Checks that the alerts name a dead server, and a cluster that cannot lose another one.
fn check_alerts_of_death(site: &Site, status: &Status, earlier: &Scrape) -> Result<()> {
    const EXPOSED: &str = "FlipOneMoreIsTooMany";
    let mut expected = vec!["FlipMemberDown", "FlipNodeMissing"];
    let may_have_spare = status.members.len() > 3;
    expected.extend((!may_have_spare).then_some(EXPOSED));

    let possible = Vec::from_iter(may_have_spare.then_some(EXPOSED));
    Scrape::of(site, &members(status))?.check_alerts(earlier, &expected, &possible)
}

/// Checks that `flip why` on a host lists the moves between these placements, and no others.
fn check_moves(
    site: &Site,
    status: &Status,
    reader: &Reader,
    host: &str,
    victim: &str,
    placements: [&Placement; 3],
) -> Result<()> {
    for item in items(status).map(|item| &item.item) {
        let mut seen = placements.map(|placement| placement[item].clone()).to_vec();
        seen.dedup();
        let (seen, said) = (&seen[1..], reader.arrivals(site, host, item)?);
        // The victim has missed what happened before its start.
        let is_true = if host == victim { seen.ends_with(&said) } else { said == seen };
        ensure!(is_true, "`flip why` says that {item} came to {said:?}, not {seen:?}");
    }
    Ok(())
}

/// The others have to take the items of a host that is cut off, and that host must take none.
fn cut_off(site: &Site, status: &Status, victim: &str) -> Result<()> {
    let position = site.position(victim)?;
    let mut others = members(status);
    others.retain(|name| name != victim);

    // Only a pair needs its witness. In a larger cluster, reaching the gateway must not matter.
    if others.len() == 1 {
        site.lab.cut(position)?
    } else {
        site.lab.cut_daemon(position)?
    }
    let held = || items(status).filter(|item| runs_on(site, item, victim).unwrap_or(true));
    let before: BTreeSet<_> = held().map(|item| &item.item).collect();

    eventually(|| {
        for item in items(status) {
            let host = only_host(site, item, &others)?;
            // The new holder was seen first, so the old one is late, and not the observer.
            if item.isolated == "drop" && runs_on(site, item, victim)? {
                return Ok(Err(anyhow::anyhow!("{} runs on {victim} and on {host}", item.item)));
            }
        }

        let own = status_of(site, victim)?;
        ensure!(own.level() != HealthLevel::Ok, "{victim} has not noticed: {}", own.summary);
        Ok(Ok(()))
    })??;

    let taken: Vec<_> = held().map(|item| &item.item).filter(|item| !before.contains(item)).collect();
    ensure!(taken.is_empty(), "{victim} has taken {taken:?}");
    site.lab.mend(position)
}

/// Checks that each item runs on one of these hosts, and that the client reaches its addresses
/// there.
fn served_once(site: &Site, status: &Status, hosts: &[String]) -> Result<Placement> {
    let mut placement = Placement::new();
    for item in items(status) {
        let host = only_host(site, item, hosts)?;
        for ip in addresses(item) {
            let answering = answering_host(&site.lab, ip)?;
            ensure!(answering == host, "{ip} is on {host}, but {answering} answers");
        }
        placement.insert(item.item.clone(), host);
    }
    Ok(placement)
}

fn only_host(site: &Site, item: &ItemStatus, hosts: &[String]) -> Result<String> {
    let mut found = Vec::new();
    for host in hosts {
        if runs_on(site, item, host)? {
            found.push(host.clone());
        }
    }

    match <[String; 1]>::try_from(found) {
        Ok([host]) => Ok(host),
        Err(found) => bail!("{} runs on {found:?}", item.item),
    }
}

/// Asks the host, and not flip.
fn runs_on(site: &Site, item: &ItemStatus, host: &str) -> Result<bool> {
    if let Some(test) = site.observers.get(&item.item) {
        return Ok(site.run(host, &format!("{{ {test}\n}} >/dev/null 2>&1 && echo yes || true"))? == "yes\n");
    }

    let ip = addresses(item).next().with_context(|| format!("no page says `{} runs where: …`", item.item))?;
    Ok(site.lab.addresses(Who::Host(site.position(host)?))?.contains(&ip))
}

fn status_of(site: &Site, host: &str) -> Result<Status> {
    let json = site.run(host, "flip status --json || true")?;
    serde_json::from_str(&json).with_context(|| format!("{host}: {json}"))
}

pub fn members(status: &Status) -> Vec<String> {
    status.members.iter().map(|member| member.id.clone()).collect()
}

fn items(status: &Status) -> impl Iterator<Item = &ItemStatus> {
    status.items.iter().filter(|item| !item.retired)
}

fn addresses(item: &ItemStatus) -> impl Iterator<Item = IpAddr> {
    let names = item.addresses.iter().chain([&item.item].into_iter().filter(|_| item.addresses.is_empty()));
    names.filter_map(|name| name.split(['/', '@']).next()?.parse().ok())
}

/// Repeats an attempt until it succeeds, or returns its last error.
fn eventually<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}
