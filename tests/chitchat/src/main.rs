//! A member of a chitchat cluster that prints its changes as `flip-member` does.

use std::collections::BTreeSet;
use std::env::var;
use std::time::Duration;

use chitchat::transport::UdpTransport;
use chitchat::{ChitchatConfig, ChitchatId, FailureDetectorConfig, ProtocolVersion, spawn_chitchat};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let addr = var("ADDR")?.parse()?;
    // chitchat has defaults only for its failure detector. Its own tests gossip once a second.
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(var("ID")?, 1, addr),
        cluster_id: "bench".to_owned(),
        gossip_interval: Duration::from_millis(var("GOSSIP_INTERVAL_MS")?.parse()?),
        listen_addr: addr,
        seed_nodes: vec![var("SEEDS")?],
        failure_detector_config: FailureDetectorConfig::default(),
        marked_for_deletion_grace_period: Duration::from_secs(3600),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V0,
    };
    let handle = spawn_chitchat(config, Vec::new(), &UdpTransport).await?;
    let mut watcher = handle.chitchat().lock().await.live_nodes_watcher();
    let mut known = BTreeSet::new();
    loop {
        let live: BTreeSet<_> = watcher.borrow_and_update().keys().map(|id| id.node_id.clone()).collect();
        live.difference(&known).for_each(|id| println!("{id} joined"));
        known.difference(&live).for_each(|id| println!("{id} died"));
        known = live;
        watcher.changed().await?;
    }
}
