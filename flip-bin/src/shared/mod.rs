//! Code that the daemon and its clients both need. It uses no other module of this crate.

pub mod api;
pub mod certificates;
pub mod durations;
pub mod explain;
pub(crate) mod journal;
pub mod keys;
pub(crate) mod lint;
pub mod outcome;
pub mod programs;
pub mod remaining;
pub mod service;

pub(crate) use flip_runtime::os::lock;

/// Returns an async runtime that runs on the calling thread.
pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Replaces the control characters in a text that a hook, a check or another server may have
/// written, so that it cannot control the terminal. Line feeds stay.
pub(crate) fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n', " ")
}

/// Percent-encodes a name for use as one path segment.
pub(crate) fn percent_encode(name: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-~".contains(&byte);
    let byte = |byte: u8| if plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    name.bytes().map(byte).collect()
}

/// Returns whether `NO_COLOR` turns colours off. An empty value counts as unset.
pub(crate) fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}
