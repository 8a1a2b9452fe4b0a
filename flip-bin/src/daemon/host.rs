//! Looks for problems of this host that affect the items that may come to it. They are logged once,
//! and are hints in `flip status` for as long as they last.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use flip_systems::Handle;

/// The kernel does not report changes of an interface's settings.
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The problems that were found last.
#[derive(Clone, Default)]
pub struct HostMonitor(Arc<Mutex<Vec<String>>>);

impl HostMonitor {
    /// Returns the problems, each with its remedy.
    pub fn hints(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Repeats the search for as long as it is polled.
    pub async fn watch(self, node: Handle) {
        loop {
            let config = node.config();
            // This reads files, and lists of thousands of interfaces.
            let look = tokio::task::spawn_blocking(move || {
                let found = flip_systems::host::findings(&config).into_iter();
                found.map(|found| format!("{}; {}", found.text, found.help)).collect::<Vec<_>>()
            });
            if let Ok(now) = look.await {
                let before = std::mem::replace(
                    &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner),
                    now.clone(),
                );
                for problem in now.iter().filter(|problem| !before.contains(problem)) {
                    tracing::warn!("{problem}");
                }
                for problem in before.iter().filter(|problem| !now.contains(problem)) {
                    tracing::info!("over: {problem}");
                }
            }
            tokio::time::sleep(HOST_CHECK_INTERVAL).await;
        }
    }
}
