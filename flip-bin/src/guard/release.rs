//! Takes down the items of a daemon that has ended, all at once.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flip_core::Time;
use flip_core::id::ItemId;
use flip_core::internal::lease::{LeaseTerm, RESET_TIMEOUT};
use flip_core::internal::limits::{HOOK_FALL, INITIAL_HOOK_BACKOFF};
use flip_systems::internal::watchdog::WatchdogOrder;
use flip_systems::internal::{HookRun, UnitSandbox, clock};
use flip_systems::lua::Engine;
use tokio::task::JoinSet;

use super::files::{GuardFiles, ItemRecord};

struct Release {
    files: GuardFiles,
    engine: Engine,
    /// The lease that ends first, without a time to stop.
    lease: Option<LeaseTerm>,
    began: Time,
    /// True if a new daemon waits for this process, and will repeat what fails here.
    restart_follows: bool,
}

/// Returns whether all items are down.
pub(super) async fn release_all(files: GuardFiles, restart_follows: bool) -> anyhow::Result<bool> {
    let ids = files.recorded_items();
    if ids.is_empty() {
        return Ok(true);
    }
    let daemon = files.read_daemon().context("cannot read the saved scripts of the daemon")?;
    let Some(daemon) = daemon else { return Ok(true) };
    if daemon.is_sandboxed {
        UnitSandbox::Inside.declare();
    }

    let mut records = Vec::new();
    for id in ids.iter().copied() {
        match files.read_item(id) {
            Ok(record) => records.push((id, record)),
            Err(error) => tracing::error!(%error, "cannot read the record of an item, which may still be up"),
        }
    }
    // The programs outside the sandbox have ended with their connection to the daemon.
    for mark in records.iter().filter_map(|(_, record)| record.unfinished.as_ref()) {
        mark.kill_processes();
    }

    let (lease, began) = (files.read_lease(), clock::now());
    let engine = daemon.engine.restore(files.dir(), records.iter().map(|(_, record)| &record.item))?;
    let release = Arc::new(Release { files, engine, lease, began, restart_follows });

    let tasks: JoinSet<_> =
        records.into_iter().map(|(id, record)| Arc::clone(&release).take_down(id, record)).collect();
    Ok(tasks.join_all().await.into_iter().filter(|is_down| *is_down).count() == ids.len())
}

impl Release {
    /// Returns whether the item is down.
    async fn take_down(self: Arc<Self>, id: ItemId, mut record: ItemRecord) -> bool {
        let system = record.item.system.clone();
        let item = record.item.name.clone();
        tracing::warn!(system, item, "the daemon has ended: taking its item down");

        let mut failures = 0;
        while let Err(error) = self.attempt(id, &mut record).await {
            tracing::error!(system, item, error, "the item may still be up on this server");
            failures += 1;
            if (self.restart_follows || failures >= HOOK_FALL) && !self.awaits_reset(&record) {
                return false;
            }
            tokio::time::sleep(INITIAL_HOOK_BACKOFF).await;
        }

        tracing::info!(system, item, "the item is down");
        if record.needs_watchdog {
            // If this fails, the host is reset for nothing, which is safe.
            let _ =
                WatchdogOrder { server: self.files.dir().to_owned(), system, item, deadline: None }.send();
        }
        // A record that stays only causes another `down`.
        let _ = self.files.remove_item(id);
        true
    }

    /// Returns whether the watchdog is about to reset the host for an item. Until then no daemon
    /// should start, because it would mark the item as unclean, and the successor would wait.
    fn awaits_reset(&self, record: &ItemRecord) -> bool {
        let deadline = self.lease.and_then(|lease| LeaseTerm { stop: record.stop, ..lease }.reset_deadline());
        record.needs_watchdog && deadline.is_some_and(|deadline| clock::now() < deadline + RESET_TIMEOUT)
    }

    async fn attempt(&self, id: ItemId, record: &mut ItemRecord) -> Result<(), String> {
        let has_lease = self.time_left(record).is_some();
        if !record.skips_observe(has_lease) {
            // Most of the lease is for `down`.
            let timeout =
                self.time_left(record).map_or(record.item.timeout, |left| record.item.timeout.min(left / 4));
            match record.item.present_part(&self.engine, timeout).await {
                Ok(Some(part)) => record.item = part,
                Ok(None) => return Ok(()),
                // No other server has the item yet, so `down` can do no harm.
                Err(_) if has_lease => {}
                Err(error) => return Err(error),
            }
        }

        // This process may be killed too. But a full disk must not keep the item up.
        let run = HookRun::begin();
        record.unfinished = Some(run.mark().clone());
        let _ = self.files.write_item(id, record);

        let timeout = record.item.timeout.min(self.time_left(record).unwrap_or(Duration::MAX));
        run.scope(record.item.down(&self.engine, timeout)).await
    }

    /// Returns for how long no other server has the item.
    fn time_left(&self, record: &ItemRecord) -> Option<Duration> {
        let timeout = LeaseTerm { stop: record.stop, ..self.lease? }
            .guard_down_timeout(self.began, self.restart_follows)?;
        Some((self.began + timeout).since(clock::now())).filter(|left| !left.is_zero())
    }
}
