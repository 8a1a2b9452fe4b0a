//! Stores which programs a server without a key trusts ([`TrustedPrograms`]). The catalog cannot
//! say that, because it also has the edits that this server has refused to run.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use flip_core::catalog::{self, Catalog, LocalSettings};
use flip_core::internal::TrustedPrograms;
use flip_runtime::internal::replace_file;

const FILE_NAME: &str = "trusted";

/// Limits a server to the programs of its file, and to those of `stored` that it has trusted
/// before. `of_file` is none if the server has a key.
pub fn restrict(
    local: &mut LocalSettings,
    of_file: Option<TrustedPrograms>,
    stored: Option<&Catalog>,
    server_dir: Option<&Path>,
) -> io::Result<()> {
    let Some(server_dir) = server_dir else {
        of_file.into_iter().for_each(|programs| local.trust_only(programs));
        return Ok(());
    };
    let Some(of_file) = of_file else {
        // It would be outdated if the key were ever removed.
        let _ = fs::remove_file(server_dir.join(FILE_NAME));
        return Ok(());
    };

    let earlier = read(server_dir)?;
    let in_use = stored.map(|stored| catalog::stored_programs(stored, local)).unwrap_or_default();
    let trusted = of_file.union(&in_use.intersection(earlier.as_ref().unwrap_or(&in_use)));
    if earlier.as_ref() != Some(&trusted) {
        write(server_dir, &trusted)?;
    }
    local.trust_only(trusted);
    Ok(())
}

/// Adds the programs of a reloaded file, which stay in the catalog when that file is gone.
pub fn extend(server_dir: &Path, programs: &TrustedPrograms) -> io::Result<()> {
    write(server_dir, &programs.union(&read(server_dir)?.unwrap_or_default()))
}

fn read(server_dir: &Path) -> io::Result<Option<TrustedPrograms>> {
    match fs::read_to_string(server_dir.join(FILE_NAME)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => Ok(Some(TrustedPrograms::decode(&text?))),
    }
}

fn write(server_dir: &Path, programs: &TrustedPrograms) -> io::Result<()> {
    replace_file(server_dir, FILE_NAME, programs.encode().as_bytes()).map(drop)
}
