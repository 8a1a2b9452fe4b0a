//! Sockets and their protocols: UDP, TCP, TLS, HTTP, DNS and ICMP.

pub(crate) mod checksum;
#[cfg(feature = "http")]
pub mod etcd;
#[cfg(feature = "http")]
pub(crate) mod http;
pub mod tcp;
#[cfg(feature = "tls")]
pub mod tls;
pub mod udp;
pub mod witness;

pub use flip_runtime::join;
pub use flip_runtime::net::{lookup, stream};

/// The longest external text that an error quotes, in characters.
const MAX_ERROR_CHARS: usize = 300;

/// Turns external text, such as a server's response, into one line for a log.
pub(crate) fn one_line(text: &str) -> String {
    let text = text.trim();
    let mut line: String =
        text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_ERROR_CHARS).collect();
    if text.chars().nth(MAX_ERROR_CHARS).is_some() {
        line.push('…');
    }
    line
}
