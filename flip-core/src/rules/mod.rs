//! Protocols as state machines and pure functions. They do not depend on the node, do no I/O, and
//! get all they need as arguments, including the time.

pub mod ballot;
pub mod facts;
pub mod federation;
pub mod host;
pub mod join;
pub mod lan;
pub mod lease;
pub mod loss;
pub(crate) mod member_fact;
pub mod supervise;
pub mod swim;
pub mod timer;
pub mod view;
pub(crate) mod voters;
