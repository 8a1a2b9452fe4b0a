//! `flip-cluster/examples/leader.rs` with a real PostgreSQL.

use std::time::Duration;

use flip_tests::lab::host_ip;
use flip_tests::postgres::Postgres;
use flip_tests::processes::{HOST, Line, Processes};
use flip_tests::until::until;
use rustix::process::Signal;

/// The tables of the example. A trigger holds up each write of the connection in `slow`, before it meets the
/// fence, as a pause or the network might.
const TABLES: &str = "
    CREATE TABLE fence (token bigint NOT NULL);
    INSERT INTO fence VALUES (0);
    CREATE TABLE invoices (id serial, token bigint);
    CREATE TABLE slow (pid int);
    CREATE TABLE late (pid int);
    CREATE FUNCTION hold_up() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        WHILE EXISTS (SELECT FROM slow WHERE pid = pg_backend_pid()) LOOP
            PERFORM pg_sleep(0.02);
            INSERT INTO late VALUES (pg_backend_pid());
        END LOOP;
        RETURN NULL;
    END $$;
    CREATE TRIGGER hold_up BEFORE UPDATE ON fence EXECUTE FUNCTION hold_up();";

fn token(line: &Line) -> u64 {
    line.text.rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
#[ignore = "interop"]
fn postgresql_refuses_the_late_write_of_a_paused_leader() {
    let mut processes = Processes::new().unwrap();
    let database = Postgres::primary(&processes.lab, HOST).unwrap();
    database.ask(TABLES).unwrap();
    let until_true = |query: &str| {
        until(query, Duration::from_secs(60), String::new, || database.ask(query).unwrap() == "t");
    };
    for n in 0..3 {
        let mut command = processes.member(env!("CARGO_BIN_EXE_example-leader"), n, 3).unwrap();
        command.env("DATABASE", format!("host={} user=postgres application_name=m{n}", host_ip(HOST)));
        processes.start(&format!("m{n}"), command).unwrap();
    }
    let first = processes.until_line("a leader writes", |_| true).unwrap();

    // The leader has checked its lease and sent a write. Then it is paused, until another has written.
    let backend = format!("FROM pg_stat_activity WHERE application_name = '{}'", first.name);
    database.ask(&format!("INSERT INTO slow SELECT pid {backend}")).unwrap();
    until_true(&format!("SELECT wait_event = 'PgSleep' {backend}"));
    processes.signal(&first.name, Signal::STOP).unwrap();
    let second = processes.until_line("another leader writes", |line| line.name != first.name).unwrap();
    assert!(token(&second) > token(&first));
    let invoices_of_first = format!("SELECT count(*) FROM invoices WHERE token = {}", token(&first));
    let before = database.ask(&invoices_of_first).unwrap();
    database.ask("DELETE FROM slow").unwrap();
    until_true("SELECT count(*) > 0 FROM late");
    assert_eq!(database.ask(&invoices_of_first).unwrap(), before, "the late write has committed nothing");

    // The former leader's handler does not run again, so it closes its connection.
    processes.signal(&first.name, Signal::CONT).unwrap();
    until_true(&format!("SELECT count(*) = 0 {backend}"));
    processes.stop(&second.name, Signal::INT).unwrap();
    let third = processes.until_line("a third leader writes", |line| line.name != second.name).unwrap();
    assert!(token(&third) > token(&second));
    let steps = "SELECT token - lag(token) OVER (ORDER BY id) AS step FROM invoices";
    assert_eq!(database.ask(&format!("SELECT min(step) FROM ({steps}) steps")).unwrap(), "0");
}
