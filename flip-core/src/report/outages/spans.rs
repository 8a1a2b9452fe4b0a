//! The input of an outage report: the *spans* that each server's daemon logs. A span is an interval
//! in which one thing was true. All spans of a server are its *record*.
//!
//! The format is stored on disk and exchanged between releases, so newer kinds of spans reuse the
//! old names. The meaning of a span therefore depends on both `what` and `item`:
//!
//! | `what` | `item` | the server that logged the span ... |
//! | --- | --- | --- |
//! | `Watched` | empty | was recording: its daemon ran |
//! | `Watched` | `host` | was up, but its daemon was not |
//! | `Watched` | `left web2` | observed this about the server web2 ([`PeerObservation`]) |
//! | `Blind` | empty | had no quorum, or its process was stalled |
//! | `Blind` | `ip/10.0.0.9` | did not have this item (a floating IP) in its config |
//! | `Lost` | `web2` | considered the server web2 down |
//! | `Has` | `ip/10.0.0.9` | had the address in its kernel |
//! | `Asks` | `ip/10.0.0.9` | was pinging the address |
//! | `Silent` | `ip/10.0.0.9` | got no response to those pings |
//! | `Flip` | `ip/10.0.0.9` | was flip's choice for the item |

use serde::{Deserialize, Serialize};

/// The things that a server can record. "It" is that server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SpanKind {
    /// It was recording. Concerns no item.
    Watched,
    /// It had no quorum, or was stalled. With an item: that item was not in its config.
    Blind,
    /// It considered another server down. That server's id is in the item field.
    Lost,
    /// Its kernel had the address.
    Has,
    /// It was probing the address.
    Asks,
    /// Its probes got no response.
    Silent,
    /// flip had the item there, or would have had it in a trial.
    Flip,
}

/// The item field of [`SpanKind::Watched`] for a time in which the host was up, and its daemon was
/// not.
pub const HOST_ONLY_SUBJECT: &str = "host";

/// The things that a server can record about another one, which is the "it" below. They are stored
/// in the item field of [`SpanKind::Watched`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PeerObservation {
    /// The config allows it to have addresses. A server also records this of itself.
    Member,
    /// It shut down gracefully.
    Left,
    /// It was declared down before it was ever seen.
    NeverSeen,
    /// It was declared down, but its kernel still answered.
    HostAnswers,
    /// It runs on the same host.
    SameHost,
}

impl PeerObservation {
    const ALL: [Self; 5] = [Self::Member, Self::Left, Self::NeverSeen, Self::HostAnswers, Self::SameHost];

    /// Returns the item field of a span that records this about a server.
    #[must_use]
    pub fn subject_for(self, server: &str) -> String {
        format!("{} {server}", self.keyword())
    }

    /// Reverses [`Self::subject_for`]: returns the observation and the id of its server.
    pub(super) fn parse(item: &str) -> Option<(Self, &str)> {
        let (word, server) = item.split_once(' ')?;
        Some((Self::ALL.into_iter().find(|peer| peer.keyword() == word)?, server))
    }

    const fn keyword(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Left => "left",
            Self::NeverSeen => "never_seen",
            Self::HostAnswers => "host_answers",
            Self::SameHost => "same_host",
        }
    }
}

/// An interval during which a server observed something.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedSpan {
    /// The kind of observation.
    pub what: SpanKind,
    /// The item as `system/name`; empty if it concerns none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub item: String,
    /// Its start, in milliseconds since 1970.
    pub from: u64,
    /// Its end.
    pub to: u64,
}

/// The record of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerSpans {
    /// Id of the server.
    pub server: String,
    /// Its spans, by the clock of the server that compares them.
    pub spans: Vec<ObservedSpan>,
}
