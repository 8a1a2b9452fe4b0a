//! The outputs of programs that a script has left in the background.
//!
//! Such a program still writes into the pipe that its script had. Without a reader, SIGPIPE kills
//! it at its next write. So this process keeps reading until the last writer is gone, and hands the
//! pipe to a `cat` when it exits.

use std::process::{Command, Stdio};

use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::Semaphore;

/// How many of these pipes are read at once.
const MAX_BACKGROUND_PIPES: usize = 256;
static PIPE_PERMITS: Semaphore = Semaphore::const_new(MAX_BACKGROUND_PIPES);

/// Reads a pipe to its end in the background, and discards the data. Needs a runtime.
pub(crate) fn drain_in_background<P>(pipe: Option<P>)
where
    P: AsyncRead + TryInto<Stdio> + Send + Unpin + 'static,
{
    let Some(pipe) = pipe else { return };
    let Ok(permit) = PIPE_PERMITS.try_acquire() else {
        tracing::warn!(
            "scripts and checks have left {MAX_BACKGROUND_PIPES} background processes running: closing the \
             output pipe of the newest one, which will receive SIGPIPE on its next write"
        );
        return;
    };

    let mut pipe = BackgroundPipe(Some(pipe));
    tokio::spawn(async move {
        pipe.drain().await;
        drop(permit);
    });
}

/// A pipe that may still have writers.
struct BackgroundPipe<P: AsyncRead + TryInto<Stdio>>(Option<P>);

impl<P: AsyncRead + TryInto<Stdio> + Unpin> BackgroundPipe<P> {
    async fn drain(&mut self) {
        let mut buffer = [0; 4096];
        while let Some(pipe) = &mut self.0 {
            if !matches!(pipe.read(&mut buffer).await, Ok(1..)) {
                self.0 = None;
            }
        }
    }
}

impl<P: AsyncRead + TryInto<Stdio>> Drop for BackgroundPipe<P> {
    /// Hands a pipe that is still open to `cat`. This happens only when the runtime shuts down.
    fn drop(&mut self) {
        if let Some(Ok(pipe)) = self.0.take().map(TryInto::try_into) {
            // If this fails, the writers get SIGPIPE at their next write.
            let _ = Command::new("cat").stdin(pipe).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;
    use std::time::{Duration, Instant};

    use crate::process::external;

    /// Starts a program that waits for the file `go`, writes a line to standard error, and then
    /// makes the file `lives`.
    fn leave(dir: &Path) -> tokio::runtime::Runtime {
        let script = dir.join("up.sh");
        let text = "#!/bin/sh\ncd \"$1\" || exit 1\n\
                    (until [ -e go ]; do sleep 0.01; done; echo request >&2; touch lives) &\n";
        std::fs::write(&script, text).unwrap();
        std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let args = [dir.display().to_string()];
        let run = external::run(script.to_str().unwrap(), &args, &[], "");
        runtime.block_on(run).expect("it has ended well");
        runtime
    }

    fn lives(dir: &Path, runtime: Option<&tokio::runtime::Runtime>) -> bool {
        std::fs::write(dir.join("go"), "").unwrap();
        let end = Instant::now() + Duration::from_secs(10);
        while !dir.join("lives").exists() && Instant::now() < end {
            let pause = Duration::from_millis(5);
            match runtime {
                Some(runtime) => runtime.block_on(async { tokio::time::sleep(pause).await }),
                None => std::thread::sleep(pause),
            }
        }
        dir.join("lives").exists()
    }

    #[test]
    fn a_program_in_the_background_can_keep_writing() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = leave(dir.path());
        assert!(lives(dir.path(), Some(&runtime)), "while flip runs");
        let dir = tempfile::tempdir().unwrap();
        drop(leave(dir.path()));
        assert!(lives(dir.path(), None), "after flip has ended");
    }
}
