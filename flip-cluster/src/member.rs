//! Members, and the stream of their changes.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use arc_swap::ArcSwap;
use flip_core::internal::MEMBER_FACT;
use futures_core::Stream;
use tokio::sync::mpsc;

/// A process in the cluster, as it was at one moment. Cheap to clone.
///
/// Two values are equal if they are the same run of the same process, whatever their tags. They are
/// ordered by id, and the runs of one process by age.
#[derive(Clone)]
pub struct Member(pub(crate) Arc<MemberState>);

pub(crate) struct MemberState {
    pub(crate) id: Arc<str>,
    pub(crate) addr: SocketAddr,
    /// The number of the process's run, which grows with each restart.
    pub(crate) generation: u64,
    /// Its tags, and flip's own entry `MEMBER_FACT`.
    pub(crate) facts: BTreeMap<String, String>,
    /// True if this run has died, and not left in order. All values of one generation share the
    /// flag, so that a slow reader still learns how the run ended.
    pub(crate) has_died: Arc<AtomicBool>,
}

impl Member {
    /// Returns its [id](crate::Builder::id).
    #[must_use]
    pub fn id(&self) -> &str {
        &self.0.id
    }

    /// Returns the address at which flip reaches it. For your own ports, use a [tag](Self::tag).
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.0.addr
    }

    /// Returns the value of one of its tags.
    #[must_use]
    pub fn tag(&self, key: &str) -> Option<&str> {
        self.0.facts.get(key).map(String::as_str)
    }

    /// Returns its tags, ordered by key.
    pub fn tags(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.facts.iter().filter(|(key, _)| *key != MEMBER_FACT).map(|(key, value)| (&**key, &**value))
    }

    fn identity(&self) -> (&str, u64) {
        (&self.0.id, self.0.generation)
    }
}

impl PartialEq for Member {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl Eq for Member {}

impl PartialOrd for Member {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Member {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.identity().cmp(&other.identity())
    }
}

impl Hash for Member {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.id())
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tags = BTreeMap::from_iter(self.tags());
        f.debug_struct("Member")
            .field("id", &self.id())
            .field("addr", &self.addr())
            .field("tags", &tags)
            .finish()
    }
}

/// A change of the members.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// A member is new, or is back after it had left or died.
    Joined(Member),
    /// Its tags have changed.
    Updated(Member),
    /// It has called [`Cluster::leave`](crate::Cluster::leave).
    Left(Member),
    /// A majority of the voters has found it silent, or it has restarted without leaving. A member
    /// that was paused or cut off may get this for itself, and then joins again.
    Died(Member),
    /// This process does not reach a majority of the voters. Its leases run out, and its list of
    /// members may be stale.
    Isolated,
    /// It reaches a majority again.
    Reconnected,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joined(member) => write!(f, "{member} joined"),
            Self::Updated(member) => write!(f, "{member} changed its tags"),
            Self::Left(member) => write!(f, "{member} left"),
            Self::Died(member) => write!(f, "{member} died"),
            Self::Isolated => f.write_str("this member is isolated"),
            Self::Reconnected => f.write_str("this member is connected again"),
        }
    }
}

/// A snapshot of the members that are up.
#[derive(Clone, Debug, Default)]
pub(crate) struct Membership {
    pub(crate) members: BTreeMap<Arc<str>, Member>,
    pub(crate) me: Option<Member>,
    pub(crate) has_quorum: bool,
    /// True if it has no quorum, and is not just starting.
    pub(crate) is_isolated: bool,
}

impl Membership {
    /// Returns the changes that turn `known` into this.
    pub(crate) fn changes_since(&self, known: &Self) -> VecDeque<Change> {
        let mut changes = VecDeque::new();

        // A member that has restarted is not equal to its former run, so it goes and joins.
        for (id, member) in &known.members {
            if self.members.get(id) == Some(member) {
                continue;
            }
            if member.0.has_died.load(Ordering::Relaxed) {
                changes.push_back(Change::Died(member.clone()));
            } else {
                changes.push_back(Change::Left(member.clone()));
            }
        }

        for (id, member) in &self.members {
            match known.members.get(id) {
                Some(old) if old == member => {
                    if !old.tags().eq(member.tags()) {
                        changes.push_back(Change::Updated(member.clone()));
                    }
                }
                _ => changes.push_back(Change::Joined(member.clone())),
            }
        }

        if self.is_isolated != known.is_isolated {
            changes.push_back(if self.is_isolated { Change::Isolated } else { Change::Reconnected });
        }
        changes
    }
}

/// The stream of [`Cluster::changes`](crate::Cluster::changes).
///
/// It yields the difference between what its reader has seen and what is. So it begins with a
/// [`Change::Joined`] for every member, this process included, and it cannot lag: a slow reader
/// only misses a member that came and went in between.
#[derive(Debug)]
#[must_use = "streams do nothing unless they are polled"]
pub struct Changes {
    pub(crate) current: Arc<ArcSwap<Membership>>,
    pub(crate) wakeups: mpsc::Receiver<()>,
    /// The snapshot that the reader knows once it has read all of `queued`.
    pub(crate) known: Arc<Membership>,
    pub(crate) queued: VecDeque<Change>,
}

impl Changes {
    /// Waits for the next change; `None` once this process is no longer a member. Cancel safe.
    pub async fn next(&mut self) -> Option<Change> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for Changes {
    type Item = Change;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Change>> {
        while self.queued.is_empty() {
            let current = self.current.load_full();
            self.queued = current.changes_since(&self.known);
            self.known = current;

            if self.queued.is_empty() && ready!(self.wakeups.poll_recv(cx)).is_none() {
                break;
            }
        }
        Poll::Ready(self.queued.pop_front())
    }
}
