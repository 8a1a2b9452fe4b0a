//! Helpers of both test targets.
#![allow(dead_code, reason = "each target uses only a part")]

pub mod cloud;
pub mod net;
pub mod tls;

use std::time::Duration;

/// The timeout of every wait. Only a test that fails waits that long.
pub const TIMEOUT: Duration = Duration::from_secs(120);
