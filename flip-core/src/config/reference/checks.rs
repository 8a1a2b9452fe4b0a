//! Keys of a health check, by its kind.

use serde_json::json;

use super::DefaultValue::Required;
use super::{ConfigSection, Key, Values, default_is, default_text, key, ms, number, section, text, words};
use crate::config::bounds;
use crate::config::checks::{
    CheckKind, DEFAULT_CHECK_INTERVAL, DEFAULT_CHECK_TIMEOUT, DEFAULT_FALL, DEFAULT_RISE, DatabaseTlsMode,
    HTTP_METHODS, PassesOn, PostgresRole,
};

pub(super) fn sections() -> Vec<ConfigSection> {
    vec![
        section(
            "checks",
            "checks",
            "Every [check](checks.md) has a `type`, the keys of that type, and may say when it runs.",
            common_keys(),
        ),
        section("checks.tcp", "checks: tcp", "Succeeds when a connection is accepted.", tcp()),
        section("checks.http", "checks: http", "Succeeds when a server answers as expected.", http()),
        section("checks.exec", "checks: exec", "Succeeds when a program ends with exit code 0.", exec()),
        section(
            "checks.lua",
            "checks: lua",
            "Succeeds when the function `check` of a script says so.",
            lua(),
        ),
        section(
            "checks.postgres",
            "checks: postgres",
            "Succeeds when PostgreSQL answers a query.",
            postgres(),
        ),
        section(
            "checks.pgbouncer",
            "checks: pgbouncer",
            "Succeeds when pgbouncer answers on its console.",
            pgbouncer(),
        ),
        section("checks.ping", "checks: ping", "Succeeds when a host answers an echo request.", ping()),
    ]
}

fn common_keys() -> Vec<Key> {
    let millis = |time: std::time::Duration| default_is(time.as_millis() as u64);
    vec![
        key(
            "type",
            Values::Words(CheckKind::NAMES.to_vec()),
            Required,
            "What is checked.",
            r#""type": "tcp", "port": 443"#,
        ),
        key(
            "interval",
            ms(bounds::CHECK_INTERVAL),
            millis(DEFAULT_CHECK_INTERVAL),
            "The time from the start of one run to the start of the next.",
            r#""interval": 2000"#,
        ),
        key(
            "timeout",
            ms(bounds::CHECK_TIMEOUT),
            millis(DEFAULT_CHECK_TIMEOUT),
            "A run that takes longer has failed.",
            r#""timeout": 1000"#,
        ),
        key(
            "rise",
            number(bounds::CHECK_COUNT),
            default_is(DEFAULT_RISE),
            "After so many successes in a row the check counts as healthy.",
            r#""rise": 2"#,
        ),
        key(
            "fall",
            number(bounds::CHECK_COUNT),
            default_is(DEFAULT_FALL),
            "After so many failures in a row it counts as unhealthy.",
            r#""fall": 2"#,
        ),
        key(
            "passes_on",
            words(&PassesOn::NAMES),
            default_text("[by the check](checks.md#active-and-standby)"),
            "Which servers pass it while all is well: all, or one at a time, such as a primary.",
            r#""passes_on": "one""#,
        ),
    ]
}

fn tcp() -> Vec<Key> {
    vec![
        key("port", number(bounds::PORT), Required, "The port to connect to.", r#""port": 443"#),
        key(
            "host",
            text("a name or an address"),
            default_is("127.0.0.1"),
            "The host to connect to.",
            r#""host": "10.0.0.7""#,
        ),
    ]
}

fn http() -> Vec<Key> {
    vec![
        key(
            "url",
            text("a URL"),
            Required,
            "What to ask for: `http://` or `https://`.",
            r#""url": "http://127.0.0.1:8080/health""#,
        ),
        key(
            "method",
            Values::Words(HTTP_METHODS.to_vec()),
            default_is("GET"),
            "The method of the request.",
            r#""method": "HEAD""#,
        ),
        key(
            "headers",
            text("an object"),
            default_is(json!({})),
            "More header fields of the request.",
            r#""headers": {"Host": "shop.example.org"}"#,
        ),
        key(
            "status",
            text("a code, a range such as `\"200-299\"`, or an array of them"),
            default_is("200-299"),
            "The status codes that are fine.",
            r#""status": [200, "300-399"]"#,
        ),
        key(
            "body_equals",
            text("a text"),
            default_text("any"),
            "What the body must be.",
            r#""body_equals": "ok""#,
        ),
        key(
            "body_contains",
            text("a text"),
            default_text("any"),
            "What must be in the body.",
            r#""body_contains": "\"healthy\"""#,
        ),
        tls_name("the host of the URL"),
        ca_file(),
        key(
            "verify",
            Values::Truth,
            default_is(true),
            "`false` accepts any certificate.",
            r#""verify": false"#,
        ),
    ]
}

fn exec() -> Vec<Key> {
    vec![
        key(
            "command",
            text("an absolute path"),
            Required,
            "The program. No shell reads it.",
            r#""command": "/usr/local/bin/is-healthy""#,
        ),
        key(
            "args",
            text("an array of texts"),
            default_is(json!([])),
            "Its arguments.",
            r#""args": ["--quick", "shop"]"#,
        ),
    ]
}

fn lua() -> Vec<Key> {
    vec![key(
        "script",
        text("the name of a script"),
        Required,
        "The [script](scripts.md), without its folder and without `.lua`.",
        r#""script": "is_healthy""#,
    )]
}

fn postgres() -> Vec<Key> {
    let mut keys = login(5432, "postgres");
    keys.extend([
        key(
            "database",
            text("a name"),
            default_is("postgres"),
            "The database to log in to.",
            r#""database": "shop""#,
        ),
        key(
            "query",
            text("a query"),
            default_is("SELECT 1"),
            "What to ask. It must end without an error; its rows do not matter.",
            r#""query": "SELECT 1 FROM orders LIMIT 1""#,
        ),
        key(
            "role",
            words(&PostgresRole::NAMES),
            default_text("either"),
            "The role that the server must have. An item with `primary` follows the primary.",
            r#""role": "primary""#,
        ),
    ]);
    keys
}

fn pgbouncer() -> Vec<Key> {
    let mut keys = login(6432, "pgbouncer");
    keys.extend([
        key(
            "pool",
            text("the name of a database"),
            default_text("any"),
            "This database must be there, and neither paused nor disabled.",
            r#""pool": "shop""#,
        ),
        key(
            "max_waiting",
            number(0..=u64::from(u32::MAX)),
            default_text("any number"),
            "How many clients may wait for a connection.",
            r#""max_waiting": 20"#,
        ),
    ]);
    keys
}

fn ping() -> Vec<Key> {
    vec![key("ip", text("an IP address"), Required, "The host that must answer.", r#""ip": "10.0.0.254""#)]
}

/// The login keys of database checks.
fn login(port: u16, user: &str) -> Vec<Key> {
    vec![
        key(
            "host",
            text("a name, an address or the folder of a Unix socket"),
            default_is("127.0.0.1"),
            "Where it is.",
            r#""host": "/var/run/postgresql""#,
        ),
        key("port", number(bounds::PORT), default_is(port), "Its port.", r#""port": 5433"#),
        key("user", text("a name"), default_is(user), "Who logs in.", r#""user": "monitor""#),
        key(
            "password_file",
            text("the path of a file"),
            default_text("no password"),
            "The file with the password. It is read at each run.",
            r#""password_file": "/etc/flip/db-password""#,
        ),
        key(
            "tls",
            Values::Words(DatabaseTlsMode::NAMES.to_vec()),
            default_is("off"),
            "Whether the connection is encrypted. `prefer`: if the server offers it. `require`: always. \
             `verify`: always, and the certificate is checked.",
            r#""tls": "require""#,
        ),
        key(
            "tls_name",
            text("a host name"),
            default_text("`host`"),
            "The name in the certificate, with `\"tls\": \"verify\"`.",
            r#""tls_name": "db1.example.org", "tls": "verify""#,
        ),
        key(
            "ca_file",
            text("the path of a file"),
            default_text("the authorities of this host"),
            "The [certificates](checks.md#certificates) to trust, in PEM format, with `\"tls\": \
             \"verify\"`.",
            r#""ca_file": "/etc/flip/ca.pem", "tls": "verify""#,
        ),
        key(
            "source",
            text("`\"server\"` or an IP address"),
            default_text("the kernel's choice"),
            "The address that the check connects from. `server` is the `ip` of each server.",
            r#""source": "server""#,
        ),
    ]
}

fn tls_name(default: &'static str) -> Key {
    key(
        "tls_name",
        text("a host name"),
        default_text(default),
        "The name in the certificate.",
        r#""tls_name": "shop.example.org""#,
    )
}

fn ca_file() -> Key {
    key(
        "ca_file",
        text("the path of a file"),
        default_text("the authorities of this host"),
        "The [certificates](checks.md#certificates) to trust, in PEM format.",
        r#""ca_file": "/etc/flip/ca.pem""#,
    )
}
