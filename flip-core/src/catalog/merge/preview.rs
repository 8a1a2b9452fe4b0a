//! The dry run of a reload. A config file changes only
//! what its author has edited in it. So besides these changes, the preview lists where the running
//! config would still differ from the file, because of commands or the files of other servers.

use std::fmt;

use super::{FileRefusal, MergePlan, MergeScope};
use crate::base::id::ShortId;
use crate::catalog::change::CatalogTransaction;
use crate::catalog::compare::EntryChanges;
use crate::catalog::compose;
use crate::catalog::file::FileLayer;
use crate::catalog::local::LocalSettings;
use crate::catalog::store::Catalog;
use crate::config::Config;

/// The effect that a reload of a file would have.
#[derive(Debug)]
pub struct MergePreview {
    /// The changes on all servers.
    pub changes: EntryChanges,
    /// The entries in which the running config would still differ from the file, each with the
    /// cause.
    pub differences: Vec<String>,
    pub(crate) config: Config,
}

impl MergePreview {
    /// Merges a file into a copy of the catalog, by the same steps as a reload and a start.
    ///
    /// # Errors
    /// If these would refuse the file.
    pub fn new(
        file: &FileLayer,
        local: &LocalSettings,
        stored: &Catalog,
        scope: MergeScope,
    ) -> Result<Self, FileRefusal> {
        let (catalog, changes) = merge_into_copy(file, local, stored, scope)?;
        let config =
            compose::config(&catalog, local).map_err(|invalid| FileRefusal::Conflict(invalid.to_string()))?;

        Ok(Self { changes, differences: catalog.differences_from(file, &local.id), config })
    }
}

/// Returns the catalog after a merge, which may be invalid, and the changes in it.
pub(in crate::catalog) fn merge_into_copy(
    file: &FileLayer,
    local: &LocalSettings,
    stored: &Catalog,
    scope: MergeScope,
) -> Result<(Catalog, EntryChanges), FileRefusal> {
    let mut catalog = stored.clone();
    // The merge compares `file` with the previous file, which the catalog has stored. The copy
    // gets that previous file as this server reads it with its `local` settings.
    catalog.set_file_tentatively(stored.file().localized(local));
    let plan = MergePlan::new(&catalog, file, &local.id, scope)?;

    let stamp = catalog.next_stamp(ShortId::of(&local.id).0);
    let changes = plan.apply(&mut catalog, &mut CatalogTransaction::default(), stamp)?;
    Ok((catalog, changes))
}

/// The effect of a reload, as the end of a sentence that begins with `flip reload`. More lines may
/// follow.
impl fmt::Display for MergePreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = describe_effect(&self.changes, !self.differences.is_empty());
        write!(f, "{effect}{}", describe_differences(&self.differences))
    }
}

/// Describes the changes that a reload would make, as the end of a sentence that begins with
/// `flip reload`.
pub(crate) fn describe_effect(changes: &EntryChanges, has_differences: bool) -> String {
    if *changes != EntryChanges::default() {
        format!("would, on all servers, {changes}")
    } else if has_differences {
        "would change nothing".into()
    } else {
        "would change nothing: the file matches the running config".into()
    }
}

/// Returns the lines that follow such a sentence; empty if there are no differences.
pub(crate) fn describe_differences(differences: &[String]) -> String {
    /// A cluster that commands have built up may differ in thousands of items.
    const MAX_LISTED: usize = 20;

    if differences.is_empty() {
        return String::new();
    }

    let mut text = "\nthe running config would still differ from the file:".to_owned();
    for line in differences.iter().take(MAX_LISTED) {
        text += &format!("\n  {line}");
    }
    if differences.len() > MAX_LISTED {
        text += &format!("\n  and {} more", differences.len() - MAX_LISTED);
    }
    text + "\n`flip export` prints the running config; `flip reload --replace` makes it equal to the file"
}
