//! Checks against real PostgreSQL servers and poolers on loopback, with certificates that OpenSSL
//! created.

mod servers;

use std::path::Path;

use flip_core::CheckFault;
use flip_core::config::CheckKind;
use flip_core::config::checks::{DatabaseLogin, DatabaseTlsMode, PostgresRole};
use servers::{POOLER, Pooler, Postgres, shell};

use super::{Checks, PATIENT_CALL, config, on_runtime, run_patiently as run};

fn login(server: &Postgres, tls: DatabaseTlsMode) -> DatabaseLogin {
    DatabaseLogin {
        host: server.address.to_string(),
        port: server.port,
        user: "postgres".into(),
        password_file: None,
        database: "postgres".into(),
        tls,
        source: None,
    }
}

fn postgres(login: DatabaseLogin) -> CheckKind {
    CheckKind::Postgres { login, query: "SELECT 1".into(), role: None }
}

fn verify(name: &str, ca_file: &Path) -> DatabaseTlsMode {
    DatabaseTlsMode::Verify { name: Some(name.into()), ca_file: Some(ca_file.display().to_string()) }
}

/// Runs a check, and expects a text in its error, or success without one.
fn expect(what: &str, kind: CheckKind, expected: Option<&str>) {
    on_runtime(async {
        match (run(kind).await, expected) {
            (Ok(()), None) => {}
            (Err(error), Some(part)) if error.contains(part) => {}
            (found, _) => panic!("{what}: expected {expected:?}, found {found:?}"),
        }
    });
}

#[test]
#[ignore = "interop"]
fn certificates_are_taken_as_psql_takes_them_or_refused_with_a_remedy() {
    let mut server = Postgres::new("hostssl all all 0.0.0.0/0 trust");
    let dir = server.dir.clone();
    let (ca, own) = (dir.join("ca.crt"), dir.join("server.crt"));
    const EC: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=db.test";
    shell(&dir, "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=authority -keyout ca.key -out ca.crt");
    let sign = "x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -out server.crt";
    let request = format!("req {EC} -keyout server.key -out server.csr");
    let self_signed = format!("req -x509 {EC} -keyout server.key -out server.crt");
    std::fs::write(dir.join("v3"), "basicConstraints=CA:FALSE").unwrap();
    std::fs::write(dir.join("alt"), "subjectAltName=DNS:db.test").unwrap();
    let (v3, alt) = (format!("{sign} -extfile v3"), format!("{sign} -extfile alt"));
    let p521 = request.replace("P-256", "P-521");
    // Columns: how the certificate is created, and the messages if its authority is trusted, and if
    // it is trusted itself.
    let table = [
        ("version 1, as in PostgreSQL's manual", [&request, sign], Some("X.509 version 1"), None),
        ("signed by itself, as in PostgreSQL's manual", [&self_signed, ""], Some("is self-signed"), None),
        (
            "signed by itself, with a subjectAltName",
            [&format!("{self_signed} -addext subjectAltName=DNS:db.test"), ""],
            Some("is self-signed"),
            None,
        ),
        ("a common name alone", [&request, &v3], Some("the certificate has no subjectAltName"), None),
        ("P-521", [&p521, &alt], Some("an RSA, P-256"), Some("an RSA, P-256")),
        ("a subjectAltName", [&request, &alt], None, None),
    ];
    for (what, commands, by_authority, by_itself) in table {
        for command in commands.into_iter().filter(|command| !command.is_empty()) {
            shell(&dir, &format!("openssl {command}"));
        }
        for version in ["TLSv1.2", "TLSv1.3"] {
            let what = format!("{what}, {version}");
            server.start(&["ssl=on", &format!("ssl_max_protocol_version={version}")]);
            for mode in [DatabaseTlsMode::Prefer, DatabaseTlsMode::Require] {
                // TLS 1.2 requires keys on curves that the client supports.
                let expected = by_itself.filter(|_| version == "TLSv1.2");
                expect(&what, postgres(login(&server, mode)), expected);
            }
            expect(&what, postgres(login(&server, verify("db.test", &ca))), by_authority);
            expect(&what, postgres(login(&server, verify("db.test", &own))), by_itself);
            let other = by_itself.unwrap_or("is valid for db.test, not for other.test");
            expect(&what, postgres(login(&server, verify("other.test", &own))), Some(other));
        }
    }
}

#[test]
#[ignore = "interop"]
fn the_commands_of_the_page_make_certificates_that_are_taken() {
    let page = include_str!("../../../../../docs/security.md");
    let (_, page) = page.split_once("## Certificates").unwrap();
    let commands: Vec<_> =
        page.split("```sh\n").skip(1).map(|part| part.split("```").next().unwrap()).collect();
    assert_eq!(commands.len(), 2);
    let mut server = Postgres::new("hostssl all all 0.0.0.0/0 trust");
    for (commands, ca_file) in commands.into_iter().zip(["server.crt", "ca.crt"]) {
        shell(&server.dir, commands);
        server.start(&["ssl=on"]);
        let ca_file = server.dir.join(ca_file);
        expect(commands, postgres(login(&server, verify("db1.example.org", &ca_file))), None);
        expect(commands, postgres(login(&server, verify("10.0.0.1", &ca_file))), None);
        let other = Some("is valid for db1.example.org, 10.0.0.1, not for 10.0.0.2");
        expect(commands, postgres(login(&server, verify("10.0.0.2", &ca_file))), other);
    }
}

#[test]
#[ignore = "interop"]
fn checks_leave_nothing_in_the_log_of_a_database() {
    let mut server = Postgres::new("host all all 0.0.0.0/0 trust");
    server.self_signed();
    server.start(&["ssl=on"]);
    let before = server.log();
    for tls in [DatabaseTlsMode::Off, DatabaseTlsMode::Prefer, DatabaseTlsMode::Require] {
        for _ in 0..5 {
            expect("well", postgres(login(&server, tls.clone())), None);
        }
        let query = "SELECT 1".into();
        let standby =
            CheckKind::Postgres { login: login(&server, tls), query, role: Some(PostgresRole::Standby) };
        expect("a primary", standby, Some("the database is a primary, expected a standby"));
    }
    // A session writes its last line before it ends.
    while server.ask("SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'") != "1" {}
    let after = server.log();
    assert_eq!(after.strip_prefix(before.as_str()), Some(""), "{after}");

    let pooler = Pooler::start(&server, "app = host={address} port={port} dbname=postgres");
    let mut console = login(&server, DatabaseTlsMode::Off);
    (console.port, console.user, console.database) = (POOLER, "pgbouncer".into(), "pgbouncer".into());
    let check = CheckKind::Pgbouncer { login: console, pool: Some("app".into()), max_waiting: Some(0) };
    expect("a pooler", check, None);
    while !pooler.log().contains("closing because: client close request") {
        assert!(!pooler.log().contains("client unexpected eof"), "{}", pooler.log());
    }
}

#[test]
#[ignore = "interop"]
fn a_check_that_lacks_its_password_says_nothing_about_the_database() {
    let mut server = Postgres::new("host postgres all 0.0.0.0/0 trust\nhost all all 0.0.0.0/0 scram-sha-256");
    server.start(&[]);
    let guarded = DatabaseLogin { database: "template1".into(), ..login(&server, DatabaseTlsMode::Off) };
    let with_lost_file = DatabaseLogin { password_file: Some("/nonexistent".into()), ..guarded.clone() };
    let at_closed_port = DatabaseLogin { port: 1, ..guarded.clone() };

    for (login, is_inconclusive) in [(guarded, true), (with_lost_file, true), (at_closed_port, false)] {
        on_runtime(async {
            let checks = Checks::new(config(postgres(login)), None).unwrap();
            let fault = checks.probe(PATIENT_CALL).await.unwrap_err();
            assert_eq!(matches!(fault, CheckFault::NotAsked(_)), is_inconclusive, "{fault:?}");
        });
    }
}

#[test]
#[ignore = "interop"]
fn prefer_goes_on_without_tls_where_that_alone_is_allowed() {
    let mut server = Postgres::new("hostnossl postgres all 0.0.0.0/0 trust");
    server.self_signed();
    server.start(&["ssl=on"]);
    expect("prefer", postgres(login(&server, DatabaseTlsMode::Prefer)), None);
    expect("off", postgres(login(&server, DatabaseTlsMode::Off)), None);
    let refused = "no pg_hba.conf entry";
    expect("require", postgres(login(&server, DatabaseTlsMode::Require)), Some(refused));
    let other = DatabaseLogin { database: "template1".into(), ..login(&server, DatabaseTlsMode::Prefer) };
    expect("prefer, another database", postgres(other), Some("; without TLS: no pg_hba.conf entry"));
    // A server without TLS is asked only once.
    server.start(&["ssl=off"]);
    expect("no TLS", postgres(login(&server, DatabaseTlsMode::Prefer)), None);
    expect("no TLS", postgres(login(&server, DatabaseTlsMode::Require)), Some("does not support TLS"));
}

#[test]
#[ignore = "interop"]
fn a_pooler_that_is_paused_is_seen_and_databases_of_the_star_are_known() {
    let mut server = Postgres::new("host all all 0.0.0.0/0 trust");
    server.start(&[]);
    let check = |pool: &str| {
        let mut console = login(&server, DatabaseTlsMode::Off);
        (console.port, console.user, console.database) = (POOLER, "pgbouncer".into(), "pgbouncer".into());
        CheckKind::Pgbouncer { login: console, pool: Some(pool.into()), max_waiting: None }
    };
    let pooler = Pooler::start(&server, "app = host={address} port={port} dbname=postgres");
    expect("its own entry", check("app"), None);
    expect("no entry", check("postgres"), Some("pgbouncer has no database \"postgres\""));
    drop(pooler);

    let pooler = Pooler::start(&server, "* = host={address} port={port}");
    for _ in 0..2 {
        expect("an entry of *", check("postgres"), None);
    }
    pooler.console("PAUSE postgres");
    expect("one is paused", check("postgres"), Some("the database \"postgres\" is paused"));
    pooler.console("RESUME postgres");
    expect("it goes on", check("postgres"), None);

    pooler.console("PAUSE");
    let mut client = pooler.client();
    on_runtime(async {
        // Older poolers reveal the pause only while a client waits.
        while run(check("postgres")).await != Err("pgbouncer is paused for all databases".into()) {}
    });
    pooler.console("RESUME");
    assert!(client.wait().unwrap().success(), "the client has its answer");
    expect("all go on", check("postgres"), None);
}
