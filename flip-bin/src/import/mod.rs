//! `flip import`: turns the configuration of an older failover tool into a config of flip.
//!
//! 1. `source` reads the files, and detects their tool.
//! 2. That tool's reader (`keepalived`, `vippy`, `yaim`, `wackamole` or `link`) builds an
//!    `ImportedCluster`.
//! 3. `write` renders the cluster as JSON with comments.
//!
//! A setting that cannot be converted is reported in up to two places. `comments` go into the
//! generated config, beside the part that they concern. `ImportMessages`, mostly called `report`,
//! go to standard error: lost addresses as errors, and all else as notes.
//!
//! [`convert`] reads no file but those that its sources include, and prints nothing.

mod address;
mod command;
mod direct;
mod groups;
mod js_literal;
mod keepalived;
mod link;
mod model;
mod source;
mod vippy;
mod wackamole;
mod write;
mod yaim;

use std::collections::HashSet;

use anyhow::Result;

pub use command::run;
pub use direct::{YaimServer, read_config_text, sole_local_address, source_address};
use model::{ConfigSetting, ImportedProgram};
pub use source::SourceFile;

use crate::cli::ImportSource;

// Reasons for ignoring a setting that several readers share.
const UNKNOWN_SETTING: &str = "not recognized by `flip import`; check whether you need this setting";
const USE_PROFILE: &str = "use `profile` to set the failover time";

/// A config of flip, and the messages for the operator.
#[derive(Debug)]
pub struct ImportedConfig {
    /// The config: JSON with comments.
    pub text: String,
    /// Addresses that the config lacks, each with its file and line.
    pub lost: Vec<String>,
    /// Things to fill in or to decide.
    pub notes: Vec<String>,
    /// The programs that the config runs.
    pub programs: Vec<ImportedProgram>,
}

/// Converts files that belong together: those of one tool, of one server or of several. With
/// `trial`, the config lets flip only observe, while the tool goes on managing the addresses.
///
/// # Errors
///
/// The files are of different tools, of none that is known, or cannot be understood at all.
pub fn convert(files: &[SourceFile], tool: Option<ImportSource>, trial: bool) -> Result<ImportedConfig> {
    if let Some(empty) = files.iter().find(|file| file.text.trim().is_empty()) {
        anyhow::bail!("{} is empty", empty.path.display());
    }

    let tool = match tool {
        Some(tool) => tool,
        None => source::detect_common_tool(files)?,
    };
    let mut report = ImportMessages::default();
    let mut cluster = match tool {
        ImportSource::Keepalived => keepalived::read(files, &mut report)?,
        ImportSource::Vippy => vippy::read(files, &mut report)?,
        ImportSource::Yaim => yaim::read(files, &mut report)?,
        ImportSource::Wackamole => wackamole::read(files, &mut report)?,
        ImportSource::Link => link::read(files, &mut report)?,
    };

    if trial {
        let comment = format!("{tool} continues to manage the addresses until you run `flip trial end`.");
        let setting = ConfigSetting::new("trial", true).with_comment(comment);
        for system in &mut cluster.systems {
            system.settings.push(setting.clone());
        }
    }

    let programs = cluster.programs();
    let text = write::render_config(cluster, tool, files, &mut report);
    Ok(ImportedConfig { text, lost: report.lost, notes: report.notes, programs })
}

/// The messages of [`convert`], each once.
#[derive(Debug, Default)]
struct ImportMessages {
    lost: Vec<String>,
    notes: Vec<String>,
    seen: HashSet<String>,
}

impl ImportMessages {
    fn lost_address(&mut self, what: String) {
        if self.seen.insert(what.clone()) {
            self.lost.push(what);
        }
    }

    fn note(&mut self, what: String) {
        if self.seen.insert(what.clone()) {
            self.notes.push(what);
        }
    }

    /// Reports a word that should be an address, in a message and in a comment for the config.
    fn invalid_address(&mut self, word: &str, location: &str, example: &str, comments: &mut Vec<String>) {
        self.lost_address(format!("{location}: `{word}` is not an address; expected a value like {example}"));
        comments.push_unique(format!("{word} ({location}) is not an address: correct or remove it."));
    }
}

/// Lets a list serve as a set that keeps the order of insertion.
trait PushUnique<T> {
    /// Appends `value`, unless the list contains it.
    fn push_unique(&mut self, value: T);

    fn extend_unique(&mut self, values: impl IntoIterator<Item = T>) {
        for value in values {
            self.push_unique(value);
        }
    }
}

impl<T: PartialEq> PushUnique<T> for Vec<T> {
    fn push_unique(&mut self, value: T) {
        if !self.contains(&value) {
            self.push(value);
        }
    }
}
