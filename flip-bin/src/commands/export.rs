//! `flip export`: prints the running config as a file.
//!
//! The daemon supplies the catalog. Per-server settings such as `key_file` are not in the catalog,
//! and are copied from the local config file.

use std::io::{self, Write};

use flip_core::catalog::Listing;
use flip_core::config::{self, ConfigSource, bounds};
use flip_core::internal::KeyPath;
use flip_systems::flip::files;

use crate::cli::ExportArgs;
use crate::client::ApiClient;
use crate::commands::output::print_line;
use crate::shared::outcome::Outcome;

pub const CATALOG_PATH: &str = "/v1/catalog";

pub fn run(args: &ExportArgs) -> Outcome {
    let list: Listing = ApiClient::from_args(&args.daemon)?.get(CATALOG_PATH)?;
    let text = files::read_text(&args.config);
    let local_keys = text.as_deref().map(files::local_keys).unwrap_or_default();

    if let Err(error) = text {
        let help = "add the per-server settings, such as `key_file`, to the exported config";
        writeln!(io::stderr(), "warning: {error}: {help}")?;
    }

    let mut file = list.to_file(local_keys);
    // A file needs no `version`.
    if let Some(root) = file.as_object_mut() {
        root.shift_remove("version");
    }

    let text = files::file_text(&file);
    if text.len() + "\n".len() > bounds::FILE_BYTES {
        let limit = bounds::FILE_BYTES;
        let help = "remove items from the file, and add them with `flip item add`";
        writeln!(io::stderr(), "warning: flip cannot load a config of more than {limit} bytes: {help}")?;
    }

    let secrets = config::secret_paths(&ConfigSource { file: "", text: &text });
    if let Some(first) = secrets.first() {
        let help = "write it to a file that other users cannot read (umask 077)";
        let key = KeyPath::of_keys(first);
        writeln!(io::stderr(), "warning: this config contains secrets, such as `{key}`: {help}")?;
    }
    print_line(&text)
}
