//! Processes of scripts: no shell, a process group of their own, and a time limit.

use std::ffi::OsString;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use crate::lua::limits;
use crate::process::group::ProcessGroup;
use crate::process::{background_output, children, spawn_error};

/// How long to wait for the outputs of a process that ended, if children that it left behind keep
/// them open.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// The process to run.
pub(in crate::lua) struct ExecRequest {
    pub(in crate::lua) command: OsString,
    pub(in crate::lua) args: Vec<OsString>,
    pub(in crate::lua) env: Vec<(OsString, OsString)>,
    pub(in crate::lua) stdin: Option<Vec<u8>>,
    pub(in crate::lua) timeout: Duration,
}

/// The result of a process. If a signal ended it, its code is 128 plus the signal, as in a shell.
#[derive(Debug)]
pub(in crate::lua) struct ExecOutput {
    pub(in crate::lua) code: i32,
    pub(in crate::lua) stdout: Vec<u8>,
    pub(in crate::lua) stderr: Vec<u8>,
}

/// Runs a process to its end. Dropping the future kills the process and everything that it started.
pub(in crate::lua) async fn run(run: ExecRequest) -> Result<ExecOutput, String> {
    let name = run.command.to_string_lossy().into_owned();
    let mut order = Command::new(&run.command);
    order
        .args(&run.args)
        .envs(run.env)
        .process_group(0)
        .kill_on_drop(true)
        .stdin(if run.stdin.is_some() { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = children::spawn(&mut order).map_err(|error| match error.kind() {
        // A name without a path is looked up in several directories.
        _ if !name.contains('/') => format!("exec: cannot run {name}: {error}"),
        _ => format!("exec: {}", spawn_error::describe_spawn_error(&name, &error)),
    })?;
    let mut group = ProcessGroup::of(&mut child);
    let pipes = child.child().map(|child| (child.stdin.take(), child.stdout.take(), child.stderr.take()));
    let (stdin, mut out, mut err) = pipes.unwrap_or_default();
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let mut are_open = false;
    let work = async {
        let write = async {
            if let (Some(mut stdin), Some(data)) = (stdin, run.stdin) {
                // The process need not read its input.
                let _ = stdin.write_all(&data).await;
            }
            std::future::pending::<()>().await;
        };
        let read = async {
            tokio::try_join!(read_output(out.as_mut(), &mut stdout), read_output(err.as_mut(), &mut stderr))
        };
        tokio::pin!(read);
        let status = tokio::select! {
            () = write => None,
            read = &mut read => {
                read?;
                Some(child.wait().await)
            }
            status = child.wait() => {
                group.mark_reaped();
                // Programs that it left in the background may keep the outputs open, and write on.
                match tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, read).await {
                    Ok(read) => {
                        read?;
                    }
                    Err(_elapsed) => are_open = true,
                }
                Some(status)
            }
        };
        match status {
            Some(Ok(status)) => Ok(status),
            Some(Err(error)) => Err(format!("cannot wait for it: {error}")),
            // The writer never completes.
            None => Err("it vanished".to_owned()),
        }
    };
    let status = match tokio::time::timeout(run.timeout, work).await {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => return Err(format!("exec: {name}: {error}")),
        Err(_) => return Err(format!("exec: {name} took longer than {:?} and was ended", run.timeout)),
    };
    group.mark_reaped();
    if are_open {
        background_output::drain_in_background(out);
        background_output::drain_in_background(err);
    }
    use std::os::unix::process::ExitStatusExt;
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    Ok(ExecOutput { code, stdout, stderr })
}

async fn read_output(from: Option<impl AsyncRead + Unpin>, into: &mut Vec<u8>) -> Result<(), String> {
    let Some(mut from) = from else { return Ok(()) };
    let mut buffer = [0; 8192];
    loop {
        match from.read(&mut buffer).await {
            Ok(0) => return Ok(()),
            Ok(read) if into.len() + read > limits::MAX_TEXT_BYTES => {
                return Err(format!("its output is longer than {} bytes", limits::MAX_TEXT_BYTES));
            }
            Ok(read) => into.extend_from_slice(&buffer[..read]),
            Err(error) => return Err(format!("cannot read its output: {error}")),
        }
    }
}
