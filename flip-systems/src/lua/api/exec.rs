//! `flip.exec`: runs a program for a script, without a shell, with limits on its time and output.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flip_runtime::os::lock;
use mlua::{BString, Value};
use tokio::process::Command;

use super::arguments::{
    MAX_DURATION, bytes, field, optional_field, reject_unknown_keys, string_pairs, timeout,
};
use super::{ApiContext, ApiResult};
use crate::lua::limits::MAX_TEXT_BYTES;
use crate::process::external::last_line;
use crate::process::launcher::Launcher;
use crate::process::runner::{self, RunError, RunOptions};

/// See [`RunOptions::drain_timeout`].
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
const MAX_ARGUMENTS: usize = 1000;

pub(in crate::lua) struct ExecRequest {
    pub(in crate::lua) command: Command,
    pub(in crate::lua) stdin: Vec<u8>,
    pub(in crate::lua) timeout: Duration,
    /// True to keep the end of an output that is too long, instead of failing.
    keeps_tail: bool,
    launcher: Launcher,
}

pub(in crate::lua) struct ExecOutput {
    /// The exit code, or 128 plus the signal that killed the process, as in a shell.
    pub(in crate::lua) code: i32,
    pub(in crate::lua) stdout: Vec<u8>,
    pub(in crate::lua) stderr: Vec<u8>,
}

impl ExecOutput {
    /// Describes an exit code other than 0.
    fn failure(&self, program: &str) -> Option<String> {
        let said = last_line(&self.stderr).map(|line| format!(": {line}")).unwrap_or_default();
        (self.code != 0).then(|| format!("{program} exited with {}{said}", self.code))
    }
}

impl ExecRequest {
    fn program(&self) -> String {
        self.command.as_std().get_program().to_string_lossy().into_owned()
    }

    /// Returns the program and its arguments, with spaces between them.
    pub(in crate::lua) fn command_line(&self) -> String {
        let command = self.command.as_std();
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
    }
}

/// The function for scripts. Returns the exit code, the standard output and the standard error.
pub(super) async fn exec(
    context: Arc<ApiContext>,
    (program, args, options): (Value, Value, Value),
) -> ApiResult<(i32, BString, BString)> {
    let request = parse_request(&context, &program, &args, &options)?;
    let (program, command_line) = (request.program(), request.command_line());

    // `flip hook run` can test a script with a recording, which either stores the output of each
    // program or replays a stored output instead of running the program.
    let result = match context.shared.recording.get() {
        Some(recording) => recording.exec(request).await,
        None => run(request).await,
    };

    let ending = result.as_ref().map(|output| (output.code, output.stderr.as_slice()));
    context.shared.log.program(&command_line, ending.map_err(String::as_str));
    *lock(&context.last_program_failure) = match &result {
        Ok(output) => output.failure(&program),
        Err(why) => Some(why.clone()),
    };

    let output = result?;
    Ok((output.code, BString::from(output.stdout), BString::from(output.stderr)))
}

fn parse_request(
    context: &ApiContext,
    program: &Value,
    args: &Value,
    options: &Value,
) -> ApiResult<ExecRequest> {
    let mut command = Command::new(parse_program(context, program)?);
    command.args(parse_arguments(args)?);

    let options = match options {
        Value::Nil => None,
        Value::Table(table) => Some(table),
        other => return Err(format!("exec: expected a table of options, found {}", other.type_name())),
    };
    let mut stdin = Vec::new();
    let mut keeps_tail = false;
    if let Some(options) = options {
        reject_unknown_keys("exec", options, &["timeout", "stdin", "env", "tail"])?;
        for (name, value) in string_pairs("exec: env", &field(options, "env")?)? {
            command.env(name, OsString::from_vec(value));
        }
        stdin = optional_field("exec", options, "stdin", bytes)?.unwrap_or_default();
        keeps_tail = !matches!(field(options, "tail")?, Value::Nil | Value::Boolean(false));
    }

    let launcher = context.shared.launcher(&context.system);
    let timeout = timeout("exec", options)?.unwrap_or(MAX_DURATION);
    Ok(ExecRequest { command, stdin, timeout, keeps_tail, launcher })
}

/// A name without a slash is left to the search in `PATH`.
fn parse_program(context: &ApiContext, value: &Value) -> ApiResult<PathBuf> {
    let name = bytes("exec", value)?;
    let is_path = name.contains(&b'/');

    let program = PathBuf::from(OsString::from_vec(name));
    Ok(if is_path { context.shared.resolve_path(program) } else { program })
}

fn parse_arguments(args: &Value) -> ApiResult<Vec<OsString>> {
    let list = match args {
        Value::Nil => return Ok(Vec::new()),
        Value::Table(list) => list,
        other => return Err(format!("exec: expected a list of arguments, found {}", other.type_name())),
    };
    if list.raw_len() > MAX_ARGUMENTS {
        return Err(format!("exec: too many arguments (maximum {MAX_ARGUMENTS})"));
    }

    let mut arguments = Vec::new();
    for at in 1..=list.raw_len() {
        let value = list.raw_get::<Value>(at).map_err(|error| error.to_string())?;
        arguments.push(OsString::from_vec(bytes(&format!("exec: argument {at}"), &value)?));
    }
    Ok(arguments)
}

/// Runs a process until it exits. Dropping the future kills its process group.
pub(in crate::lua) async fn run(request: ExecRequest) -> Result<ExecOutput, String> {
    let name = request.program();
    let ExecRequest { mut command, stdin, timeout, keeps_tail, launcher } = request;
    let options =
        RunOptions { input: &stdin, wants_stdout: true, drain_timeout: OUTPUT_DRAIN_TIMEOUT, run_key: None };

    let mut stdout = VecDeque::new();
    let mut stderr = VecDeque::new();
    let run = runner::run(
        &mut command,
        options,
        |chunk: &[u8]| append_output(&mut stdout, chunk, keeps_tail),
        |chunk: &[u8]| append_output(&mut stderr, chunk, keeps_tail),
    );
    let status = match tokio::time::timeout(timeout, launcher.scope(run)).await {
        Ok(Ok(status)) => status,
        Ok(Err(RunError::NotStarted(why))) => return Err(format!("exec: {why}")),
        Ok(Err(RunError::Aborted(why))) => return Err(format!("exec: {name}: {why}")),
        Err(_) => {
            let said =
                last_line(stderr.make_contiguous()).map(|line| format!(": {line}")).unwrap_or_default();
            return Err(format!("exec: {name} timed out after {timeout:?}{said}"));
        }
    };

    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    Ok(ExecOutput { code, stdout: stdout.into(), stderr: stderr.into() })
}

fn append_output(output: &mut VecDeque<u8>, chunk: &[u8], keeps_tail: bool) -> Result<(), String> {
    output.extend(chunk);
    let surplus = output.len().saturating_sub(MAX_TEXT_BYTES);
    if surplus > 0 && !keeps_tail {
        return Err(format!(
            "the output exceeds {MAX_TEXT_BYTES} bytes; the option `tail` keeps only its end"
        ));
    }
    output.drain(..surplus);
    Ok(())
}
