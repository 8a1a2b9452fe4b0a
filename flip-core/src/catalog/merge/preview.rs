//! The dry run of a reload, for a config file with `"reload": "merge"`. Such a file changes only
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
        let mut catalog = stored.clone();
        // The merge compares `file` with the previous file, which the catalog has stored. The copy
        // gets that previous file as this server reads it with its `local` settings.
        catalog.set_file_tentatively(stored.file().localized(local));
        let plan = MergePlan::new(&catalog, file, &local.id, scope)?;

        let stamp = catalog.next_stamp(ShortId::of(&local.id).0);
        let changes = plan.apply(&mut catalog, &mut CatalogTransaction::default(), stamp)?;
        let config =
            compose::config(&catalog, local).map_err(|invalid| FileRefusal::Conflict(invalid.to_string()))?;

        Ok(Self { changes, differences: catalog.differences_from(file, &local.id), config })
    }
}

/// The effect of a reload, as the end of a sentence that begins with `flip reload`. More lines may
/// follow.
impl fmt::Display for MergePreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// A cluster that commands have built up may differ in thousands of items.
        const MAX_LISTED_DIFFERENCES: usize = 20;

        if self.changes != EntryChanges::default() {
            write!(f, "would, on all servers, {}", self.changes)?;
        } else if self.differences.is_empty() {
            f.write_str("would change nothing: the file matches the running config")?;
        } else {
            f.write_str("would change nothing")?;
        }
        if self.differences.is_empty() {
            return Ok(());
        }

        f.write_str("\nthe running config would still differ from the file:")?;
        for line in self.differences.iter().take(MAX_LISTED_DIFFERENCES) {
            write!(f, "\n  {line}")?;
        }
        let more = self.differences.len().saturating_sub(MAX_LISTED_DIFFERENCES);
        if more > 0 {
            write!(f, "\n  and {more} more")?;
        }
        f.write_str(
            "\n`flip export` prints the running config; `flip reload --replace` makes it equal to the file",
        )
    }
}
