//! Holds back the start of a server that was removed from the cluster, or whose host lacks its
//! address. Until an operator has repaired that, the server does two things in a loop:
//!
//! - It checks whether the host has got one of its addresses.
//! - It fetches the catalog from one member after the other, because the operator may add the
//!   server again or correct its address there.

use std::time::Duration;

use rand::RngExt;

use super::attempt::{Attempt, AttemptEnd};
use super::interface::{Context, LifecycleInput, LifecycleOutput, WaitReason};
use super::server::{IsLocal, Server, StartBlocker};
use crate::base::time::Time;
use crate::catalog::Catalog;
use crate::rules::join::Joiner;

const FETCH_INTERVAL: Duration = Duration::from_secs(1);
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The state of a server that waits for an operator.
pub(super) struct Blocked {
    blocker: StartBlocker,
    next_address_poll: Time,
    fetch: Fetch,
    /// Number of fetches so far, which selects the next member.
    fetch_count: usize,
    /// Number of fetches in a row that have not reached their member.
    unreached_count: usize,
    /// True once a fetch has succeeded, so that the catalog has to be stored before the start.
    has_fetched: bool,
}

enum Fetch {
    Pausing(Time),
    Running(Box<Attempt>),
}

impl Blocked {
    pub(super) fn start(cx: &mut Context, blocker: StartBlocker) -> Self {
        cx.report_waiting(blocker.reason.clone());
        Self {
            blocker,
            next_address_poll: cx.now + ADDRESS_POLL_INTERVAL,
            fetch: Fetch::Pausing(cx.now + FETCH_INTERVAL),
            fetch_count: 0,
            unreached_count: 0,
            has_fetched: false,
        }
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        let fetch = match &self.fetch {
            Fetch::Pausing(until) => Some(*until),
            Fetch::Running(attempt) => attempt.timeout(),
        };
        let poll = (!self.blocker.addresses.is_empty()).then_some(self.next_address_poll);
        [fetch, poll].into_iter().flatten().min()
    }

    /// Handles one input. Returns whether the server can start now.
    pub(super) fn handle(
        &mut self,
        cx: &mut Context,
        server: &mut Server,
        input: LifecycleInput,
        is_local: IsLocal<'_>,
    ) -> bool {
        let has_address = self.poll_addresses(cx.now, is_local);
        let has_new_catalog = self.fetch_and_merge(cx, server, input);
        if !has_address && !has_new_catalog {
            return false;
        }

        if let Some(blocker) = server.blocker(is_local) {
            cx.report_waiting(blocker.reason.clone());
            self.blocker = blocker;
            return false;
        }

        if self.has_fetched
            && let Some(catalog) = &server.stored.catalog
        {
            cx.emit(LifecycleOutput::StoreCatalog(Box::new(catalog.clone())));
        }
        true
    }

    /// Checks the host's addresses if that is due. Returns whether it has found one of the
    /// server's.
    fn poll_addresses(&mut self, now: Time, is_local: IsLocal<'_>) -> bool {
        if now < self.next_address_poll {
            return false;
        }
        self.next_address_poll = now + ADDRESS_POLL_INTERVAL;
        self.blocker.addresses.iter().copied().any(is_local)
    }

    /// Continues the fetch. Returns whether a catalog has arrived, which is then merged into the
    /// stored one.
    fn fetch_and_merge(&mut self, cx: &mut Context, server: &mut Server, input: LifecycleInput) -> bool {
        let Some(fetched) = self.continue_fetch(cx, server, input) else { return false };
        let stored = server.stored.catalog.take().unwrap_or_default();
        server.stored.catalog = Some(merge_catalogs(&stored, &fetched));
        self.has_fetched = true;
        true
    }

    /// Returns a member's catalog, if one has just arrived.
    fn continue_fetch(
        &mut self,
        cx: &mut Context,
        server: &Server,
        input: LifecycleInput,
    ) -> Option<Box<Catalog>> {
        match &mut self.fetch {
            Fetch::Pausing(until) => {
                if *until <= cx.now {
                    self.begin_fetch(cx, server);
                }
                None
            }
            Fetch::Running(attempt) => {
                let end = attempt.handle(cx, input)?;
                self.fetch = Fetch::Pausing(cx.now + FETCH_INTERVAL);
                let is_reached = !matches!(end, AttemptEnd::Unreachable { .. });
                self.unreached_count = if is_reached { 0 } else { self.unreached_count + 1 };
                self.report_unreachable_members(cx, server);

                let AttemptEnd::Joined(catalog) = end else { return None };
                Some(catalog)
            }
        }
    }

    /// Tells the operator if a removed server reaches no member, because it then cannot learn that
    /// it was added again.
    fn report_unreachable_members(&mut self, cx: &mut Context, server: &Server) {
        let WaitReason::Removed { unreachable, .. } = &mut self.blocker.reason else { return };
        let members = server.known_members();
        *unreachable = if self.unreached_count >= members.len() { members } else { Vec::new() };
        cx.report_waiting(self.blocker.reason.clone());
    }

    fn begin_fetch(&mut self, cx: &mut Context, server: &Server) {
        let members = server.known_members();
        if members.is_empty() {
            self.fetch = Fetch::Pausing(cx.now + FETCH_INTERVAL);
            return;
        }

        let member = members[self.fetch_count % members.len()];
        self.fetch_count += 1;
        let joiner = Joiner::of_member(&server.file.config, cx.rng.random());
        let deadline = cx.now + FETCH_TIMEOUT;
        self.fetch = Fetch::Running(Box::new(Attempt::start(cx, joiner, member, Some(deadline))));
    }
}

/// Merges a member's catalog with the stored one.
///
/// The catalog with the higher floor is the base, so that the other one cannot bring back an entry
/// whose tombstone was purged. No other entry is dropped, because this server may be part of the
/// majority that acknowledged it.
pub(super) fn merge_catalogs(stored: &Catalog, fetched: &Catalog) -> Catalog {
    let (base, other) = if fetched.floor() > stored.floor() { (fetched, stored) } else { (stored, fetched) };
    let file = if fetched.file().rank() > stored.file().rank() { fetched.file() } else { stored.file() };

    let mut merged = base.clone();
    merged.set_file(file.clone());
    // A *complete* catalog is known to lack nothing that the others have. A fetch from one member
    // does not change that flag: the running node settles it by comparing catalogs.
    merged.set_complete(stored.is_complete());
    for (key, record) in other.records() {
        merged.merge(key.clone(), record.clone());
    }
    merged
}
