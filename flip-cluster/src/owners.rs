//! The stream of a system's owners. flip's own thread publishes snapshots of them, and wakes the
//! stream after each. The stream compares the newest snapshot with the last one that it has read.

use std::collections::VecDeque;
use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use tokio::sync::mpsc;

use crate::agent::{OwnerSnapshot, SystemView};
use crate::member::Member;

/// The stream of [`System::owners`](crate::System::owners): items with their new owner, or with
/// `None` if they have lost theirs.
///
/// It yields the difference between what its reader has seen and what is. So it begins with every
/// item that has an owner, and it cannot lag: a slow reader only misses the owners in between.
#[must_use = "streams do nothing unless they are polled"]
pub struct Owners<T> {
    view: Arc<SystemView>,
    wakeups: mpsc::Receiver<()>,
    /// The snapshot that the reader knows once it has read all of `queued`.
    known: Arc<OwnerSnapshot>,
    queued: VecDeque<(Box<str>, Option<Member>)>,
    item: PhantomData<fn() -> T>,
}

impl<T: FromStr> Owners<T> {
    pub(crate) fn new(view: Arc<SystemView>, wakeups: mpsc::Receiver<()>) -> Self {
        Self { view, wakeups, known: Arc::default(), queued: VecDeque::new(), item: PhantomData }
    }

    /// Waits for the next change; `None` once this process is no longer a member. Cancel safe.
    pub async fn next(&mut self) -> Option<(T, Option<Member>)> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl<T: FromStr> Stream for Owners<T> {
    type Item = (T, Option<Member>);

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            while let Some((name, owner)) = self.queued.pop_front() {
                // An operator may have added an item that is not of this type.
                if let Ok(item) = name.parse() {
                    return Poll::Ready(Some((item, owner)));
                }
            }

            let current = self.view.owners.load_full();
            self.queued = current.changes_since(&self.known);
            self.known = current;

            if self.queued.is_empty() && ready!(self.wakeups.poll_recv(cx)).is_none() {
                return Poll::Ready(None);
            }
        }
    }
}

impl<T> fmt::Debug for Owners<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Owners").finish_non_exhaustive()
    }
}
