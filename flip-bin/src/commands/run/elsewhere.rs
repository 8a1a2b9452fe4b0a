//! `--no-wait`: is the command another server's business?
//!
//! A server that died a moment ago still seems to have the item, and then nobody has it until its
//! lease is over. If all others ended in these seconds, no server would do the job. So another
//! server has to hold the item for a while, and to live.

use std::time::Duration;

use flip_core::Time;
use flip_core::event::ItemState;
use flip_core::status::{MemberState, Status};
use flip_core::why::Why;

use crate::client::{Client, encoded};

/// For how long another server has to be heard with the item.
const PROOF: Duration = Duration::from_secs(2);
/// For how long nobody may have the item.
const PATIENCE: Duration = Duration::from_secs(60);
/// The pause between two looks.
pub(super) const PAUSE: Duration = Duration::from_millis(250);

/// The answer so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Business {
    /// It may still become this server's.
    Open,
    /// Another server does it, or did.
    Theirs,
    /// No server does it.
    Nobodys,
}

/// The knowledge of the daemon.
#[derive(Debug)]
struct Sight {
    /// The other server that holds the item.
    holder: Option<String>,
    members: Vec<(String, MemberState)>,
}

pub(super) struct Elsewhere {
    client: Option<Client>,
    began: Time,
    looked: Option<Time>,
    /// The server that had the item, and since when it has been heard with it.
    holder: Option<(String, Time)>,
}

impl Elsewhere {
    pub(super) const fn new(now: Time) -> Self {
        Self { client: None, began: now, looked: None, holder: None }
    }

    /// Looks again, if it is time.
    pub(super) fn look(
        &mut self,
        client: impl FnOnce() -> Option<Client>,
        item: &str,
        now: Time,
    ) -> Business {
        if self.looked.is_some_and(|looked| now.since(looked) < PAUSE) {
            return Business::Open;
        }
        self.looked = Some(now);
        self.client = self.client.take().or_else(client);
        self.judge(self.client.as_ref().and_then(|client| see(client, item)), now)
    }

    fn judge(&mut self, sight: Option<Sight>, now: Time) -> Business {
        let Some(Sight { holder, members }) = sight else { return Business::Open };
        if let Some((known, since)) = &mut self.holder {
            match members.iter().find(|(id, _)| id == known).map(|(_, state)| *state) {
                // It moves in order, so its server had the time to begin.
                Some(MemberState::Up) if holder.as_ref() != Some(known) => return Business::Theirs,
                Some(MemberState::Up) if now.since(*since) >= PROOF => return Business::Theirs,
                Some(MemberState::Up) => {}
                Some(MemberState::Suspect) => *since = now,
                _ => self.holder = None,
            }
        }
        if self.holder.is_none() {
            self.holder = holder.map(|holder| (holder, now));
        }
        let is_over = self.holder.is_none() && now.since(self.began) >= PATIENCE;
        if is_over { Business::Nobodys } else { Business::Open }
    }
}

fn see(client: &Client, item: &str) -> Option<Sight> {
    let why: Why = client.get(&format!("/v1/why/{}", encoded(item))).ok()?;
    let status: Status = client.get("/v1/status").ok()?;
    let holds = why.holders.into_iter().find(|holder| holder.state == ItemState::Active);
    Some(Sight {
        holder: holds.map(|holder| holder.server).filter(|server| *server != why.node),
        members: status.members.into_iter().map(|member| (member.id, member.state)).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_theirs_only_if_they_live() {
        use Business::{Nobodys, Open, Theirs};
        use MemberState::{Down, Suspect, Up};
        // The holder, the state of `a`, and the second at which they are seen.
        let sight = |holder: &str, a| {
            let members = vec![("a".to_owned(), a), ("b".to_owned(), Up)];
            Some(Sight { holder: Some(holder.to_owned()).filter(|holder| !holder.is_empty()), members })
        };
        let table = [
            (vec![("a", Up, 0), ("a", Up, 1), ("a", Up, 2)], Theirs),
            (vec![("a", Up, 0), ("", Up, 1)], Theirs),
            (vec![("a", Up, 0), ("b", Up, 1)], Theirs),
            (vec![("a", Up, 0), ("a", Suspect, 1), ("a", Up, 2)], Open),
            (vec![("a", Up, 0), ("a", Suspect, 1), ("", Down, 2), ("", Down, 6)], Open),
            (vec![("a", Up, 0), ("", Down, 1), ("b", Down, 2), ("b", Down, 3)], Open),
            (vec![("a", Up, 0), ("", Down, 1), ("b", Down, 2), ("b", Down, 4)], Theirs),
            (vec![("", Down, 0), ("", Down, 59)], Open),
            (vec![("", Down, 0), ("", Down, 60)], Nobodys),
        ];
        for (seen, expected) in table {
            let mut elsewhere = Elsewhere::new(Time::ZERO);
            let mut last = Open;
            for (holder, state, second) in &seen {
                assert_eq!(last, Open, "{seen:?}");
                last = elsewhere.judge(sight(holder, *state), Time::from_millis(second * 1_000));
            }
            assert_eq!(last, expected, "{seen:?}");
        }
    }
}
