//! Virtual addresses in network namespaces.

mod announce;
mod arp_witness;
mod conflicts;
mod connections;
mod failover;
mod finish;
mod kernel;
mod lan;
mod many;
mod misconfigured;
mod networks;
mod on_exit;
mod routed;
mod two_clusters;
mod typos;
mod via;
mod vip;
