//! The command `flip import`: converts the files of another failover tool, writes the config to
//! standard output or to a new file, and prints errors and notes to standard error.

use std::io::{self, Write};
use std::process::ExitCode;

use super::{ImportedConfig, PushUnique, SourceFile, convert};
use crate::cli::ImportArgs;
use crate::shared::lint;
use crate::shared::new_file::{self, Readers};
use crate::shared::outcome::{Failure, Outcome};

/// Exits with 0 if the config has all addresses, with 1 if an address is lost, and with 2 if the
/// files cannot be converted or the config cannot be written.
pub fn run(args: &ImportArgs) -> Outcome {
    let files: anyhow::Result<Vec<_>> = args.files.iter().map(|file| SourceFile::read(file)).collect();
    let imported = files.and_then(|files| convert(&files, args.from, args.trial));
    let ImportedConfig { text, lost, mut notes, programs } =
        imported.map_err(|error| Failure { code: 2, error })?;

    match &args.out {
        None => io::stdout().write_all(text.as_bytes())?,
        Some(path) => {
            new_file::write(path, &text, Readers::All).map_err(|error| Failure { code: 2, error })?
        }
    }

    // An imported script may still refer to the tool that flip replaces.
    let warnings = programs
        .iter()
        .flat_map(|program| lint::replaced_tool_warnings(&program.executable, program.is_check));
    for warning in warnings {
        notes.push_unique(format!("{}; {}", warning.message, warning.help));
    }

    let mut errors = io::stderr().lock();
    for line in &lost {
        writeln!(errors, "error: {line}")?;
    }
    for line in &notes {
        writeln!(errors, "note: {line}")?;
    }
    Ok(ExitCode::from(u8::from(!lost.is_empty())))
}
