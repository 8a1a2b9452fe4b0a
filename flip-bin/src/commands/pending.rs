//! Reports what items are waiting for, while a command waits for them.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use flip_core::why::WaitReason;

use crate::client::{ApiClient, ClientError};
use crate::commands::inspect::explain_item;
use crate::shared::explain;
use crate::shared::outcome::Failure;

/// Commands that take longer than this show their progress.
pub const PROGRESS_DELAY: Duration = Duration::from_secs(1);

/// Most moves take less time than this.
const REPORT_DELAY: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of items that are explained. The others usually wait for the same.
const MAX_EXPLAINED_ITEMS: usize = 3;

/// Remembers the wait reasons that were printed, so that only changes are printed.
pub struct WaitProgress {
    next_poll_at: Instant,
    reported: BTreeMap<String, Vec<Discriminant<WaitReason>>>,
}

impl WaitProgress {
    /// Call this when the command starts waiting.
    pub fn new() -> Self {
        Self { next_poll_at: Instant::now() + REPORT_DELAY, reported: BTreeMap::new() }
    }

    /// Prints the wait reasons of these items, as `flip why` does, if a poll is due and they have
    /// changed.
    pub fn report(&mut self, client: &ApiClient, items: &[String]) -> Result<(), Failure> {
        if Instant::now() < self.next_poll_at {
            return Ok(());
        }
        self.next_poll_at = Instant::now() + POLL_INTERVAL;

        for item in items.iter().take(MAX_EXPLAINED_ITEMS) {
            let why = match explain_item(client, item) {
                Ok(why) => why,
                // The item has just been removed.
                Err(ClientError::Refused(_)) => continue,
                Err(error) => return Err(error.into()),
            };
            // Compare only the kinds: their times and counts change constantly.
            let kinds: Vec<_> = why.waits.iter().map(discriminant).collect();
            if !kinds.is_empty() && self.reported.get(item) != Some(&kinds) {
                writeln!(io::stderr(), "{} waits: {}", why.item, explain::describe_waits(&why).join("; "))?;
                self.reported.insert(item.clone(), kinds);
            }
        }
        Ok(())
    }
}
