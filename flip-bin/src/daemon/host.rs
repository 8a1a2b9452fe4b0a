//! Monitors this host for settings that would keep clients from reaching its items. Each problem is
//! logged once, and is a hint in `flip status` while it lasts.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_systems::Handle;

use crate::shared::lock;

/// The host is polled, because the kernel does not report changes of an interface's settings.
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The problems that were found last.
#[derive(Clone, Default)]
pub struct HostMonitor(Arc<Mutex<Vec<String>>>);

impl HostMonitor {
    /// Returns the problems, each with its remedy.
    pub fn hints(&self) -> Vec<String> {
        lock(&self.0).clone()
    }

    /// Checks the host periodically, forever.
    pub async fn watch(self, node: Handle) {
        loop {
            let config = node.config();
            // The check reads files and may list thousands of interfaces, so keep it off the event
            // loop.
            let check = tokio::task::spawn_blocking(move || {
                let findings = flip_systems::internal::host::findings(&config).into_iter();
                findings.map(|finding| format!("{}; {}", finding.text, finding.help)).collect::<Vec<_>>()
            });
            if let Ok(current) = check.await {
                let before = std::mem::replace(&mut *lock(&self.0), current.clone());
                for problem in current.iter().filter(|problem| !before.contains(problem)) {
                    tracing::warn!("{problem}");
                }
                for problem in before.iter().filter(|problem| !current.contains(problem)) {
                    tracing::info!("resolved: {problem}");
                }
            }
            tokio::time::sleep(HOST_CHECK_INTERVAL).await;
        }
    }
}
