//! `flip export`: prints the running config as a file, and says what a changed file would do.

use std::io::{self, Write};
use std::process::ExitCode;

use flip_core::catalog::{File, LOCAL_KEYS, Listing};
use flip_core::config::{self, Source};

use crate::cli::{ExportArgs, StateArgs};
use crate::client::Client;
use crate::shared::outcome::Outcome;

const CATALOG: &str = "/v1/catalog";

pub fn run(args: &ExportArgs) -> Outcome {
    let list: Listing = Client::of(&args.daemon)?.get(CATALOG)?;
    let text = std::fs::read_to_string(&args.config);
    let mut own = text.as_deref().ok().and_then(config::to_json).unwrap_or_default();
    let own = own.as_object_mut().map(std::mem::take).unwrap_or_default();
    let own = own.into_iter().filter(|(name, _)| LOCAL_KEYS.contains(&name.as_str())).collect();
    if let Err(error) = text {
        writeln!(
            io::stderr(),
            "warning: {}: {error}: add the keys of this server alone, such as `key_file`",
            args.config.display()
        )?;
    }
    // JSON can always be written.
    let text = format!("{:#}", list.to_file(own));
    let secrets = config::secret_paths(&Source { file: "", text: &text });
    if let Some(first) = secrets.first() {
        writeln!(
            io::stderr(),
            "warning: this config has secrets, such as `{}`: write it to a file that other users cannot read \
             (umask 077)",
            first.join(".")
        )?;
    }
    writeln!(io::stdout(), "{text}")?;
    Ok(ExitCode::SUCCESS)
}

/// Returns what `flip reload` would do with a file, if the daemon of this server runs and tells
/// this user.
pub fn effect(file: &File, state: &StateArgs, server: &str) -> Option<String> {
    let list: Listing = Client::on(state, Some(server)).ok()?.get(CATALOG).ok()?;
    Some(list.compare(file).to_string())
}
