//! Waits until a cluster is as it should be.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use flip_core::event::ItemState;
use flip_core::status::{ItemStatus, Status};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{Cluster, name};

/// The last status of every daemon that was asked.
pub type Statuses = BTreeMap<usize, Status>;

impl Cluster {
    /// Waits until `wanted` accepts the status of a daemon, and returns it. Also waits for a daemon
    /// that does not listen yet.
    ///
    /// # Errors
    /// After `limit`, or when the daemon ends; with the last status and the logs.
    pub fn wait_for(
        &self,
        n: usize,
        limit: Duration,
        wanted: impl Fn(&Status) -> bool,
    ) -> anyhow::Result<Status> {
        let all = |statuses: &Statuses| statuses.get(&n).is_some_and(&wanted);
        let mut statuses = self.wait_all(&[n], limit, all)?;
        statuses.remove(&n).context("a status that was there is gone")
    }

    /// Waits until `wanted` accepts the last statuses of some daemons together.
    ///
    /// # Errors
    /// As [`Cluster::wait_for`].
    pub fn wait_all(
        &self,
        daemons: &[usize],
        limit: Duration,
        wanted: impl Fn(&Statuses) -> bool,
    ) -> anyhow::Result<Statuses> {
        let end = Instant::now() + limit;
        let mut last = Statuses::new();
        self.watch_until(daemons, end, &mut last, &wanted)
            .with_context(|| format!("waiting for {limit:?}"))
            .with_context(|| self.describe(&last))?;
        Ok(last)
    }

    fn watch_until(
        &self,
        daemons: &[usize],
        end: Instant,
        last: &mut Statuses,
        wanted: &impl Fn(&Statuses) -> bool,
    ) -> anyhow::Result<()> {
        let mut watches = Vec::new();
        for &n in daemons {
            let watch = self.watch_before(n, end)?;
            watches.push((n, watch));
        }
        loop {
            // One status of each daemon in turn: a daemon ends a stream that nobody reads.
            let mut any_arrived = false;
            for (n, watch) in &mut watches {
                if let Some(status) = watch.take().with_context(|| format!("{} is gone", name(*n)))? {
                    any_arrived = true;
                    last.insert(*n, status);
                    // Every status counts, even if the next one follows at once.
                    if last.len() == daemons.len() && wanted(last) {
                        return Ok(());
                    }
                }
            }
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                bail!("it did not come to that");
            }
            if any_arrived {
                continue;
            }
            let mut fds: Vec<_> = watches.iter().map(|(_, w)| PollFd::new(w, PollFlags::IN)).collect();
            match poll(&mut fds, Some(&Timespec::try_from(left)?)) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Waits until every running daemon reports a healthy cluster.
    ///
    /// # Errors
    /// As [`Cluster::wait_for`].
    pub fn wait_healthy(&self, limit: Duration) -> anyhow::Result<Statuses> {
        self.wait_all(&self.live(), limit, |all| all.values().all(Status::healthy))
    }

    /// Waits until the running daemons agree that every item is on exactly one of them.
    ///
    /// # Errors
    /// As [`Cluster::wait_for`].
    pub fn wait_settled(&self, limit: Duration) -> anyhow::Result<Statuses> {
        self.wait_settled_among(&self.live(), limit)
    }

    /// Waits until some daemons, such as one side of a partition, agree that every item is on
    /// exactly one of them.
    ///
    /// # Errors
    /// As [`Cluster::wait_for`].
    pub fn wait_settled_among(&self, daemons: &[usize], limit: Duration) -> anyhow::Result<Statuses> {
        self.wait_all(daemons, limit, |all| settled(all, daemons))
    }

    /// Returns the host that holds an address, as the first daemon reports that answers. None if
    /// there is not exactly one.
    #[must_use]
    pub fn holder(&self, vip: IpAddr) -> Option<usize> {
        let status = self.live().into_iter().find_map(|n| self.status(n).ok())?;
        let vip = vip.to_string();
        holder(status.items.iter().find(|item| item.item == vip)?)
    }

    /// Like [`Cluster::holder`], but asks only these daemons: one side of a partition.
    #[must_use]
    pub fn holder_among(&self, daemons: &[usize], vip: IpAddr) -> Option<usize> {
        let status = daemons.iter().find_map(|n| self.status(*n).ok())?;
        let vip = vip.to_string();
        holder(status.items.iter().find(|item| item.item == vip)?)
    }

    /// Returns the hosts whose kernels have an address.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn real_holders(&self, vip: IpAddr) -> anyhow::Result<BTreeSet<usize>> {
        let mut holders = BTreeSet::new();
        for n in 0..self.lab().hosts() {
            if self.lab().addresses(crate::lab::Who::Host(n))?.contains(&vip) {
                holders.insert(n);
            }
        }
        Ok(holders)
    }
}

/// Returns the only holder of an item, unless a server is taking or releasing it.
fn holder(item: &ItemStatus) -> Option<usize> {
    // A server that gave the item up reports it, but does not hold it.
    let holders: Vec<_> = item.holders.iter().filter(|holder| holder.state != ItemState::Failing).collect();
    match &holders[..] {
        [one] if one.state == ItemState::Active => one.server.strip_prefix('h')?.parse().ok(),
        _ => None,
    }
}

fn settled(all: &Statuses, daemons: &[usize]) -> bool {
    let placed = |status: &Status| -> Option<Vec<usize>> {
        let at = |item| holder(item).filter(|n| daemons.contains(n));
        status.items.iter().map(at).collect()
    };
    let mut placements = all.values().map(placed);
    let Some(Some(first)) = placements.next() else { return false };
    all.values().all(|status| status.has_quorum)
        && placements.all(|placement| placement.as_ref() == Some(&first))
}
