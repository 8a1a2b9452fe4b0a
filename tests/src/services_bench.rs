//! The outage of a [database](crate::services) whose server loses power, with flip and with Pacemaker.

use std::fmt::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;

use crate::lab::{Who, host_ip, vip};
use crate::local::name;
use crate::machine::Machine;
use crate::postgres;
use crate::services::ServiceLab;
use crate::spread::Spread;
use crate::until::until;

const TIMEOUT: Duration = Duration::from_secs(180);
/// The time for which a cluster runs before its failure.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Prints a table, with a row of flip for each `stop_timeout`.
///
/// # Errors
/// When a cluster cannot be set up.
pub fn run(runs: usize, stop_timeouts: &[String], program: &Path) -> anyhow::Result<()> {
    println!("| | outage, s | of a `drop` address beside it, s |\n| --- | ---: | ---: |");
    println!("| Pacemaker, without fencing | {} |", measure(runs, boot_with_pacemaker)?);
    for stop in stop_timeouts {
        let outages = measure(runs, |lab, host| lab.boot_with_services(host, program, stop))?;
        println!("| flip, `stop_timeout` of {stop} | {outages} |");
    }
    Ok(())
}

/// Returns two cells of the table.
fn measure(
    runs: usize,
    boot: impl Fn(&ServiceLab, usize) -> anyhow::Result<Machine>,
) -> anyhow::Result<String> {
    let (mut outages, mut address_outages) = (Vec::new(), Vec::new());
    for _ in 0..runs {
        let services = ServiceLab::new()?;
        let mut machines = (0..3).map(|host| boot(&services, host)).collect::<anyhow::Result<Vec<_>>>()?;
        wait_until_served(&services);
        std::thread::sleep(SETTLE_TIME);

        let holder = services.serving_host().context("the database has stopped")?;
        let has_address =
            |host| Ok::<_, anyhow::Error>(services.lab.addresses(Who::Host(host))?.contains(&vip(1)));
        let loses_address = has_address(holder)?;
        let began = Instant::now();
        services.lab.unplug(holder)?;
        machines.remove(holder).power_off()?;
        if loses_address {
            until("the address has moved", TIMEOUT, String::new, || has_address(1 - holder).unwrap_or(false));
            address_outages.push(began.elapsed().as_secs_f64());
        }
        wait_until_served(&services);
        outages.push(began.elapsed().as_secs_f64());
    }

    let address =
        if address_outages.is_empty() { String::new() } else { Spread::new(address_outages, 1).to_string() };
    Ok(format!("{} | {address}", Spread::new(outages, 1)))
}

fn wait_until_served(services: &ServiceLab) {
    // psql cannot wait for less than two seconds.
    let address = SocketAddr::new(vip(0), postgres::PORT);
    let connects = || TcpStream::connect_timeout(&address, Duration::from_millis(50)).is_ok();
    until("the database answers", TIMEOUT, String::new, || {
        services.lab.enter(Who::Client, connects).unwrap_or(false) && services.serving_host().is_some()
    });
}

/// Boots a machine with Corosync's default timings. The last one configures the resources.
fn boot_with_pacemaker(services: &ServiceLab, host: usize) -> anyhow::Result<Machine> {
    let mut corosync =
        "totem {\nversion: 2\ncluster_name: lab\n}\nquorum {\nprovider: corosync_votequorum\n}\n\
        system {\nmove_to_root_cgroup: no\n}\nnodelist {\n"
            .to_owned();
    for node in 0..3 {
        let address = host_ip(Who::Host(node));
        writeln!(corosync, "node {{\nname: {}\nnodeid: {}\nring0_addr: {address}\n}}", name(node), node + 1)?;
    }
    corosync.push_str("}\n");

    let machine = services.boot(host)?;
    machine.write("/etc/corosync/corosync.conf", corosync.as_bytes())?;
    machine.type_in("systemctl start pacemaker")?;
    if host < 2 {
        return Ok(machine);
    }

    let has_leader = || machine.type_in("sleep 1; crm_mon -1 | grep 'with quorum'").is_ok();
    until("Pacemaker has a quorum", TIMEOUT, String::new, has_leader);
    machine.write("/root/group.xml", pacemaker_group(services)?.as_bytes())?;
    machine.type_in(
        "crm_attribute --name stonith-enabled --update false && crm_standby --update on &&
         cibadmin --create --scope resources --xml-file group.xml",
    )?;
    Ok(machine)
}

fn pacemaker_group(services: &ServiceLab) -> anyhow::Result<String> {
    let address = json!({ "agent": "IPaddr2", "params": { "ip": vip(0) } });
    let mut xml = r#"<group id="shop">"#.to_owned();
    for resource in services.agents().into_iter().chain([address]) {
        let agent = resource["agent"].as_str().context("an agent has a name")?;
        write!(xml, r#"<primitive id="{agent}" class="ocf" provider="heartbeat" type="{agent}">"#)?;
        write!(xml, r#"<instance_attributes id="{agent}-params">"#)?;
        for (key, value) in resource["params"].as_object().into_iter().flatten() {
            write!(xml, r#"<nvpair id="{agent}-{key}" name="{key}" value={value}/>"#)?;
        }
        xml.push_str("</instance_attributes></primitive>");
    }
    Ok(xml + "</group>")
}
