//! Adds health checks to the digest of a config (see `config/hash.rs`). The hashed bytes must never
//! change for an existing config, because nodes of different releases compare the digest.

use super::{
    Check, CheckEndpoint, CheckKind, DatabaseLogin, DatabaseTlsMode, HttpCheck, PassesOn, PostgresRole,
    SourceAddress,
};
use crate::config::hash::ConfigDigest;

impl Check {
    /// Adds the settings of this check to the digest of everything that must be equal on all
    /// servers.
    pub(in crate::config) fn digest(&self, digest: &mut ConfigDigest) {
        digest.text(self.kind.name());
        digest.duration(self.interval);
        digest.duration(self.timeout);
        digest.number(u64::from(self.rise));
        digest.number(u64::from(self.fall));

        // For these kinds, the default has never been a part of the digest.
        let hides_default = matches!(
            self.kind,
            CheckKind::Postgres { .. } | CheckKind::Pgbouncer { .. } | CheckKind::Ping { .. }
        );
        match self.passes_on {
            None if hides_default => {}
            None | Some(PassesOn::All) => digest.text("passes_on: all"),
            Some(PassesOn::One) => digest.text("passes_on: one"),
            Some(PassesOn::Holder) => digest.text("passes_on: holder"),
        }
        if let Some(period) = self.start_period {
            digest.text("start_period");
            digest.duration(period);
        }

        match &self.kind {
            CheckKind::Tcp(to) => digest_endpoint(to, digest),
            CheckKind::Http(http) => http.digest(digest),
            CheckKind::Exec { command, args } => {
                digest.text(command);
                digest.number(args.len() as u64);
                for arg in args {
                    digest.text(arg);
                }
            }
            CheckKind::Lua { script } => digest.text(script),
            CheckKind::Postgres { login, query, role } => {
                login.digest(digest);
                digest.text(query);
                digest.number(match role {
                    None => 0,
                    Some(PostgresRole::Primary) => 1,
                    Some(PostgresRole::Standby) => 2,
                });
            }
            CheckKind::Pgbouncer { login, pool, max_waiting } => {
                login.digest(digest);
                digest_optional(pool.as_ref(), digest);
                // `u64::MAX` stands for "no limit", so a given limit is kept below it.
                digest.number(max_waiting.map_or(u64::MAX, |most| most.min(u64::MAX - 1)));
            }
            CheckKind::Ping { ip } => digest.text(&ip.to_string()),
        }
    }
}

impl HttpCheck {
    fn digest(&self, digest: &mut ConfigDigest) {
        digest_endpoint(&self.to, digest);
        match &self.tls {
            None => digest.number(0),
            Some(tls) => {
                digest.number(if tls.verify { 1 } else { 2 });
                digest_optional(tls.name.as_ref(), digest);
                digest_optional(tls.ca_file.as_ref(), digest);
            }
        }

        digest.text(&self.path);
        digest.text(&self.method);
        digest.number(self.headers.len() as u64);
        for (name, value) in &self.headers {
            digest.text(name);
            digest.text(value);
        }

        digest.number(self.status.len() as u64);
        for (from, to) in &self.status {
            digest.number(u64::from(*from));
            digest.number(u64::from(*to));
        }
        digest_optional(self.body_equals.as_ref(), digest);
        digest_optional(self.body_contains.as_ref(), digest);
    }
}

impl DatabaseLogin {
    fn digest(&self, digest: &mut ConfigDigest) {
        digest.text(&self.host);
        digest.number(u64::from(self.port));
        digest.text(&self.user);
        digest_optional(self.password_file.as_ref(), digest);
        digest.text(&self.database);

        // Settings that are not set add nothing, so the hash equals that of releases which do not
        // know these keys.
        match &self.tls {
            DatabaseTlsMode::Off => {}
            DatabaseTlsMode::Prefer => digest.text("tls: prefer"),
            DatabaseTlsMode::Require => digest.text("tls: require"),
            DatabaseTlsMode::Verify { name, ca_file } => {
                digest.text("tls: verify");
                digest_optional(name.as_ref(), digest);
                digest_optional(ca_file.as_ref(), digest);
            }
        }
        match self.source {
            None => {}
            Some(SourceAddress::Server) => digest.text("source: server"),
            Some(SourceAddress::Ip(ip)) => digest.text(&format!("source: {ip}")),
        }
    }
}

fn digest_endpoint(to: &CheckEndpoint, digest: &mut ConfigDigest) {
    digest.text(&to.host);
    digest.number(u64::from(to.port));
}

fn digest_optional(text: Option<&String>, digest: &mut ConfigDigest) {
    digest.number(u64::from(text.is_some()));
    if let Some(text) = text {
        digest.text(text);
    }
}
