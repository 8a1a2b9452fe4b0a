//! The paths of earlier releases, for items that have moved or have another name now. Nothing in
//! this crate uses them.

pub(crate) mod root {
    pub use crate::flip::files;
    pub use crate::linux::{clock, privileges};
    #[cfg(feature = "ip")]
    pub use crate::linux::{host, interfaces};
    #[cfg(feature = "http")]
    pub use crate::net::etcd;
    #[cfg(feature = "tls")]
    pub use crate::net::tls;
    pub use crate::net::{join, lookup, stream, udp, witness};
    pub use crate::process::{children, program, trust};
    pub use crate::system::{bus, memory, post, tasks};
}

#[cfg(feature = "ip")]
pub(crate) mod ip {
    pub use crate::ip::arp::announce;
}

pub(crate) mod system {
    pub use crate::flip::registry::Registry;
    pub use crate::flip::systems::Systems;
}
