//! The processes of the example programs.

use std::process::Child;
use std::time::Duration;

pub const TIMEOUT: Duration = Duration::from_secs(120);

/// A process that is killed when this is dropped.
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
