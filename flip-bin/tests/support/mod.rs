//! Helpers of both test targets.
#![allow(dead_code, reason = "each target uses only a part")]

pub mod http;
pub mod one;
pub mod released;

use std::path::Path;
use std::time::Duration;

/// The path of the program under test.
pub const FLIP: &str = env!("CARGO_BIN_EXE_flip");
/// The timeout of every wait. Only a test that fails waits that long.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the program under test.
pub fn flip() -> &'static Path {
    Path::new(FLIP)
}

/// Returns the output of a program as text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}
