//! `flip run --no-wait`: decides whether another server runs the command, so that this server may
//! exit. The option is for cron jobs, which start on all servers at once and should run on one.
//!
//! A server that has just died still appears as the holder of the item, and after that the item has
//! no holder until its lease expires. If `flip run` exited on all other servers in these seconds,
//! the job would run nowhere. So a remote holder counts only after it has stayed up with the item
//! for a while.

use std::time::Duration;

use flip_core::Time;
use flip_core::event::ItemState;
use flip_core::status::{MemberState, Status};
use flip_core::why::ItemExplanation;

use crate::client::ApiClient;
use crate::commands::inspect::explain_item;

/// How long another server must be up and hold the item.
const HOLDER_CONFIRMATION_PERIOD: Duration = Duration::from_secs(2);
/// How long to wait for any server to hold the item.
const NO_HOLDER_TIMEOUT: Duration = Duration::from_secs(60);

const NO_HOLDER: &str = "no server holds the item";

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The answer so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemoteHolderStatus {
    /// This server may still get the item.
    Undecided,
    /// Another server runs the command, or has run it.
    HeldElsewhere,
    /// The command runs on no server, for this reason.
    Unheld(&'static str),
}

/// The daemon's view of the item and the members.
#[derive(Debug)]
struct HolderSnapshot {
    /// The other server that holds the item.
    holder: Option<String>,
    members: Vec<(String, MemberState)>,
}

pub(super) struct RemoteHolderCheck {
    client: Option<ApiClient>,
    started_at: Time,
    last_poll: Option<Time>,
    /// The other server that was seen with the item, and since when it has been up with it.
    candidate: Option<(String, Time)>,
}

impl RemoteHolderCheck {
    pub(super) const fn new(now: Time) -> Self {
        Self { client: None, started_at: now, last_poll: None, candidate: None }
    }

    /// Makes the next poll due at once.
    pub(super) const fn expedite(&mut self) {
        self.last_poll = None;
    }

    /// Queries the daemon if a poll is due.
    pub(super) fn poll(
        &mut self,
        client: impl FnOnce() -> Option<ApiClient>,
        item: &str,
        now: Time,
    ) -> RemoteHolderStatus {
        if self.last_poll.is_some_and(|last| now.since(last) < POLL_INTERVAL) {
            return RemoteHolderStatus::Undecided;
        }
        self.last_poll = Some(now);

        if self.client.is_none() {
            self.client = client();
        }
        let Some(client) = &self.client else { return RemoteHolderStatus::Undecided };
        let Ok(why) = explain_item(client, item) else { return RemoteHolderStatus::Undecided };
        if why.trial {
            return RemoteHolderStatus::Unheld("another tool has the item during a trial");
        }

        let snapshot = fetch_snapshot(client, why);
        self.evaluate(snapshot, now)
    }

    /// Follows the candidate until it is confirmed, or drops it if it has died.
    fn evaluate(&mut self, snapshot: Option<HolderSnapshot>, now: Time) -> RemoteHolderStatus {
        let Some(HolderSnapshot { holder, members }) = snapshot else { return RemoteHolderStatus::Undecided };

        if let Some((candidate, since)) = &mut self.candidate {
            // If the item has left a live server, the move was planned and the command has run
            // there.
            let has_moved = holder.as_ref() != Some(candidate);
            let is_confirmed = has_moved || now.since(*since) >= HOLDER_CONFIRMATION_PERIOD;
            match members.iter().find(|(id, _)| id == candidate).map(|(_, state)| *state) {
                Some(MemberState::Up | MemberState::Left) if is_confirmed => {
                    return RemoteHolderStatus::HeldElsewhere;
                }
                Some(MemberState::Up) => {}
                // The holder may be dead, so the confirmation period starts again.
                Some(MemberState::Suspect) => *since = now,
                _ => self.candidate = None,
            }
        }

        if self.candidate.is_none() {
            self.candidate = holder.map(|holder| (holder, now));
        }
        let timed_out = self.candidate.is_none() && now.since(self.started_at) >= NO_HOLDER_TIMEOUT;
        if timed_out { RemoteHolderStatus::Unheld(NO_HOLDER) } else { RemoteHolderStatus::Undecided }
    }
}

fn fetch_snapshot(client: &ApiClient, why: ItemExplanation) -> Option<HolderSnapshot> {
    let status: Status = client.get("/v1/status").ok()?;
    let active = why.holders.into_iter().find(|holder| holder.state == ItemState::Active);
    Some(HolderSnapshot {
        holder: active.map(|holder| holder.server).filter(|server| *server != why.node),
        members: status.members.into_iter().map(|member| (member.id, member.state)).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_holder_counts_only_while_it_is_up() {
        use MemberState::{Down, Suspect, Up};
        use RemoteHolderStatus::{HeldElsewhere, Undecided, Unheld};
        // The holder, the state of `a`, and the second at which they are seen.
        let snapshot = |holder: &str, a| {
            let members = vec![("a".to_owned(), a), ("b".to_owned(), Up)];
            Some(HolderSnapshot {
                holder: Some(holder.to_owned()).filter(|holder| !holder.is_empty()),
                members,
            })
        };
        let table = [
            (vec![("a", Up, 0), ("a", Up, 1), ("a", Up, 2)], HeldElsewhere),
            (vec![("a", Up, 0), ("", Up, 1)], HeldElsewhere),
            (vec![("a", Up, 0), ("b", Up, 1)], HeldElsewhere),
            (vec![("a", Up, 0), ("a", Suspect, 1), ("a", Up, 2)], Undecided),
            (vec![("a", Up, 0), ("a", Suspect, 1), ("", Down, 2), ("", Down, 6)], Undecided),
            (vec![("a", Up, 0), ("", Down, 1), ("b", Down, 2), ("b", Down, 3)], Undecided),
            (vec![("a", Up, 0), ("", Down, 1), ("b", Down, 2), ("b", Down, 4)], HeldElsewhere),
            (vec![("", Down, 0), ("", Down, 59)], Undecided),
            (vec![("", Down, 0), ("", Down, 60)], Unheld(NO_HOLDER)),
        ];
        for (seen, expected) in table {
            let mut elsewhere = RemoteHolderCheck::new(Time::ZERO);
            let mut last = Undecided;
            for (holder, state, second) in &seen {
                assert_eq!(last, Undecided, "{seen:?}");
                last = elsewhere.evaluate(snapshot(holder, *state), Time::from_millis(second * 1_000));
            }
            assert_eq!(last, expected, "{seen:?}");
        }
    }
}
