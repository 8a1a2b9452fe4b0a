//! The signals of a running daemon: they stop it, reload its config, or announce its items again.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use flip_core::Time;
use flip_systems::Handle;
use flip_systems::internal::clock;
use tokio::signal::unix::{SignalKind, signal};

use super::reload::{ConfigReloader, ReloadOptions};
use super::stop_signals::StopSignals;

/// A supervisor may signal the process and its group. Signals within this time count as one.
const SIGNAL_DEBOUNCE_WINDOW: Duration = Duration::from_millis(500);

/// Listens for signals from now on. The future handles them, and ends if a second signal to stop
/// forces an exit.
pub fn handle(
    node: Handle,
    reloader: Arc<ConfigReloader>,
) -> std::io::Result<impl Future<Output = anyhow::Error>> {
    let mut stop = StopSignals::install()?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut announce = signal(SignalKind::user_defined1())?;

    let mut first_signal_at: Option<Time> = None;
    Ok(async move {
        loop {
            tokio::select! {
                biased;
                Some(()) = stop.recv() => match first_signal_at {
                    None => {
                        tracing::info!("shutting down: releasing all items and leaving the cluster");
                        first_signal_at = Some(clock::now());
                        node.leave();
                    }
                    Some(first) if clock::now().since(first) < SIGNAL_DEBOUNCE_WINDOW => {}
                    Some(_) => {
                        return anyhow!("second signal received, exiting now: items may remain active on \
                            this host");
                    }
                },
                Some(()) = hangup.recv() => {
                    let reloader = Arc::clone(&reloader);
                    tokio::spawn(async move {
                        // The reloader logs the result.
                        let _ = reloader.run(ReloadOptions::default()).await;
                    });
                }
                Some(()) = announce.recv() => {
                    let node = node.clone();
                    tokio::spawn(async move {
                        match node.announce(None).await {
                            Ok(done) => tracing::info!("SIGUSR1: {done}"),
                            Err(why) => tracing::warn!("SIGUSR1: {why}"),
                        }
                    });
                }
            }
        }
    })
}
