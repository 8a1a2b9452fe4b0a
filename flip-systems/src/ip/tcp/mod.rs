//! The TCP connections of an address that moves to another server. Either they are reset, so that
//! clients reconnect at once (`reset`), or the former holder keeps serving them until they close
//! (`drain`).

pub(crate) mod drain;
pub(crate) mod reset;
