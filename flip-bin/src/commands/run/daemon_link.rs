//! Keeps `flip run` connected to the local daemon, which reports whether the command may run.
//!
//! `flip run` runs a command (the *job*) only while this server holds an item.
//!
//! The daemon may start later, or restart. So a lost connection is opened again, and each request
//! tells the daemon whether the job runs already, and under which lease.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use flip_core::Time;
use flip_core::internal::lease::LeaseStatus;

use super::connection::{RunConnection, RunEvent};
use super::{CommandSupervisor, notify_service_manager};
use crate::paths;
use crate::shared::api::RunQuery;

/// The pause between two attempts to reach the daemon.
pub(super) const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for an answer if the caller does not want to wait for the item.
pub(super) const DAEMON_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct LeaseUpdate {
    pub status: LeaseStatus,
    pub fencing_token: Option<u64>,
}

impl CommandSupervisor<'_> {
    /// Returns the lease statuses that the daemon has sent since the last call. Reconnects first,
    /// if the connection is lost and the next attempt is due.
    pub(super) fn receive_statuses(&mut self, now: Time) -> Result<Vec<LeaseUpdate>> {
        self.reconnect_if_due(now)?;

        let Some(connection) = &mut self.connection else { return Ok(Vec::new()) };
        let events = match connection.receive() {
            Ok(events) => events,
            Err(error) => {
                self.connection = None;
                // A daemon that exits closes its connections, which is not worth logging.
                if error.kind() != io::ErrorKind::UnexpectedEof {
                    self.handle_no_daemon(now, error.into())?;
                }
                return Ok(Vec::new());
            }
        };

        let mut statuses = Vec::new();
        for event in events {
            match event {
                RunEvent::LeaseStatus(status, fencing_token) => {
                    statuses.push(LeaseUpdate { status, fencing_token })
                }
                RunEvent::Refused { status, why } => {
                    self.connection = None;
                    // A refusal is final only before the command has started. Later it may come
                    // from a restarted daemon that does not have the cluster's items yet.
                    if status < 500 && self.job.is_none() {
                        return Err(anyhow!(why));
                    }
                    self.handle_no_daemon(now, anyhow!(why))?;
                }
            }
        }

        // `--no-wait` also gives up on a daemon that accepts the connection but stays silent. A job
        // or a `remote_holder` check exists only after the daemon has sent a status.
        if statuses.is_empty()
            && self.job.is_none()
            && self.remote_holder.is_none()
            && self.has_waited_too_long(now)
        {
            return Err(anyhow!("the daemon does not answer"));
        }
        Ok(statuses)
    }

    fn reconnect_if_due(&mut self, now: Time) -> Result<()> {
        if self.connection.is_none()
            && self.last_connect_attempt.is_none_or(|last| now.since(last) >= RECONNECT_INTERVAL)
        {
            self.last_connect_attempt = Some(now);
            match self.connect() {
                Ok(connection) => self.connection = Some(connection),
                Err(error) => self.handle_no_daemon(now, error)?,
            }
        }
        Ok(())
    }

    fn connect(&mut self) -> Result<RunConnection> {
        // While a command runs, reuse the socket: searching for the daemon could block.
        let socket = match self.socket.take() {
            Some(socket) if self.job.is_some() => socket,
            _ => self.find_socket()?,
        };
        let socket = &*self.socket.insert(socket);

        let deadline = self.job.as_ref().map(|job| job.deadline);
        let is_running = deadline.is_some();
        let query = RunQuery {
            grace_ms: self.args.grace.as_millis() as u64,
            runs: is_running,
            until_ns: deadline.and_then(|deadline| deadline.until).map(Time::as_nanos),
            token: self.job.as_ref().and_then(|job| job.token),
        };
        let open = RunConnection::open(socket, &self.args.item, &query);
        open.with_context(|| format!("no daemon at {}", socket.display()))
    }

    /// Finds the socket of the daemon.
    fn find_socket(&self) -> Result<PathBuf> {
        let mut state = self.args.state.clone();
        // Under systemd, this variable names the state dir of the unit that runs `flip run`, and
        // not that of the daemon. So use the daemon's default.
        if state.state_dir.is_none() && std::env::var_os("STATE_DIRECTORY").is_some() {
            state.state_dir = Some(PathBuf::from(paths::ROOT_STATE_DIR));
        }
        paths::find_socket(&state, self.args.id.as_deref())
    }

    /// Handles an unreachable daemon, which may start later. A running job continues, because its
    /// deadline limits it. Returns an error only if `--no-wait` has waited long enough.
    fn handle_no_daemon(&mut self, now: Time, error: anyhow::Error) -> Result<()> {
        if self.job.is_some() {
            return Ok(());
        }
        if self.has_waited_too_long(now) {
            return Err(error);
        }

        if !self.args.no_wait && !self.has_logged_wait {
            self.has_logged_wait = true;
            self.log(&format!("waiting for the daemon: {error:#}"));
            notify_service_manager(&format!("waiting for the daemon before running {}", self.args.item));
        }
        Ok(())
    }

    /// Returns whether `--no-wait` has waited long enough for the daemon.
    fn has_waited_too_long(&self, now: Time) -> bool {
        self.args.no_wait && now.since(self.started_at) > DAEMON_RESPONSE_TIMEOUT
    }
}
