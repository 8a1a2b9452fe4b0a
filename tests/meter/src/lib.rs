//! A benchmark that measures what each member of a cluster costs: messages, bytes, heap and
//! processor time.
//!
//! The members are real ones of the library flip-cluster. They all run on one thread, on a
//! [`flip::test::Network`] under tokio's paused clock (*virtual time*). So the same seed gives the
//! same counts, unless a [`CpuLimit`] makes the real processor time part of the run.
//!
//! A `Scenario` takes `Step`s, such as "ten members join", and returns a `Report` for each event.
//! `meter` and `network` charge each member for its work and traffic, and `ledger` records which
//! member really serves which shard.

mod heap;
mod ledger;
mod meter;
mod network;
mod report;
mod scenario;
mod step;

pub use self::heap::CountingAllocator;
pub use self::meter::CpuLimit;
pub use self::report::{Cost, EventReport, Report, RestReport};
pub use self::scenario::{SECRET, Scenario};
pub use self::step::Step;
