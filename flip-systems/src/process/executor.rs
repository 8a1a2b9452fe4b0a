//! An *executor* runs programs for a process in another context, such as a daemon in its sandbox.
//! Access to its Unix socket is the permission to run any program there.
//!
//! Each connection carries one program, as lines of JSON. The executor kills the program's process
//! group if the connection closes first, so a hook outlives neither its timeout nor its daemon.
//!
//! ```text
//!  client ── Request ──▶ executor
//!         ◀─ Started, then any Stdout and Stderr, then Exited or Failed
//! ```

use std::cell::Cell;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::LocalSet;

use super::runner::{RunError, RunOptions, RunningProgram};

/// The longest line. JSON takes up to four bytes for each byte of a program's input.
const MAX_LINE_BYTES: u64 = 256 << 20;
/// A program that writes more is killed, because its output waits in memory for the client.
const MAX_OUTPUT_BYTES: usize = 64 << 20;

#[derive(Serialize, Deserialize)]
struct Request {
    program: OsString,
    args: Vec<OsString>,
    /// These are added to the executor's own variables.
    environment: Vec<(OsString, OsString)>,
    directory: Option<PathBuf>,
    input: Vec<u8>,
    wants_stdout: bool,
    drain_timeout: Duration,
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Started { pid: u32 },
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    Exited { wait_status: i32 },
    Failed(RunError),
}

/// Like `runner::run`, through the executor at the other end of `stream`.
pub(super) async fn run(
    mut stream: UnixStream,
    command: &Command,
    options: RunOptions<'_>,
    mut on_stdout: impl FnMut(&[u8]) -> Result<(), String>,
    mut on_stderr: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<ExitStatus, RunError> {
    let command = command.as_std();
    let request = Request {
        program: command.get_program().into(),
        args: command.get_args().map(Into::into).collect(),
        environment: command
            .get_envs()
            .filter_map(|(name, value)| Some((name.into(), value?.into())))
            .collect(),
        directory: command.get_current_dir().map(Into::into),
        input: options.input.to_vec(),
        wants_stdout: options.wants_stdout,
        drain_timeout: options.drain_timeout,
    };
    // If the executor is gone, the read below says so.
    let _ = send(&mut stream, &request).await;

    let mut stream = BufReader::new(stream);
    let mut group = None;
    while let Ok(reply) = receive(&mut stream).await {
        match reply {
            Reply::Started { pid } => group = Pid::from_raw(pid.cast_signed()),
            Reply::Stdout(bytes) => on_stdout(&bytes).map_err(RunError::Aborted)?,
            Reply::Stderr(bytes) => on_stderr(&bytes).map_err(RunError::Aborted)?,
            Reply::Exited { wait_status } => return Ok(ExitStatus::from_raw(wait_status)),
            Reply::Failed(error) => return Err(error),
        }
    }

    // The executor was killed. Its program must not overlap with the next hook.
    if let Some(group) = group {
        let _ = kill_process_group(group, Signal::KILL);
    }
    Err(RunError::Aborted(
        "flip-host ended while it ran the program; see journalctl -u 'flip-host@*'".to_owned(),
    ))
}

/// Runs the programs of all clients until `stop` completes, and then waits for those that run.
///
/// # Errors
/// Those of accept(2).
pub async fn serve(listener: UnixListener, stop: impl Future) -> io::Result<()> {
    let clients = LocalSet::new();
    let accept = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(clients.spawn_local(serve_client(stream))),
                Err(error) => return error,
            }
        }
    };

    let result = tokio::select! {
        error = clients.run_until(accept) => Err(error),
        _ = stop => Ok(()),
    };
    clients.await;
    result
}

async fn serve_client(mut stream: UnixStream) -> io::Result<()> {
    let (reader, mut writer) = stream.split();
    let mut reader = BufReader::new(reader);
    let request = receive(&mut reader).await?;

    let (replies, mut queued) = mpsc::unbounded_channel();
    let run = async move {
        let last = match run_request(request, &replies).await {
            Ok(status) => Reply::Exited { wait_status: status.into_raw() },
            Err(error) => Reply::Failed(error),
        };
        replies.send(last).map_err(io::Error::other)
    };
    let forward = async {
        while let Some(reply) = queued.recv().await {
            send(&mut writer, &reply).await?;
        }
        Ok(())
    };

    tokio::select! {
        // A request may have waited in the backlog until its client has given up.
        biased;
        _hangup = reader.read_u8() => Ok(()),
        result = async { tokio::try_join!(run, forward) } => result.map(drop),
    }
}

async fn run_request(
    request: Request,
    replies: &mpsc::UnboundedSender<Reply>,
) -> Result<ExitStatus, RunError> {
    let Request { program, args, environment, directory, input, wants_stdout, drain_timeout } = request;
    let mut command = Command::new(program);
    command.args(args).envs(environment).current_dir(directory.unwrap_or_else(|| "/".into()));

    let options = RunOptions { input: &input, wants_stdout, drain_timeout, run_key: None };
    let mut program = RunningProgram::start(&mut command, options)?;
    if let Some(pid) = program.pid() {
        // The queue outlives this future.
        let _ = replies.send(Reply::Started { pid });
    }

    let written = Cell::new(0);
    let forward = |reply: fn(Vec<u8>) -> Reply, bytes: &[u8]| {
        written.set(written.get() + bytes.len());
        if written.get() > MAX_OUTPUT_BYTES {
            return Err(format!("the output exceeds {} MiB", MAX_OUTPUT_BYTES >> 20));
        }
        replies.send(reply(bytes.to_vec())).map_err(|error| error.to_string())
    };
    program.wait(|bytes| forward(Reply::Stdout, bytes), |bytes| forward(Reply::Stderr, bytes)).await
}

async fn send(writer: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    writer.write_all(&line).await
}

async fn receive<T: DeserializeOwned>(reader: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<T> {
    let mut line = Vec::new();
    reader.take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice(&line)?)
}

#[cfg(test)]
mod tests {
    use flip_core::CheckFault;

    use super::*;
    use crate::process::external;
    use crate::process::launcher::Launcher;

    /// Runs `work` with an executor, and returns when the executor has no client left.
    async fn with_executor(work: impl Future<Output = ()>) {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        serve(UnixListener::bind(&socket).unwrap(), Launcher::Sandbox(socket).scope(work)).await.unwrap();
    }

    async fn shell(line: &str) -> Result<Option<String>, CheckFault> {
        external::run("sh", &["-c".into(), line.into()], &[("NAME", "variable".into())], "input").await
    }

    /// An upgrade does not restart the executor, so a daemon may talk to one of another release.
    #[test]
    fn the_lines_of_f5c25d62_are_read_and_written_as_they_were() {
        fn assert_unchanged<T: Serialize + DeserializeOwned>(line: &str) {
            assert_eq!(serde_json::to_string(&serde_json::from_str::<T>(line).unwrap()).unwrap(), line);
        }

        assert_unchanged::<Request>(concat!(
            r#"{"program":{"Unix":[115,104]},"args":[{"Unix":[45]}],"environment":[[{"Unix":[65]},{"Unix":[49]}]],"#,
            r#""directory":"/etc/flip","input":[10],"wants_stdout":true,"drain_timeout":{"secs":0,"nanos":200}}"#,
        ));
        for line in [
            r#"{"Started":{"pid":7}}"#,
            r#"{"Stdout":[111]}"#,
            r#"{"Stderr":[101]}"#,
            r#"{"Exited":{"wait_status":256}}"#,
            r#"{"Failed":{"NotStarted":"why"}}"#,
            r#"{"Failed":{"Aborted":"why"}}"#,
        ] {
            assert_unchanged::<Reply>(line);
        }
    }

    #[tokio::test]
    async fn a_program_ends_as_it_would_without_an_executor() {
        for line in ["echo $NAME $(cat) >&2", "echo unwanted; exit 7", "kill -9 $$"] {
            let direct = shell(line).await;
            with_executor(async { assert_eq!(shell(line).await, direct) }).await;
        }

        let missing = || external::run("/no/such/program", &[], &[], "");
        let direct = missing().await;
        assert!(matches!(direct, Err(CheckFault::NotAsked(_))));
        with_executor(async { assert_eq!(missing().await, direct) }).await;
    }

    #[tokio::test]
    async fn a_program_and_its_children_end_with_their_client() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fifo");
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
        let mut fifo = tokio::net::unix::pipe::OpenOptions::new().open_receiver(&path).unwrap();

        let line = format!("(echo; sleep 600) >{} & wait", path.display());
        with_executor(async {
            tokio::select! {
                result = shell(&line) => panic!("{result:?}"),
                byte = fifo.read_u8() => assert_eq!(byte.unwrap(), b'\n'),
            }
        })
        .await;

        let end = tokio::time::timeout(Duration::from_secs(60), fifo.read(&mut [0])).await.unwrap().unwrap();
        assert_eq!(end, 0, "the last writer is gone");
    }
}
