//! The journal of a start, a drain and a failover, as an admin reads it. The files in `logs/` have
//! all lines of flip, apart from durations and process ids.

use std::fs;

use anyhow::{Result, ensure};

use super::page::Start;
use super::site::Site;
use crate::support::in_repository;

const INIT: &str = "flip init web1=10.0.0.1 web2=10.0.0.2 --arbiter vote=10.0.0.3 --address 10.0.0.50";

#[test]
#[ignore = "interop"]
fn the_log_tells_a_start_a_drain_and_a_failover() -> Result<()> {
    let mut site = Site::new(Start::Nothing)?;
    site.run("all", "install_flip")?;

    // One thing after the other, so that the order of the lines is certain.
    site.run(
        "web1",
        &format!("sudo {INIT} >/shared/printed; systemctl enable --now --no-block flip; logs 'no quorum'"),
    )?;
    site.run("vote", "type_printed")?;
    site.run("web1", "logs 'has taken'; logs 'web2 has not been seen'")?;
    site.run("web2", "type_printed; flip status --wait 60")?;
    compare(&site, "start", "web1")?;

    site.run("web1", "flip drain; logs 'has released'")?;
    compare(&site, "drain", "web1 web2")?;

    site.run("web1", "flip undrain; eventually flip holds 10.0.0.50; flip status --wait 60")?;
    site.run("web2", "logs 'has released'; new_log_lines")?;
    site.lab.unplug(site.position("web1")?)?;
    site.power_off("web1")?;
    site.run("web2", "logs 'cannot fail over'; logs 'server remove'")?;
    compare(&site, "failover", "web2")
}

/// Compares what some hosts have logged since the last call with a file.
fn compare(site: &Site, name: &str, hosts: &str) -> Result<()> {
    let logged = site.run(hosts, "new_log_lines")?;
    site.run("all", "new_log_lines")?;

    let path = in_repository(&format!("flip-bin/tests/system/manual/logs/{name}.log"));
    if std::env::var_os("FLIP_WRITE_DOCS").is_some() {
        fs::write(&path, &logged)?;
    }
    let expected = fs::read_to_string(&path)?;
    ensure!(logged == expected, "the log of a {name} is\n{logged}\nand not\n{expected}");
    Ok(())
}
