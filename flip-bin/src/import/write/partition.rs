//! Decides how an imported cluster behaves in a network partition.
//!
//! flip normally takes over an item only with a majority of the servers. The setting
//! `"isolated": "take"` lifts that rule. One or two servers have no majority after a failure, so
//! they always get this setting. Larger clusters get it only if they come from vippy.

use crate::cli::ImportSource;
use crate::import::model::{ConfigSetting, ImportedCluster};
use crate::import::{ImportMessages, PushUnique};

/// Adds the setting `isolated` where it is needed, and comments that explain the choice.
pub(super) fn choose_partition_policy(
    cluster: &mut ImportedCluster,
    tool: ImportSource,
    report: &mut ImportMessages,
) {
    if cluster.servers.len() <= 2 {
        configure_small_cluster(cluster, tool, report);
    } else if tool == ImportSource::Vippy {
        let comment = "As in vippy, each server takes over the addresses of unreachable servers, even \
            during a network partition. Remove this line to require a majority for takeover.";
        set_isolated_take(cluster, comment);
    } else if tool != ImportSource::Yaim {
        // yaim needs no comment: it asks etcd, so it never holds an address on both sides.
        let comment = format!(
            "In a network partition, {tool} holds an address on both sides. flip keeps the address on \
             its current server only, unless `isolated` is set."
        );
        if let Some(system) = cluster.systems.first_mut() {
            system.comments.push_unique(comment);
        }
    }
}

fn configure_small_cluster(cluster: &mut ImportedCluster, tool: ImportSource, report: &mut ImportMessages) {
    let as_before = if tool == ImportSource::Yaim { String::new() } else { format!(", as with {tool}") };
    let comment = format!(
        "With fewer than three servers, a failure leaves no majority, so each server takes over the items \
         of an unreachable peer{as_before}. Remove this line after adding a third server or a witness."
    );
    set_isolated_take(cluster, &comment);

    let note = "fewer than three servers: in a network partition, both servers hold the same addresses. See \
                the comment at `servers` for alternatives";
    report.note(note.to_owned());
    cluster.server_comments.push(
        "Two servers cannot distinguish a dead peer from a partition, so both hold the items in a partition. \
         To avoid this, add a third server that only votes: \"vote\": { \"ip\": \"10.0.0.3\" }. \
         Alternatively, use your gateway as a `witness`: \"quorum\": 1, \"witness\": { \"ping\": \
         \"10.0.0.254\" }. See docs/production.md, \"Two servers\"."
            .to_owned(),
    );
}

/// Lets servers take items without a majority, where the files do not say otherwise.
fn set_isolated_take(cluster: &mut ImportedCluster, comment: &str) {
    for system in &mut cluster.systems {
        if !system.settings.iter().any(|setting| setting.key == "isolated") {
            system.settings.insert(0, ConfigSetting::new("isolated", "take").with_comment(comment));
        }
    }
}
