//! Programs and rights that a test needs beside Rust. Without them, it says that it is skipped, and
//! it fails where scripts/test has installed them.

use std::process::{Command, Stdio};

/// Prints that a test is skipped, and why. Returns `false`.
///
/// # Panics
/// If FLIP_REQUIRE_ROOT=1, so that skipped tests do not look like passed ones.
#[must_use]
pub fn skip(test: &str, needs: &str) -> bool {
    assert!(
        std::env::var_os("FLIP_REQUIRE_ROOT").is_none_or(|v| v != "1"),
        "{test}: FLIP_REQUIRE_ROOT=1, and it {needs}"
    );
    eprintln!("SKIPPED {test}: {needs}");
    false
}

/// Guards a test that runs a command: if it is not installed, prints that the test is skipped and
/// returns `false`.
///
/// # Panics
/// Like [`skip`].
#[must_use]
pub fn command_or_skip(test: &str, command: &str, version: &str, package: &str) -> bool {
    let asked = Command::new(command).arg(version).stdout(Stdio::null()).stderr(Stdio::null()).status();
    asked.is_ok()
        || skip(test, &format!("needs {command}: apt-get install --no-install-recommends {package}"))
}

/// Returns the name of the running test, which is that of its thread.
fn test_name() -> String {
    std::thread::current().name().unwrap_or("a test").to_owned()
}

/// Like [`skip`], for the running test.
pub fn skip_test(needs: &str) {
    let _ = missing(needs);
}

/// Like [`skip_test`], as the last term of a condition: returns `false`.
#[must_use]
pub fn missing(needs: &str) -> bool {
    skip(&test_name(), needs)
}

/// Returns whether this is root. If not, the running test is skipped.
#[must_use]
pub fn root() -> bool {
    crate::lab::root_or_skip(&test_name())
}

/// Returns whether a command is installed. If not, the running test is skipped.
#[must_use]
pub fn command(command: &str, version: &str, package: &str) -> bool {
    command_or_skip(&test_name(), command, version, package)
}
