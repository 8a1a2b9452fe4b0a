//! Builds the list of sites for `flip dc status`. The site leader runs the site's node in the
//! federation. In the status of that node, each member is a site, and each item is a global item.

use std::collections::BTreeMap;

use flip_core::event::ItemState;
use flip_core::status::{FederationStatus, MemberState, SiteStatus, Status};
use flip_systems::internal::clock;
use serde_json::json;

use super::leader::SiteLeader;

impl SiteLeader {
    /// Returns the sites as this one sees them.
    pub(super) async fn federation_status(&self) -> FederationStatus {
        // This site's standing in the federation, such as invited or member. It depends on the
        // time, because an invitation expires.
        let membership = self.store.get().site.at(clock::wall_millis());
        let Some(status) = self.site_node.status().await else { return FederationStatus::default() };

        let mut held: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for item in &status.items {
            for holder in item.holders.iter().filter(|holder| holder.state == ItemState::Active) {
                held.entry(&holder.server).or_default().push(format!("{}/{}", item.system, item.item));
            }
        }

        let sites = status.members.iter().filter(|member| !member.retired).map(|member| SiteStatus {
            name: member.id.clone(),
            address: member.address.clone(),
            state: json!(member.state).as_str().unwrap_or_default().to_owned(),
            since_ms: member.since_ms,
            items: held.remove(member.id.as_str()).unwrap_or_default(),
        });
        FederationStatus {
            site: self.federation.0.settings.site.clone(),
            state: membership.name().to_owned(),
            // The id of the site leader, which is this server.
            voice: self.store.cluster_node.config().my().id.clone(),
            hints: quorum_hints(&status),
            sites: sites.collect(),
        }
    }
}

fn quorum_hints(status: &Status) -> Vec<String> {
    let mut hints = Vec::new();
    if status.members.iter().filter(|site| site.votes && !site.retired).count() == 2 {
        hints.push(
            "two sites cannot distinguish a site failure from a network partition, so neither takes over: \
             add a third site as a tiebreaker (a single server without global items is enough)"
                .to_owned(),
        );
    }
    if let Some(why) = no_majority_hint(status) {
        hints.push(format!("{why}. Until a majority is reached, this site cannot acquire global items"));
    }
    hints
}

/// Returns what to do if this site sees no majority of the sites.
pub fn no_majority_hint(status: &Status) -> Option<String> {
    let away = status.members.iter().filter(|site| site.state != MemberState::Up && !site.retired);
    let away: Vec<_> = away.map(|site| site.id.as_str()).collect();
    if status.has_quorum || away.is_empty() {
        return None;
    }

    Some(format!(
        "this site cannot reach a majority of sites, because the following are not responding: {}. \
         Start them or, if they are permanently lost, run `flip server remove --global {} --force`",
        away.join(", "),
        away.join(" ")
    ))
}
