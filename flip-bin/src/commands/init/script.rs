//! The script of `flip init --script`: the user's own, or one to begin with.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use flip_runtime::text_file;
use flip_systems::lua::limits::MAX_SCRIPT_BYTES;

use crate::cli::ScriptArg;

/// The folder of scripts, relative to the config.
pub(super) const SCRIPTS_DIR: &str = "scripts";

const STARTER: &str = "\
-- flip calls `alive` on the server that gets an item, and `down` on the server that loses it.
return {
  alive = function() print(`{flip.node} starts {flip.item}`) end,
  down = function() print(`{flip.node} stops {flip.item}`) end,
}
";

/// A script, and its place beside the config.
pub(super) struct NewScript {
    pub(super) name: String,
    pub(super) path: PathBuf,
    pub(super) text: String,
    /// True if it is in that place already.
    pub(super) is_installed: bool,
}

impl NewScript {
    pub(super) fn find(script: &ScriptArg, config: &Path) -> Result<Self> {
        let path = config.with_file_name(SCRIPTS_DIR).join(format!("{}.lua", script.name));
        let (given, installed) = (read_if_present(&script.path)?, read_if_present(&path)?);
        if given.is_some() && installed.is_some() && given != installed {
            bail!(
                "{} is another script, so nothing was written. Rename yours, or remove that one",
                path.display()
            );
        }

        let is_installed = installed.is_some();
        let text = installed.or(given).unwrap_or_else(|| STARTER.to_owned());
        Ok(Self { name: script.name.clone(), path, text, is_installed })
    }

    /// Returns whether `flip init` can write the same script on another server.
    pub(super) fn is_starter(&self) -> bool {
        self.text == STARTER
    }
}

fn read_if_present(path: &Path) -> Result<Option<String>> {
    match text_file::open(path, MAX_SCRIPT_BYTES) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}
