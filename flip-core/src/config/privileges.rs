//! Decides which user and which Linux capabilities the daemon keeps after its start: the keys
//! `user` and `privileges`. The daemon starts as root, gets a `PrivilegePlan` from
//! `Config::privilege_plan`, and carries it out. This file makes no system calls.
//!
//! | `user` | `privileges` | runs external programs | the daemon |
//! | --- | --- | --- | --- |
//! | – | `auto` | no | keeps its user and what it needs; child processes gain nothing |
//! | – | `auto` | yes | keeps everything, so that hooks written for root work |
//! | – | `least` | no | as `auto` without programs |
//! | – | `least` | yes | keeps what it needs; programs get CAP_NET_ADMIN and CAP_NET_RAW of that |
//! | given | `auto`, `least` | no or yes | switches to that user, then does as with `least` |
//! | – | `keep` | no or yes | keeps everything |
//!
//! `user` contradicts `keep`: both together are an error.
//!
//! A dropped capability cannot be regained. So when the config changes,
//! `PrivilegePlan::missing_capabilities` and `PrivilegePlan::describe_missing` compare the plan
//! from the start with the plan for the new config.

mod needs;

use std::fmt;
use std::time::Duration;

use super::forms::{Custom, OneOf, Optional};
use super::problem::Problems;
use super::raw::{JsonNode, abbreviate};
use super::rows::{GivenKeys, settings};
use super::{Config, bounds};

/// With a `ping_timeout` this short, the daemon needs real-time priority. If its loop is late by a
/// third of the timeout, it casts no ballots.
const MAX_REALTIME_PING_TIMEOUT: Duration = Duration::from_millis(250);

settings! {
    /// The config's settings for the daemon's privileges. A program that embeds a node manages its
    /// own.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct PrivilegeSettings {
        /// The user that the daemon becomes when it was started as root. It keeps the
        /// [privileges](security.md#privileges) that it needs.
        user: Option<String> = "user", Optional(Custom("a user name or UID", read_user)),
            r#""flip""#, default_text "the user that starts the daemon";
        /// The privileges kept by a daemon started as root. `least`: only the
        /// [privileges](security.md#privileges) that it needs. `keep`: all of them. `auto`: all if it
        /// runs scripts or programs and has no `user`, else `least`.
        keep: PrivilegeMode = "privileges", OneOf(&PrivilegeMode::NAMES), r#""least""#;
    }
}

/// The choice of privileges that a daemon keeps after its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PrivilegeMode {
    /// The privileges that it needs; or all, if it runs external programs.
    #[default]
    Auto,
    /// The privileges that it needs.
    Least,
    /// All.
    All,
}

impl PrivilegeMode {
    /// The values in the config.
    pub const NAMES: [(&'static str, Self); 3] =
        [("auto", Self::Auto), ("least", Self::Least), ("keep", Self::All)];
}

/// A privilege of a process (capabilities(7)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Capability {
    /// Manage addresses, interfaces, routes, and connections of other processes.
    NetAdmin,
    /// Send and receive raw frames and packets.
    NetRaw,
    /// Listen on ports below 1024.
    NetBindService,
    /// Run with real-time priority.
    SysNice,
    /// Read the files of all users.
    DacReadSearch,
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NetAdmin => "CAP_NET_ADMIN",
            Self::NetRaw => "CAP_NET_RAW",
            Self::NetBindService => "CAP_NET_BIND_SERVICE",
            Self::SysNice => "CAP_SYS_NICE",
            Self::DacReadSearch => "CAP_DAC_READ_SEARCH",
        })
    }
}

/// The changes that a daemon makes to its privileges after it has read its config.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrivilegePlan {
    /// The user to switch to; none to stay.
    pub user: Option<String>,
    /// The capabilities to keep, ascending; none to keep everything.
    pub keep: Option<Vec<Capability>>,
    /// The kept capabilities that the config requires. Whether the others are needed depends on the
    /// host: on the owner of a file, for example. That shows only at run time.
    pub vital: Vec<Capability>,
    /// The kept capabilities that the daemon passes on to the programs that it runs.
    pub pass_on: Vec<Capability>,
    /// True if no child process may gain privileges (PR_SET_NO_NEW_PRIVS). Only if the daemon runs
    /// no programs, because `sudo` and other set-user-id programs in hooks would fail.
    pub no_new_privileges: bool,
    /// The reason why the daemon runs external programs, for the operator; none if it runs none.
    pub programs: Option<String>,
}

impl Config {
    /// Returns the changes that the daemon of this server makes to its privileges.
    #[must_use]
    pub fn privilege_plan(&self) -> PrivilegePlan {
        self.privilege_plan_of(self.me)
    }

    /// Returns the changes that the daemon of a server makes to its privileges, as far as the
    /// cluster-wide settings determine them. A server that the config does not name takes part in
    /// nothing.
    #[must_use]
    pub fn privilege_plan_of(&self, server: usize) -> PrivilegePlan {
        let programs = self.reason_for_programs(server);
        // Naming root changes nothing, because the daemon is started as root.
        let user = self.privileges.user.clone().filter(|user| !["root", "0"].contains(&user.as_str()));

        let keeps_all = match self.privileges.keep {
            PrivilegeMode::Auto => user.is_none() && programs.is_some(),
            PrivilegeMode::Least => false,
            PrivilegeMode::All => true,
        };
        if keeps_all {
            return PrivilegePlan {
                user,
                keep: None,
                vital: Vec::new(),
                pass_on: Vec::new(),
                no_new_privileges: false,
                programs,
            };
        }

        let vital = self.required_capabilities(server);
        let keep = self.capabilities_to_keep(server, user.as_deref(), &vital);
        let pass_on = if programs.is_some() {
            [Capability::NetAdmin, Capability::NetRaw].into_iter().filter(|net| keep.contains(net)).collect()
        } else {
            Vec::new()
        };
        PrivilegePlan {
            user,
            keep: Some(keep),
            vital,
            pass_on,
            no_new_privileges: programs.is_none(),
            programs,
        }
    }

    /// Returns whether `ping_timeout` is so short that the daemon needs real-time priority.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.timing.ping_timeout <= MAX_REALTIME_PING_TIMEOUT
    }
}

impl PrivilegePlan {
    /// Returns the capabilities without which the config of `new_plan` cannot work here, because
    /// the daemon gave them up when it started with this plan.
    #[must_use]
    pub fn missing_capabilities(&self, new_plan: &Self) -> Vec<Capability> {
        let Some(kept) = &self.keep else { return Vec::new() };
        new_plan.vital.iter().filter(|capability| !kept.contains(capability)).copied().collect()
    }

    /// Returns a message about the privileges that `new_plan` requires and that the daemon dropped
    /// when it started with this plan; none if nothing is missing.
    #[must_use]
    pub fn describe_missing(&self, new_plan: &Self) -> Option<String> {
        let kept = self.keep.as_ref()?;
        // The new plan keeps everything, whereas the running daemon has dropped something.
        let Some(needed) = &new_plan.keep else {
            let why = new_plan.programs.as_deref().unwrap_or("the config sets \"privileges\": \"keep\"");
            let kept = if kept.is_empty() { "nothing".into() } else { format_capabilities(kept) };
            return Some(format!(
                "{why}, but the daemon dropped root privileges at startup and kept {kept}: restart the \
                 daemon if it needs more privileges, or set \"privileges\": \"least\""
            ));
        };

        // Of the capabilities that are not vital, only CAP_SYS_NICE is reported, because a missing
        // real-time priority would go unnoticed. A check that lacks another one fails, and reports
        // that by itself.
        let missing: Vec<_> = needed
            .iter()
            .copied()
            .filter(|capability| new_plan.vital.contains(capability) || *capability == Capability::SysNice)
            .filter(|capability| !kept.contains(capability))
            .collect();
        if missing.is_empty() {
            return None;
        }

        let missing = format_capabilities(&missing);
        Some(format!(
            "the config requires {missing}, which the daemon dropped at startup: restart the daemon"
        ))
    }
}

fn format_capabilities(capabilities: &[Capability]) -> String {
    capabilities.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Rejects `user` together with `"privileges": "keep"`.
pub(super) fn reject_user_with_keep(
    settings: &PrivilegeSettings,
    given: &GivenKeys,
    problems: &mut Problems,
) {
    if let (Some(user), Some(at)) = (&settings.user, given.location_of("privileges"))
        && settings.keep == PrivilegeMode::All
    {
        let message =
            format!("\"privileges\": \"keep\" cannot be combined with `user` (`{}`)", abbreviate(user));
        problems.error(at, message, "remove `user`, or set \"privileges\": \"least\"");
    }
}

fn read_user(node: &JsonNode, problems: &mut Problems) -> Option<String> {
    let expected = "a user name or UID, such as \"flip\"";
    let user = node.text(expected, problems)?;

    // Each host knows its own users, so their existence is not checked here.
    if !is_user_name_or_uid(&user.value) {
        return node.invalid(expected, problems);
    }
    Some(user.value)
}

fn is_user_name_or_uid(text: &str) -> bool {
    if !(1..=bounds::NAME_LENGTH).contains(&text.len()) {
        return false;
    }

    if text.starts_with(|c: char| c.is_ascii_digit()) {
        text.parse::<u32>().is_ok_and(|uid| uid < u32::MAX)
    } else {
        text.chars().all(|c| c.is_ascii_alphanumeric() || "._-$@\\".contains(c))
    }
}
