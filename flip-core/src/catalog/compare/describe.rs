//! Words the changes that a config file makes, for the output of `flip reload` and its dry run:
//!
//! ```text
//! would, on all servers, add item ip/10.0.0.9; change server a (priority)
//! ```
//!
//! A file whose `version` is higher than the cluster's applies to all servers. With an equal
//! version it applies to this server only, so other servers may run another file of the same
//! version, and get other changes from the next one. A file with a lower version is rejected.
//!
//! In a `FileChange`, `here` has the changes on this server and on those with the same file
//! (`servers`). `elsewhere` has them for each group of servers with another file, or `None` if this
//! server does not have that group's file. `running` is the cluster's version.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;

use super::{EntryChanges, FileChange};

/// The effect of a reload, as the end of a sentence that begins with `flip reload`.
impl fmt::Display for FileChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { version, running, here, .. } = self;
        let others = self.describe_other_servers();
        let remarks = self.remarks();
        let next = running + 1;

        if here.is_empty() && others.is_empty() {
            return write!(f, "would change nothing: the file matches the running config{remarks}");
        }
        match version.cmp(running) {
            Ordering::Greater => write!(f, "would, {}{remarks}", self.describe_all_servers()),
            Ordering::Equal => {
                if here.is_empty() {
                    f.write_str("would change nothing on this server, which already uses this file")?;
                } else {
                    write!(f, "would, on this server only, {here}")?;
                }
                write!(f, ". To update all servers, set \"version\": {next}")?;
                if !others.is_empty() {
                    write!(f, ", which would, {others}")?;
                }
                f.write_str(&remarks)
            }
            Ordering::Less => {
                write!(f, "would reject this outdated file: the cluster runs version {running}. ")?;
                write!(f, "With \"version\": {next} it would, {}{remarks}", self.describe_all_servers())
            }
        }
    }
}

impl FileChange {
    /// Returns the suffix for the message after a reload: the entries that the reload removed, and,
    /// if it applied to this server only, what the file would change on the others.
    #[must_use]
    pub fn after(&self) -> String {
        // Such a file is ignored.
        if self.version < self.running {
            return String::new();
        }

        let applies_to_all = self.version > self.running;
        let mut removed: BTreeSet<_> = self.here.removed.iter().cloned().collect();
        if applies_to_all {
            removed.extend(self.changes_on_other_servers().flat_map(|(_, changes)| changes.removed.clone()));
        }
        let mut text = match removed.into_iter().collect::<Vec<_>>().as_slice() {
            [] => String::new(),
            names => format!("; removed: {}", format_names(names)),
        };

        let others = self.describe_other_servers();
        if !applies_to_all && !others.is_empty() {
            let next = self.running + 1;
            text += &format!("; \"version\": {next} would, {others}{}", self.remarks());
        }
        text
    }

    /// Returns the changes on servers that run another file; empty if there are none.
    fn describe_other_servers(&self) -> String {
        describe_changes_by_server(self.changes_on_other_servers())
    }

    fn changes_on_other_servers(&self) -> impl Iterator<Item = (&Vec<String>, &EntryChanges)> {
        self.elsewhere.iter().filter_map(|(servers, changes)| Some((servers, changes.as_ref()?)))
    }

    /// Returns the changes on all servers.
    fn describe_all_servers(&self) -> String {
        match self.elsewhere.as_slice() {
            [] => format!("on all servers, {}", self.here),
            _ => describe_changes_by_server(
                std::iter::once((&self.servers, &self.here)).chain(self.changes_on_other_servers()),
            ),
        }
    }

    /// Returns remarks about servers with conflicting files, to append to the description.
    fn remarks(&self) -> String {
        let mut text = String::new();
        for (servers, changes) in &self.elsewhere {
            if changes.is_none() {
                let servers = servers.join(" and ");
                text += &format!(". The effect on {servers} is unknown; run this command on {servers}");
            }
        }

        if self.changes_on_other_servers().any(|(_, changes)| changes.interface) {
            text += &format!(" ({PER_HOST_INTERFACE_HINT})");
        }
        text
    }
}

/// The advice for an operator if the files of two servers differ in the interface of a system.
pub(crate) const PER_HOST_INTERFACE_HINT: &str =
    "to use a different interface on each host, set `servers.ID.config.interface`";

/// Describes the changes by server. Servers with the same changes are listed together.
pub(crate) fn describe_changes_by_server<'c>(
    changes: impl Iterator<Item = (&'c Vec<String>, &'c EntryChanges)>,
) -> String {
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for (servers, changes) in changes.filter(|(_, changes)| !changes.is_empty()) {
        let text = changes.to_string();
        let ids = servers.iter().map(String::as_str);
        match groups.iter_mut().find(|(known, _)| *known == text) {
            Some((_, all)) => all.extend(ids),
            None => groups.push((text, ids.collect())),
        }
    }

    let groups = groups.iter().map(|(text, ids)| format!("on {}, {text}", ids.join(" and ")));
    groups.collect::<Vec<_>>().join("; and ")
}

impl fmt::Display for EntryChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { added, removed, changed, taken_back, interface: _ } = self;
        let mut separator = "";
        for (verb, names) in [
            ("add", added),
            ("remove", removed),
            ("change", changed),
            ("revert runtime edits of", taken_back),
        ] {
            if !names.is_empty() {
                write!(f, "{separator}{verb} {}", format_names(names))?;
                separator = "; ";
            }
        }
        Ok(())
    }
}

/// Maximum number of names that a message lists.
const MAX_LISTED_NAMES: usize = 10;

pub(in crate::catalog) fn format_names(names: &[String]) -> String {
    match names.len().saturating_sub(MAX_LISTED_NAMES) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names[..MAX_LISTED_NAMES].join(", ")),
    }
}
