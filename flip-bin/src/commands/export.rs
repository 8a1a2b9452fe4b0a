//! `flip export`: prints the running config as a file, and previews the effect of a changed file.

use std::io::{self, Write};

use flip_core::catalog::{FileLayer, LOCAL_KEYS, Listing};
use flip_core::config::{self, ConfigSource};

use crate::cli::{ExportArgs, StateArgs};
use crate::client::ApiClient;
use crate::commands::output::print_line;
use crate::shared::outcome::Outcome;

const CATALOG_PATH: &str = "/v1/catalog";

pub fn run(args: &ExportArgs) -> Outcome {
    let list: Listing = ApiClient::from_args(&args.daemon)?.get(CATALOG_PATH)?;
    let text = std::fs::read_to_string(&args.config);
    let mut local_keys = text.as_deref().ok().and_then(config::to_json).unwrap_or_default();
    let local_keys = local_keys.as_object_mut().map(std::mem::take).unwrap_or_default();
    let local_keys = local_keys.into_iter().filter(|(name, _)| LOCAL_KEYS.contains(&name.as_str())).collect();
    if let Err(error) = text {
        let file = args.config.display();
        let help = "add the per-server settings, such as `key_file`, to the exported config";
        writeln!(io::stderr(), "warning: {file}: {error}: {help}")?;
    }
    let text = format!("{:#}", list.to_file(local_keys));
    let secrets = config::secret_paths(&ConfigSource { file: "", text: &text });
    if let Some(first) = secrets.first() {
        let help = "write it to a file that other users cannot read (umask 077)";
        let key = first.join(".");
        writeln!(io::stderr(), "warning: this config contains secrets, such as `{key}`: {help}")?;
    }
    print_line(&text)
}

/// Returns what `flip reload` would do with a file, if the daemon of this server runs and this user
/// may query it.
pub fn reload_effect(file: &FileLayer, state: &StateArgs, server: &str) -> Option<String> {
    let list: Listing = ApiClient::from_state_dir(state, Some(server)).ok()?.get(CATALOG_PATH).ok()?;
    Some(list.compare(file).to_string())
}
