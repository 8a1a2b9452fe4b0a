//! Explains why a program does not start.
//!
//! The kernel's error is misleading for a script: "No such file or directory" may refer to the
//! interpreter in the shebang line. So this module reads the start of the file to find the cause.

use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use flip_core::internal::without_arguments;

use flip_runtime::os::describe_os_error;

/// How much of a file the kernel reads to find out how to run it (BINPRM_BUF_SIZE).
const BINPRM_BUF_SIZE: u64 = 256;

/// Returns the problem with a script's shebang line, and its remedy; `None` if there is no problem
/// or the file cannot be read.
#[must_use]
pub fn diagnose(path: &Path) -> Option<String> {
    let mut head = Vec::new();
    std::fs::File::open(path).ok()?.take(BINPRM_BUF_SIZE).read_to_end(&mut head).ok()?;
    check_shebang(&head, path, &|interpreter| Path::new(interpreter).exists())
}

/// Returns the message for a program that could not be started.
pub(crate) fn describe_spawn_error(command: &str, error: &io::Error) -> String {
    // A name without a slash is searched for in PATH, so its file is not known here.
    let diagnosis = if command.contains('/') { diagnose(Path::new(command)) } else { None };
    let why = diagnosis.unwrap_or_else(|| describe_os_error(error));

    // A whole command line in the place of a path is a common reason.
    format!("cannot run {}: {why}", without_arguments(command))
}

fn check_shebang(head: &[u8], path: &Path, exists: &dyn Fn(&str) -> bool) -> Option<String> {
    let path = path.display();
    let Some(rest) = head.strip_prefix(b"#!") else {
        // A file with a zero byte is not a script, and the kernel supports several binary formats.
        if head.contains(&0) {
            return None;
        }
        return Some("the script has no shebang line; add one, such as #!/bin/sh".to_owned());
    };

    let line = rest.split(|byte| *byte == b'\n').next().unwrap_or_default();
    if line.ends_with(b"\r") {
        let fix = format!("sed -i 's/\\r$//' {path}");
        return Some(format!(
            "the script has Windows line endings, so its interpreter is not found; run: {fix}"
        ));
    }

    let line = String::from_utf8_lossy(line);
    let interpreter = line.split_whitespace().next().unwrap_or_default();
    if exists(interpreter) {
        return None;
    }
    let help = "install it, or correct the shebang line";
    Some(format!("the interpreter \"{interpreter}\" is not on this host; {help}"))
}

/// Checks that a file is a program that can be run.
///
/// # Errors
/// The reason, as words that follow the path.
pub fn check_executable(path: &Path) -> Result<(), String> {
    match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && path.to_string_lossy().contains(' ') => {
            Err("does not exist (it is not split at spaces: list the arguments separately)".to_owned())
        }
        Err(error) => Err(format!("cannot be read: {error}")),
        Ok(metadata) if !metadata.is_file() => Err("is not a file".to_owned()),
        Ok(metadata) if metadata.permissions().mode() & 0o111 == 0 => Err("is not executable".to_owned()),
        // A privileged process refuses a file that an untrusted user may change. `diagnose` finds
        // mistakes in the shebang line of a script.
        Ok(_) => match (super::trust::refusal(path), diagnose(path)) {
            (Some(why), _) => Err(format!("is refused: {why}")),
            (None, Some(why)) => Err(format!("cannot be run: {why}")),
            (None, None) => Ok(()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_beginning_of_a_program_says_whether_it_can_run() {
        let table: [(&[u8], Option<&str>); 8] = [
            (b"#!/bin/sh\nexit 0\n", None),
            (b"#! /bin/sh -e\nexit 0\n", None),
            (b"\x7fELF\x02\x01\x01\0\0", None),
            (b"#!/bin/sh\r\nexit 0\r\n", Some("Windows line endings")),
            (b"#!/bin/sh\r\n", Some("sed -i 's/\\r$//' /x")),
            (b"exit 0\n", Some("such as #!/bin/sh")),
            (b"", Some("no shebang line")),
            (b"#!/usr/bin/pyhton\n", Some("interpreter \"/usr/bin/pyhton\"")),
        ];
        for (head, expected) in table {
            let found = check_shebang(head, Path::new("/x"), &|interpreter| interpreter == "/bin/sh");
            match expected {
                None => assert_eq!(found, None, "{head:?}"),
                Some(part) => {
                    assert!(found.as_ref().is_some_and(|text| text.contains(part)), "{head:?}: {found:?}")
                }
            }
        }
    }
}
