//! Code that the daemon and its clients both need. It uses no other module of this crate.

pub mod api;
pub mod certificates;
pub mod commented_json;
pub mod durations;
pub mod explain;
pub(crate) mod journal;
pub mod keys;
pub(crate) mod lint;
pub mod new_file;
pub mod outcome;
pub mod programs;
pub mod service;
pub mod status_queries;

pub(crate) use flip_core::internal::text::printable;
pub(crate) use flip_runtime::os::lock;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Returns an async runtime that runs on the calling thread.
pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Makes each line of a text printable. The text quotes a daemon, which may be of a release that
/// passes on the output of hooks as it is.
pub(crate) fn printable_lines(text: &str) -> String {
    let lines: Vec<_> = text.split('\n').map(printable).collect();
    lines.join("\n")
}

/// Percent-encodes a name for use as one path segment.
pub(crate) fn percent_encode(name: &str) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-').remove(b'~');
    utf8_percent_encode(name, ENCODED).to_string()
}

/// Returns whether `NO_COLOR` turns colours off. An empty value counts as unset.
pub(crate) fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_one_part_of_a_path() {
        for (name, path) in [
            ("web-1.a_b~", "web-1.a_b~"),
            ("10.0.0.1/24@eth0", "10.0.0.1%2F24%40eth0"),
            ("ü ?", "%C3%BC%20%3F"),
        ] {
            assert_eq!(percent_encode(name), path);
        }
    }
}
