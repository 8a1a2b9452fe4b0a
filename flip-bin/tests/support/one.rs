//! A single daemon whose HTTP API tests ask.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use flip_core::status::Status;
use flip_lab::local::{Local, free_port};
use serde_json::{Value, json};

use super::http::{Answer, by_socket, by_tcp, exchange, request};
use super::{TIMEOUT, flip};

pub const ADMIN: &str = "admin-admin-admin-admin";
pub const READ: &str = "look-look-look-look-look";

/// A daemon `a` with the items `one` and `10.0.0.1/24`. Its API also listens at a port of the
/// loopback.
pub struct One {
    pub local: Local,
    pub port: u16,
}

/// Writes a file that only its owner may read.
pub fn secret(dir: &Path, name: &str, text: &str) {
    std::fs::write(dir.join(name), text).unwrap();
    std::fs::set_permissions(dir.join(name), std::fs::Permissions::from_mode(0o600)).unwrap();
}

impl One {
    pub fn start(admin: Value, extra: Value) -> Self {
        Self::start_until(admin, extra, Status::healthy)
    }

    /// Starts the daemon, and waits until `ready` accepts its status.
    pub fn start_until(admin: Value, extra: Value, ready: impl Fn(&Status) -> bool) -> Self {
        let port = free_port();
        let mut admin = admin;
        admin["listen"] = json!(format!("127.0.0.1:{port}"));
        let mut keys = extra.as_object().cloned().unwrap_or_default();
        keys.insert("admin".to_owned(), admin);
        let mut local = Local::prepare(flip(), 1, 0, &["one", "10.0.0.1/24"], keys).unwrap();
        secret(local.state_dir(), "token", &format!("# of people\nann {ADMIN}\n"));
        secret(local.state_dir(), "read", &format!("{READ}\n"));
        local.start(0).unwrap();
        local.watch(0).unwrap().until(TIMEOUT, ready).unwrap();
        Self { local, port }
    }

    pub fn with_tokens() -> Self {
        Self::start(
            json!({"token_file": "token", "read_token_file": "read", "hosts": ["flip.example.org"]}),
            json!({}),
        )
    }

    pub fn socket(&self) -> PathBuf {
        self.local.state_dir().join("a/flip.sock")
    }

    pub fn ask(&self, method: &str, path: &str, body: Option<&str>) -> Answer {
        exchange(by_socket(&self.socket()), &request(method, path, &[], body))
    }

    pub fn tcp(&self, method: &str, path: &str, headers: &[(&str, &str)]) -> Answer {
        exchange(by_tcp(self.port), &request(method, path, headers, None))
    }
}
