//! Watches the sites of a federation from any server of this site. It polls the site leader and
//! keeps the last result for `flip status` and the metrics.

use std::fmt::Write as _;
use std::time::Duration;

use flip_core::config::FederationConfig;
use flip_core::record::Record;
use flip_core::status::{FederationStatus, SiteStatus};

use super::{FederationHandle, FederationRequest};
use crate::shared::lock;

/// How often the sites are polled for `flip status`.
const SITES_POLL_INTERVAL: Duration = Duration::from_secs(2);

impl FederationHandle {
    /// Polls the sites for `flip status`, and reports those that go up or down.
    pub(super) async fn poll_sites(self) {
        let mut ticks = tokio::time::interval(SITES_POLL_INTERVAL);
        let mut last_successful: Option<FederationStatus> = None;
        loop {
            ticks.tick().await;
            let request = FederationRequest::new_read_only("GET", "/v1/sites", String::new());
            let reply = self.request_with_timeout(request, SITES_POLL_INTERVAL).await;
            let current: Option<FederationStatus> =
                reply.ok().and_then(|reply| serde_json::from_str(&reply.body).ok());

            let before = std::mem::replace(&mut *lock(&self.0.last_sites), current.clone());
            // A poll fails while the site has no leader. After such a gap, compare with the last
            // successful poll, so that a change during the gap is still reported.
            let before = before.or(last_successful);
            for site in changed_sites(before.as_ref(), current.as_ref()) {
                self.0.cluster_node.report(Record::site(&site.name, site.is_up())).await;
            }
            last_successful = current.or(before);
        }
    }

    /// Returns the sites from the last poll; `None` while this site has no leader.
    pub fn sites(&self) -> Option<FederationStatus> {
        lock(&self.0.last_sites).clone()
    }

    /// Returns the metrics of the sites, in the text format of Prometheus.
    pub fn metrics(&self) -> String {
        let current = lock(&self.0.last_sites);
        let sites = || current.iter().flat_map(|sites| &sites.sites);

        let mut text =
            String::from("# HELP flip_site_up 1 if the site is up, by site\n# TYPE flip_site_up gauge\n");
        // Writing to a string does not fail.
        for site in sites() {
            let _ = writeln!(text, "flip_site_up{{site=\"{}\"}} {}", site.name, u8::from(site.is_up()));
        }

        text += "# HELP flip_site_items Global items held, by site\n# TYPE flip_site_items gauge\n";
        for site in sites() {
            let _ = writeln!(text, "flip_site_items{{site=\"{}\"}} {}", site.name, site.items.len());
        }
        text
    }

    /// Returns the hints about sites for `flip status`.
    pub fn hints(&self) -> Vec<String> {
        let current = lock(&self.0.last_sites);
        let Some(sites) = &*current else {
            let FederationConfig { site, address, .. } = &self.0.settings;
            let ip = address.ip();
            return vec![format!("site {site} has no leader: no server holds the site address {ip}")];
        };

        let mut hints = Vec::new();
        for site in sites.sites.iter().filter(|site| site.state != "up") {
            hints.push(format!("site {} is {}; see `flip dc status`", site.name, site.state));
        }
        hints.extend_from_slice(&sites.hints);
        hints
    }
}

/// Returns the sites that went up or down between two polls. A new site counts only once it is up.
fn changed_sites<'a>(
    before: Option<&FederationStatus>,
    now: Option<&'a FederationStatus>,
) -> Vec<&'a SiteStatus> {
    let (Some(before), Some(now)) = (before, now) else { return Vec::new() };

    let mut changed = Vec::new();
    for site in now.sites.iter().filter(|site| site.name != now.site) {
        let was_up = before.sites.iter().any(|old| old.name == site.name && old.is_up());
        if site.is_up() != was_up {
            changed.push(site);
        }
    }
    changed
}
