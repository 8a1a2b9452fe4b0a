//! Health checks with real daemons in a lab, against real PostgreSQL servers, pgbouncers and HTTP
//! servers.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use flip_core::event::ItemState;
use flip_core::internal::link_compat::LinkCompatState;
use flip_core::status::{CheckHealth, CheckStatus, Status};
use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::lab::{Lab, Process, Who, host_ip, vip};
use flip_tests::postgres::{self, Certificate, PORT, Pooler, Postgres};
use flip_tests::probe::wait_held;
use flip_tests::until::until_ok;
use serde_json::{Value, json};

use crate::support::run::Run;
use crate::support::{TIMEOUT, flip};

/// Prepares two servers and an arbiter whose addresses have these checks. Starts nothing.
fn prepare(checks: &[Value]) -> Cluster {
    let spec = ClusterSpec { arbiters: 1, ..ClusterSpec::new(2, checks.len(), "fast") };
    let cluster = Cluster::prepare(spec.clone(), flip()).unwrap();
    let mut config = spec.config();
    let items: Vec<_> = checks
        .iter()
        .enumerate()
        .map(|(n, check)| {
            let mut check = check.clone();
            check["interval"] = json!(200);
            check["timeout"] = json!(2000);
            check["fall"] = json!(2);
            json!({"ip": vip(n), "checks": [check]})
        })
        .collect();
    config["cluster"]["system"]["ip"]["data"] = json!(items);
    // The place of an address then shows the result of each server's check.
    config["cluster"]["system"]["ip"]["when_all_fail"] = json!("release");
    cluster.set_config(&config).unwrap();
    cluster
}

fn launch(cluster: &mut Cluster) {
    for n in 0..3 {
        cluster.restart(n).unwrap();
    }
}

/// Waits until exactly these hosts have the address number `k` in their kernels.
fn held(cluster: &Cluster, k: usize, hosts: &[usize]) {
    let hosts = BTreeSet::from_iter(hosts.iter().copied());
    wait_held(cluster.lab(), vip(k), TIMEOUT, |seen| *seen == hosts).unwrap_or_else(|error| {
        panic!("{error:#}\n{}\n{}", cluster.log(0), cluster.log(1));
    });
}

/// Returns whether checks keep an item off a server.
fn failing(status: &Status, k: usize, server: &str) -> bool {
    let item = &status.items[k];
    item.unhealthy_on.iter().any(|id| id == server)
        && item.holders.iter().any(|holder| holder.server == server && holder.state == ItemState::Failing)
}

#[test]
#[ignore = "interop"]
fn addresses_leave_a_server_whose_postgresql_or_pgbouncer_is_down() {
    let mut cluster = prepare(&[
        json!({"type": "postgres", "query": "SELECT count(*) FROM pg_class"}),
        json!({"type": "pgbouncer", "pool": "app", "max_waiting": 5}),
    ]);
    let lab = cluster.lab().clone();
    let mut database = Postgres::primary(&lab, Who::Host(0)).unwrap();
    let _other = Postgres::primary(&lab, Who::Host(1)).unwrap();
    let mut pooler = Some(Pooler::start(&lab, Who::Host(0)).unwrap());
    let other_pooler = Pooler::start(&lab, Who::Host(1)).unwrap();
    launch(&mut cluster);
    // The first address is at home on h0, the second on h1.
    held(&cluster, 0, &[0]);
    held(&cluster, 1, &[1]);
    cluster.wait_healthy(TIMEOUT).unwrap();
    let answer = postgres::ask(&lab, Who::Client, &vip(0).to_string(), PORT, "SELECT 40 + 2").unwrap();
    assert_eq!(answer, "42", "a client reaches the database by its address");

    database.stop().unwrap();
    held(&cluster, 0, &[1]);
    let status = cluster.wait_for(0, TIMEOUT, |status| failing(status, 0, "h0")).unwrap();
    let check = &status.items[0].checks[0];
    assert_eq!(check.error.as_deref(), Some("cannot log in: Connection refused"));
    assert_eq!(status.items[0].link, Some(LinkCompatState::Failing));
    // All others know why the item is not at home, and that nobody else could take it now.
    let exposed = "with no standby (h0: health check fails: postgres 127.0.0.1:5432: cannot log in: Connection refused)";
    cluster
        .wait_for(2, TIMEOUT, |status| status.problems().any(|trouble| trouble.ends_with(exposed)))
        .unwrap();
    let answer = postgres::ask(&lab, Who::Client, &vip(0).to_string(), PORT, "SELECT 1").unwrap();
    assert_eq!(answer, "1", "the other database answers");

    database.start().unwrap();
    held(&cluster, 0, &[0]);
    cluster.wait_for(0, TIMEOUT, |status| status.items[0].link == Some(LinkCompatState::Activated)).unwrap();

    drop(other_pooler);
    held(&cluster, 1, &[0]);
    pooler.take();
    held(&cluster, 1, &[]);
    cluster.wait_for(2, TIMEOUT, |status| failing(status, 1, "h0") && failing(status, 1, "h1")).unwrap();
    let _pooler = Pooler::start(&lab, Who::Host(0)).unwrap();
    held(&cluster, 1, &[0]);
}

#[test]
#[ignore = "interop"]
fn a_database_that_hangs_is_as_good_as_dead() {
    // The query takes longer than the timeout, so the server has to be told to cancel it.
    let mut cluster =
        prepare(&[json!({"type": "postgres", "host": "10.77.0.1", "query": "SELECT pg_sleep(30)"})]);
    let lab = cluster.lab().clone();
    let database = Postgres::primary(&lab, Who::Host(0)).unwrap();
    launch(&mut cluster);
    let all = |status: &Status| failing(status, 0, "h0") && failing(status, 0, "h1");
    let status = cluster.wait_for(0, TIMEOUT, all).unwrap();
    assert_eq!(status.items[0].checks[0].error.as_deref(), Some("no answer within 2000 ms"));
    held(&cluster, 0, &[]);
    // Two servers run the check, each one query at a time. A query that they gave up is cancelled
    // within a second.
    let asked =
        "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%' AND state = 'active'";
    let end = Instant::now() + Duration::from_secs(6);
    while Instant::now() < end {
        let count: u32 = database.ask(asked).unwrap().parse().unwrap();
        assert!(count <= 4, "{count} queries go on");
    }
}

/// Returns the certificate of an authority, and the certificate and key that a server of this name
/// has from it.
fn certificates(name: &str) -> (String, [String; 2]) {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let authority = params.self_signed(&key).unwrap().pem();
    let issuer = Issuer::new(params, key);
    let key = KeyPair::generate().unwrap();
    let server = CertificateParams::new(vec![name.to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
    (authority, [server.pem(), key.serialize_pem()])
}

#[test]
#[ignore = "interop"]
fn databases_are_asked_over_tls_and_from_the_address_that_is_set() {
    const OWN: &str = "10.77.0.1";
    const OTHER: &str = "10.77.0.50";
    let dir = tempfile::tempdir().unwrap();
    let (authority, [certificate, key]) = certificates("db.test");
    let (right, wrong) = (dir.path().join("right.pem"), dir.path().join("wrong.pem"));
    std::fs::write(&right, authority).unwrap();
    std::fs::write(&wrong, certificates("db.test").0).unwrap();
    // Each query fails with a division by zero if the connection is not as it should be.
    let encrypted = "SELECT 1 / (SELECT ssl::int FROM pg_stat_ssl WHERE pid = pg_backend_pid())";
    let from = |ip: &str| format!("SELECT 1 / (inet_client_addr() = inet '{ip}')::int");
    let verify = |ca: &Path, name: &str| json!({"type": "postgres", "host": OWN, "tls": "verify", "ca_file": ca, "tls_name": name});
    let pooler = |tls: &str| json!({"type": "pgbouncer", "host": OWN, "tls": tls, "pool": "app"});
    // Each check, with a part of its error, or none if it succeeds.
    let table = [
        (json!({"type": "postgres", "host": OWN, "tls": "off"}), Some("no pg_hba.conf entry")),
        (json!({"type": "postgres", "host": OWN, "tls": "prefer", "query": encrypted}), None),
        (
            json!({"type": "postgres", "host": OWN, "tls": "require", "query": encrypted, "role": "primary"}),
            None,
        ),
        (verify(&right, "db.test"), None),
        (verify(&wrong, "db.test"), Some("invalid peer certificate")),
        (verify(&right, "other.test"), Some("invalid peer certificate")),
        (
            json!({"type": "postgres", "host": OWN, "tls": "require", "source": OTHER, "query": from(OTHER)}),
            None,
        ),
        (
            json!({"type": "postgres", "host": OTHER, "tls": "require", "source": "server", "query": from(OWN)}),
            None,
        ),
        (
            json!({"type": "postgres", "host": OTHER, "tls": "require", "query": from(OWN)}),
            Some("division by zero"),
        ),
        (pooler("require"), None),
        (pooler("off"), Some("cannot log in")),
    ];
    let mut cluster = prepare(&table.each_ref().map(|(check, _)| check.clone()));
    let lab = cluster.lab().clone();
    lab.add_address(Who::Host(0), OTHER.parse().unwrap()).unwrap();
    let certificate = Certificate { certificate: &certificate, key: &key };
    let _database = Postgres::encrypted(&lab, Who::Host(0), &certificate).unwrap();
    let _pooler = Pooler::encrypted(&lab, Who::Host(0), &certificate).unwrap();
    launch(&mut cluster);
    let has_run = |check: &CheckStatus| check.health != CheckHealth::Unproven || check.unanswered;
    let through = |status: &Status| status.items.iter().all(|item| has_run(&item.checks[0]));
    let status = cluster.wait_for(0, TIMEOUT, through).unwrap();
    for (item, (check, expected)) in status.items.iter().zip(&table) {
        let [found] = item.checks.as_slice() else { panic!("one check: {item:?}") };
        assert_eq!(found.health == CheckHealth::Healthy, expected.is_none(), "{check}: {found:?}");
        if let Some(part) = expected {
            assert!(found.error.as_ref().is_some_and(|error| error.contains(part)), "{check}: {found:?}");
        }
    }
    // The other server does not have this address.
    let status = cluster.wait_for(1, TIMEOUT, through).unwrap();
    let error = status.items[6].checks[0].error.clone().unwrap_or_default();
    assert!(error.contains("from 10.77.0.50"), "{error}");
}

/// Starts `python3 -m http.server` in an empty folder. It answers 200 at /, and 404 elsewhere.
fn http_server(lab: &Lab, host: usize, dir: &Path) -> Process {
    let mut command = lab.command(Who::Host(host), "python3").unwrap();
    command.args(["-m", "http.server", "8080"]).current_dir(dir);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    lab.spawn(command).unwrap()
}

#[test]
#[ignore = "system"]
fn http_exec_ping_and_tcp_checks_move_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let flag = dir.path().join("flag");
    std::fs::write(&flag, "").unwrap();
    let web = tempfile::tempdir().unwrap();
    std::fs::write(web.path().join("health"), "all is well").unwrap();
    let mut cluster = prepare(&[
        json!({"type": "http", "url": "http://127.0.0.1:8080/health", "status": 200, "body_equals": "all is well"}),
        json!({"type": "exec", "command": "/usr/bin/test", "args": ["-e", flag]}),
        json!({"type": "ping", "ip": host_ip(Who::Client)}),
        json!({"type": "tcp", "port": 8080}),
        // No host has this address.
        json!({"type": "ping", "ip": "10.77.0.99"}),
    ]);
    let lab = cluster.lab().clone();
    let mut servers = [0, 1].map(|host| http_server(&lab, host, web.path()));
    launch(&mut cluster);
    for (k, home) in [(0, 0), (1, 1), (2, 0), (3, 1)] {
        held(&cluster, k, &[home]);
    }
    // The last item is healthy on neither server.
    cluster.wait_for(2, TIMEOUT, |status| failing(status, 4, "h0") && failing(status, 4, "h1")).unwrap();
    held(&cluster, 4, &[]);
    std::fs::write(web.path().join("health"), "all is lost").unwrap();
    held(&cluster, 0, &[]);
    let told = cluster.wait_for(0, TIMEOUT, |status| failing(status, 0, "h0")).unwrap();
    let error = told.items[0].checks[0].error.clone();
    assert_eq!(error.as_deref(), Some("unexpected response body, starting with \"all is lost\""));
    std::fs::write(web.path().join("health"), "all is well").unwrap();
    held(&cluster, 0, &[0]);
    servers[1].kill().unwrap();
    held(&cluster, 3, &[0]);
    std::fs::remove_file(&flag).unwrap();
    held(&cluster, 1, &[]);
    assert_eq!(cluster.real_holders(vip(2)).unwrap(), BTreeSet::from([0]), "what is well stays");
}

/// Returns the rows of the item table without the time, which is the column between the state and
/// the notes.
fn without_times(text: &str) -> Vec<String> {
    let rows = text.lines().filter(|line| line.starts_with("writer"));
    rows.map(|row| {
        let columns: Vec<_> = row.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect();
        // The sixth column is the time.
        let kept = columns.iter().enumerate().filter(|(at, _)| *at != 5).map(|(_, cell)| *cell);
        kept.collect::<Vec<_>>().join("|")
    })
    .collect()
}

#[test]
#[ignore = "interop"]
fn the_example_follows_the_primary() {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/patroni-style-postgres");
    let readme = std::fs::read_to_string(example.join("README.md")).unwrap();
    let shown: Vec<_> = readme
        .split("```text")
        .skip(1)
        .map(|part| without_times(part.split("```").next().unwrap()))
        .collect();
    let lab = Lab::new(3).unwrap();
    let mut primary = Postgres::primary(&lab, Who::Host(0)).unwrap();
    let mut standby = Postgres::standby(&lab, Who::Host(1), host_ip(Who::Host(0)).into()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("cluster.json");
    std::fs::copy(example.join("cluster.json"), &config).unwrap();
    std::process::Command::new(flip()).args(["keygen", "--out"]).arg(dir.path().join("key")).run().ok();
    let _daemons: Vec<_> = ["db1", "db2", "witness"]
        .into_iter()
        .enumerate()
        .map(|(n, id)| {
            let mut command = lab.command(Who::Host(n), flip().to_str().unwrap()).unwrap();
            command.arg("--config").arg(&config).args(["--id", id, "--state-dir"]);
            command.arg(dir.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            lab.spawn(command).unwrap()
        })
        .collect();
    // Waits until the output of `flip status` on db1 is as wanted.
    let wait_for = |what: &str, is_wanted: &dyn Fn(&str) -> bool| {
        until_ok(what, TIMEOUT, || {
            let mut status = std::process::Command::new(flip());
            status.args(["status", "--id", "db1", "--state-dir"]).arg(dir.path());
            let text = status.run().stdout;
            if is_wanted(&text) { Ok(()) } else { Err(text) }
        });
    };
    let wait = |rows: &[String]| wait_for(&format!("{rows:#?}"), &|text| without_times(text) == rows);
    let writer = || postgres::ask(&lab, Who::Client, &vip(0).to_string(), PORT, "SELECT pg_is_in_recovery()");
    wait(&shown[0]);
    assert_eq!(writer().unwrap(), "f");
    standby.stop().unwrap();
    let exposed = "with no standby (db2: health check fails: postgres 127.0.0.1:5432: cannot log in";
    wait_for(exposed, &|text| text.starts_with("degraded") && text.contains(exposed));
    standby.start().unwrap();
    wait_for("the standby is back", &|text| text.starts_with("healthy"));
    primary.stop().unwrap();
    // Without a primary, no server has the address.
    wait_held(&lab, vip(0), TIMEOUT, BTreeSet::is_empty).unwrap();
    assert!(writer().is_err());
    standby.promote().unwrap();
    wait(&shown[1]);
    wait_held(&lab, vip(0), TIMEOUT, |hosts| *hosts == BTreeSet::from([1])).unwrap();
    assert_eq!(writer().unwrap(), "f", "the address is the new primary's");
}
