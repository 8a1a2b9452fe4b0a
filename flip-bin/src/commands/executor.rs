//! `flip executor`: the program of the unit `flip-host@`. systemd passes it the listening socket as
//! its standard input.

use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixListener;
use std::process::ExitCode;

use anyhow::Context as _;
use flip_systems::internal::executor;
use tokio::signal::unix::{SignalKind, signal};

use crate::shared::outcome::Outcome;

/// Runs programs until SIGTERM.
pub fn run() -> Outcome {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    listener.local_addr().context("this command is for systemd; run `systemctl start flip-host@SYSTEM`")?;
    listener.set_nonblocking(true)?;

    crate::shared::runtime()?.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        executor::serve(listener.try_into()?, terminate.recv()).await
    })?;
    Ok(ExitCode::SUCCESS)
}
