//! Sweeps of the simulator: runs many seeds on all processors, shrinks and explains failures, looks
//! for planted bugs, and measures the speed. `scripts/dev/sim` builds and runs the program
//! `flip-sim`.

mod corpus;
mod detection;
mod figures;
mod mode;
pub mod modes;
mod planted;
mod progress;
mod rest;
mod speed;
mod sweep;

pub use corpus::{Entry, corpus, failures_in};
pub use detection::{Measured, detection, timing};
pub use figures::Figure;
pub use mode::{Mode, Report};
pub use planted::{hunt, hunt_churn};
pub use rest::at_rest;
pub use speed::speed;
pub use sweep::{Limit, Summary, Sweep};
