//! Reads the keys of a health check of type `postgres` or `pgbouncer` from a config. Both types
//! have the `LoginKeys`. `read.rs` calls `read_postgres` and `read_pgbouncer`.
//!
//! ```text
//! {"type": "postgres", "user": "monitor", "role": "primary"}
//! ```
//!
//! Each row of `settings!` declares one key; `config/rows.rs` explains the syntax. A reader that
//! returns `None` has added an error to `Problems`.

use std::net::IpAddr;

use super::read::{CA_FILE, CheckText, EXPECTED_HOST, LOCALHOST, TLS_NAME, check_host};
use super::{CheckKind, DatabaseLogin, DatabaseTlsMode, PostgresRole, SourceAddress};
use crate::base::secret::Secret;
use crate::config::forms::{Confidential, Custom, Keyword, OneOf, Optional, PORT, WholeNumber};
use crate::config::problem::Problems;
use crate::config::raw::{Fields, JsonNode};
use crate::config::rows::{GivenKeys, Settings, settings};

settings! {
    pub(in crate::config) struct PostgresKeys {
        login: LoginKeys => flatten(LoginKeys::new(5432, "postgres"));
        /// The database to log in to.
        database: String = "database", CheckText("the name of a database", "a name"), r#""shop""#,
            default "postgres".into();
        /// The query to run. It must complete without an error; its rows do not matter.
        query: Secret<String> = "query", Confidential(CheckText("a query", "a query")),
            r#""SELECT 1 FROM orders LIMIT 1""#, default Secret::new("SELECT 1".into());
        /// The role that the server must have. An item with `primary` follows the primary.
        role: Option<PostgresRole> = "role", Optional(OneOf(&PostgresRole::NAMES)), r#""primary""#,
            default_text "either";
    }
}

settings! {
    pub(in crate::config) struct PgbouncerKeys {
        login: LoginKeys => flatten(LoginKeys::new(6432, "pgbouncer"));
        /// This database must exist, and be neither paused nor disabled.
        pool: Option<String> = "pool",
            Optional(CheckText("the name of a database", "the name of a database")), r#""shop""#,
            default_text "any";
        /// How many clients may wait for a connection.
        max_waiting: Option<u64> = "max_waiting",
            Optional(WholeNumber("a number of clients", 0..=u64::from(u32::MAX))), "20",
            default_text "any number";
    }
}

settings! {
    /// The keys that both kinds of database checks have.
    pub(in crate::config) struct LoginKeys {
        /// The host of the database.
        host: String = "host",
            Custom("a host name, an IP address or a Unix socket directory", read_database_host),
            r#""/var/run/postgresql""#, default_json LOCALHOST, default LOCALHOST.into();
        /// Its port.
        port: u16 = "port", PORT, "5433";
        /// The user that logs in.
        user: String = "user", CheckText("a database role name", "a name"), r#""monitor""#;
        /// The file with the password. It is read at each run.
        password_file: Option<String> = "password_file",
            Optional(CheckText("the path of a file", "the path of a file")), r#""/etc/flip/db-password""#,
            default_text "no password";
        /// Whether the connection is encrypted. `prefer`: if the server offers it. `require`:
        /// always. `verify`: always, and the certificate is checked.
        tls: &'static str = "tls", Keyword(&DatabaseTlsMode::NAMES), r#""require""#, default "off";
        /// The name in the certificate, with `"tls": "verify"`.
        tls_name: Option<String> = "tls_name", Optional(TLS_NAME), r#""db1.example.org", "tls": "verify""#,
            default_text "`host`";
        /// The [certificates](security.md#certificates) to trust, in PEM format, with `"tls":
        /// "verify"`.
        ca_file: Option<String> = "ca_file", Optional(CA_FILE), r#""/etc/flip/ca.pem", "tls": "verify""#,
            default_text "the system's CA certificates";
        /// The address that the check connects from. `server` is the `ip` of each server.
        source: Option<SourceAddress> = "source",
            Optional(Custom("`\"server\"` or an IP address", read_source_address)), r#""server""#,
            default_text "the kernel's choice";
    }
}

pub(super) fn read_postgres(fields: &Fields, problems: &mut Problems) -> Option<CheckKind> {
    let (PostgresKeys { login, database, query, role }, given) = PostgresKeys::parse(fields, problems);
    let login = login.resolve(database, &given, problems)?;
    Some(CheckKind::Postgres { login, query: query.into_exposed(), role })
}

pub(super) fn read_pgbouncer(fields: &Fields, problems: &mut Problems) -> Option<CheckKind> {
    let (PgbouncerKeys { login, pool, max_waiting }, given) = PgbouncerKeys::parse(fields, problems);
    // The console of pgbouncer is a database with the fixed name `pgbouncer`.
    let login = login.resolve("pgbouncer".into(), &given, problems)?;
    Some(CheckKind::Pgbouncer { login, pool, max_waiting })
}

impl LoginKeys {
    /// Returns the defaults for a kind of database.
    fn new(port: u16, user: &str) -> Self {
        Self { port, user: user.to_owned(), ..Self::defaults() }
    }

    /// Reports keys that contradict each other. Returns none if any key of the check is invalid.
    fn resolve(self, database: String, given: &GivenKeys, problems: &mut Problems) -> Option<DatabaseLogin> {
        let Self { host, port, user, password_file, tls, tls_name, ca_file, source } = self;

        // After an invalid `tls`, the field has its default "off". Then `tls` has been reported
        // already, and these keys get no further error.
        for key in ["tls_name", "ca_file"] {
            if let Some(at) = given.location_of(key)
                && tls != "verify"
                && !given.is_invalid("tls")
            {
                let message = format!("`{key}` requires `\"tls\": \"verify\"`");
                let help = "set `tls` to \"verify\", or remove this key";
                problems.error(at, message, help);
            }
        }

        for (key, is_used) in [("tls", tls != "off"), ("source", source.is_some())] {
            if let Some(at) = given.location_of(key)
                && is_used
                && host.starts_with('/')
            {
                let message = format!("`{key}` is not supported with a Unix socket");
                problems.error(at, message, "remove this key, or set `host` to an IP address");
            }
        }

        let tls = match tls {
            "verify" => DatabaseTlsMode::Verify { name: tls_name, ca_file },
            "require" => DatabaseTlsMode::Require,
            "prefer" => DatabaseTlsMode::Prefer,
            _ => DatabaseTlsMode::Off,
        };
        given.all_valid().then_some(DatabaseLogin { host, port, user, password_file, database, tls, source })
    }
}

/// Reads an IP address, a host name, or the directory of a Unix socket.
fn read_database_host(node: &JsonNode, problems: &mut Problems) -> Option<String> {
    let host = node.text(EXPECTED_HOST, problems)?.value;
    let is_socket_dir = host.starts_with('/') && host.len() < 100 && !host.contains(['\0', ',']);
    if is_socket_dir {
        return Some(host);
    }

    let help = "for a Unix socket, specify the directory that contains it, such as /var/run/postgresql";
    check_host(node, host, help, problems)
}

/// Reads the source address of a connection.
fn read_source_address(node: &JsonNode, problems: &mut Problems) -> Option<SourceAddress> {
    const EXPECTED: &str = "\"server\", or a local IP address";
    const HINT: &str = "the value \"server\" stands for each server's configured `ip`";
    let text = node.text(EXPECTED, problems)?.value;
    match text.parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() && !ip.is_multicast() => Some(SourceAddress::Ip(ip)),
        _ if text == "server" => Some(SourceAddress::Server),
        _ => node.invalid_with_help(EXPECTED, HINT, problems),
    }
}
