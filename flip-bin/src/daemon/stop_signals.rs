//! Receives SIGTERM and SIGINT without losing one during startup.
//!
//! The daemon uses several tokio runtimes in turn: one while it waits to join a cluster, and
//! another one for the node. Once tokio handles a signal, it does so for the rest of the process,
//! and drops the signal if nobody listens. So a dropped `StopSignals` parks its listeners in a
//! static, and the next `install` takes them over, along with any signal that came in between.

use std::sync::Mutex;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::shared::lock;

/// The listeners for SIGTERM and SIGINT, while no `StopSignals` has them.
static IDLE_LISTENERS: Mutex<Option<[Signal; 2]>> = Mutex::new(None);

pub struct StopSignals(Option<[Signal; 2]>);

impl StopSignals {
    /// Must be called within a runtime.
    pub fn install() -> std::io::Result<Self> {
        let listeners = match lock(&IDLE_LISTENERS).take() {
            Some(listeners) => listeners,
            None => [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?],
        };
        Ok(Self(Some(listeners)))
    }

    /// Waits for either signal. Cancel safe.
    pub async fn recv(&mut self) -> Option<()> {
        let [terminate, interrupt] = self.0.as_mut()?;
        tokio::select! {
            received = terminate.recv() => received,
            received = interrupt.recv() => received,
        }
    }
}

impl Drop for StopSignals {
    fn drop(&mut self) {
        *lock(&IDLE_LISTENERS) = self.0.take();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[test]
    fn a_signal_between_two_runtimes_is_not_lost() {
        crate::shared::runtime().unwrap().block_on(async { drop(StopSignals::install().unwrap()) });
        crate::shared::runtime().unwrap().block_on(async {
            // This listener shows when the runtime has delivered the signal.
            let mut delivery = signal(SignalKind::terminate()).unwrap();
            kill_process(getpid(), Signal::TERM).unwrap();
            delivery.recv().await;
            let mut stop = StopSignals::install().unwrap();
            assert_eq!(tokio::time::timeout(Duration::ZERO, stop.recv()).await, Ok(Some(())));
        });
    }
}
