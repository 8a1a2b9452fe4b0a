//! The program that is measured: flip, or Debian's keepalived, on three hosts with two addresses.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use crate::cluster::{Cluster, ClusterSpec};
use crate::keepalived::{Keepalived, Spec};
use crate::lab::{Lab, vip};
use crate::probe::wait_held;

/// The number of hosts of every lab.
pub const HOSTS: usize = 3;
/// The number of virtual addresses of every lab.
pub const VIPS: usize = 2;
/// The limit of every wait.
const LIMIT: Duration = Duration::from_secs(90);

/// The program and its timings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// flip with this profile.
    Flip(String),
    /// Debian's keepalived.
    Keepalived {
        /// The interval of its advertisements.
        advert: Duration,
        /// A further line of its `global_defs`.
        setting: &'static str,
    },
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flip(profile) => write!(f, "flip {profile}"),
            Self::Keepalived { advert, setting } => {
                write!(f, "keepalived {} ms {setting}", advert.as_millis())
            }
        }
    }
}

/// A running cluster. `vip(0)` is at home on host 0, `vip(1)` on host 1.
pub enum Subject {
    /// Daemons of flip.
    Flip(Box<Cluster>),
    /// Daemons of keepalived, and their lab.
    Keepalived(Keepalived, Lab),
}

impl Subject {
    /// Starts the cluster and waits until every address is at home.
    ///
    /// # Errors
    /// When it cannot be started, or does not settle.
    pub fn start(kind: &Kind, flip: &Path) -> anyhow::Result<Self> {
        let subject = match kind {
            Kind::Flip(profile) => {
                let mut spec = ClusterSpec::new(HOSTS, VIPS, profile);
                // Each run ends a server, and a server that fails repeatedly has to wait longer
                // every time.
                spec.extra.insert("mature".into(), 0.into());
                Self::Flip(Box::new(Cluster::start(spec, flip)?))
            }
            &Kind::Keepalived { advert, setting } => {
                let lab = Lab::new(HOSTS)?;
                // With priorities that are closer together, both standbys may take over at once.
                let spec =
                    Spec { advert, setting, vips: VIPS, priority: 150, priority_step: 50, ..Spec::default() };
                Self::Keepalived(Keepalived::start(&lab, &spec)?, lab)
            }
        };
        subject.wait_home()?;
        Ok(subject)
    }

    /// Returns the lab of the cluster.
    #[must_use]
    pub fn lab(&self) -> &Lab {
        match self {
            Self::Flip(cluster) => cluster.lab(),
            Self::Keepalived(_, lab) => lab,
        }
    }

    /// Waits until every address is at home and nowhere else.
    ///
    /// # Errors
    /// After a minute and a half.
    pub fn wait_home(&self) -> anyhow::Result<()> {
        if let Self::Flip(cluster) = self {
            cluster.wait_healthy(LIMIT)?;
        }
        for k in 0..VIPS {
            wait_held(self.lab(), vip(k), LIMIT, |hosts| *hosts == BTreeSet::from([k]))?;
        }
        Ok(())
    }

    /// Waits until another host than host 0 holds `vip(0)`. Returns false if none did within
    /// `limit`.
    #[must_use]
    pub fn taken(&self, limit: Duration) -> bool {
        wait_held(self.lab(), vip(0), limit, |hosts| hosts.iter().any(|host| *host != 0)).is_ok()
    }

    /// Sends SIGTERM to the daemon of host 0, and waits until it has ended.
    ///
    /// # Errors
    /// When it does not end.
    pub fn terminate(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Flip(cluster) => {
                cluster.term(0)?;
                cluster.wait_exit(0, LIMIT)?;
            }
            Self::Keepalived(all, _) => {
                all.term(0)?;
                all.wait_exit(0, LIMIT)?;
            }
        }
        Ok(())
    }

    /// Sends SIGKILL to the daemon of host 0. The host stays up.
    ///
    /// # Errors
    /// When it does not run.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Flip(cluster) => cluster.kill(0),
            Self::Keepalived(all, _) => all.kill(0),
        }
    }

    /// Starts the daemon of host 0 again.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Flip(cluster) => cluster.restart(0),
            Self::Keepalived(all, _) => all.restart(0),
        }
    }

    /// Returns the processor time of all daemons so far.
    ///
    /// # Errors
    /// When one of them has ended.
    pub fn cpu(&self) -> anyhow::Result<Duration> {
        let process = |n| match self {
            Self::Flip(cluster) => cluster.process(n),
            Self::Keepalived(all, _) => all.process(n),
        };
        (0..HOSTS).map(|n| process(n)?.cpu_precise()).sum()
    }
}
