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
pub use flip_runtime::net::lookup;
