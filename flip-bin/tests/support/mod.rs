//! Helpers of both test targets.
#![allow(dead_code, reason = "each target uses only a part")]

pub mod http;
pub mod one;
pub mod released;
pub mod run;

use std::path::{Path, PathBuf};
use std::time::Duration;

use flip_core::status::Status;
use flip_lab::local::Local;
use serde_json::{Map, Value};

/// The path of the program under test.
pub const FLIP: &str = env!("CARGO_BIN_EXE_flip");
/// The timeout of every wait. Only a test that fails waits that long.
pub const TIMEOUT: Duration = Duration::from_secs(120);

pub fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Returns the program under test.
pub fn flip() -> &'static Path {
    Path::new(FLIP)
}

/// Returns the output of a program as text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Starts daemons on loopback. The arguments are those of [`Local::prepare`].
pub fn started(servers: usize, arbiters: usize, items: &[&str], extra: Map<String, Value>) -> Local {
    let mut local = Local::prepare(flip(), servers, arbiters, items, extra).unwrap();
    (0..servers).for_each(|n| local.start(n).unwrap());
    local
}

/// Like [`started`], and waits until all are healthy.
pub fn healthy(servers: usize, arbiters: usize, items: &[&str], extra: Map<String, Value>) -> Local {
    let local = started(servers, arbiters, items, extra);
    local.until_all(servers, TIMEOUT, Status::healthy);
    local
}

/// Returns the times of a failover in the output of `flip check`, the shortest first.
pub fn forecast_of(output: &str) -> Vec<Duration> {
    let sentence = output.split(';').find(|part| part.starts_with(" failover takes")).unwrap_or_default();
    let words: Vec<_> = sentence.split(' ').collect();
    let times = words.windows(2).filter_map(|pair| {
        let unit = match pair[1] {
            "ms" => 0.001,
            "s" => 1.0,
            _ => return None,
        };
        Some(Duration::from_secs_f64(pair[0].parse::<f64>().ok()? * unit))
    });
    times.collect()
}
