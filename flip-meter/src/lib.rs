//! Measures what each member of a cluster costs: messages, bytes, heap and processor time.
//!
//! The members are those of flip-cluster, on a [`flip::test::Network`] under tokio's paused clock.
//! So counts repeat by seed, unless a [`CpuLimit`] makes the real processor time part of the run.

mod heap;
mod ledger;
mod meter;
mod network;
mod report;
mod scenario;
mod step;

pub use self::heap::CountingAllocator;
pub use self::meter::{CpuLimit, thread_cpu_time};
pub use self::report::{Cost, EventReport, Report, RestReport};
pub use self::scenario::{SECRET, Scenario};
pub use self::step::Step;
