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

use std::fmt;

use super::EntryChanges;

impl fmt::Display for EntryChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { added, removed, changed } = self;
        let mut separator = "";
        for (verb, names) in [("add", added), ("remove", removed), ("change", changed)] {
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
