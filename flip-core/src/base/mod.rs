//! Ids, time, limits and events: what every other module uses.

pub mod codec;
pub(crate) mod coverage;
pub mod event;
pub(crate) mod fitness;
pub(crate) mod hash;
pub mod id;
pub mod limits;
pub(crate) mod member_stage;
pub mod quorum;
pub(crate) mod scale;
pub(crate) mod secret;
pub(crate) mod shell;
pub(crate) mod sorted_map;
pub mod text;
pub mod time;
pub(crate) mod voter_set;
