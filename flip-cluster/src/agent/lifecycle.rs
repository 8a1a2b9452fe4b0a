//! Runs a member from its start to its end, on flip's own thread:
//!
//! 1. It binds the ports, and turns the settings into a config.
//! 2. It loads the state dir, if there is one.
//! 3. It gets into the cluster, by flip-runtime's `StartingServer`.
//! 4. It creates a node, and runs the event loop until that node stops.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::Node;
use flip_core::internal::{ServerFile, WaitReason};
use flip_runtime::driver::{Driver, Exit};
use flip_runtime::environment::{Endpoint, Sockets};
use flip_runtime::internal::{EnterError, LifecycleHost, RestoredNode, StartingServer};
use flip_runtime::net::udp::RECV_BUFFER_SIZE;
use flip_runtime::os::lock;
use flip_runtime::state::StateDir;
use tracing::Instrument as _;

use super::{Agent, Settings, ports};
use crate::error::{Error, ErrorKind};

/// A healthy start waits a moment for the other seeds. Only a longer wait is worth a warning.
const SLOW_START_DELAY: Duration = Duration::from_secs(5);

/// Runs a member until it leaves, is aborted or fails.
pub(super) async fn run(mut agent: Agent, settings: Settings) -> Result<(), Error> {
    let mut endpoint = ports::bind(&settings).await?;
    let file = settings.server_file(endpoint.addr)?;
    let id = file.local.id.clone();
    if let Some(network) = &settings.network {
        agent.pause = network.pause_switch(endpoint.addr);
    }
    let pause = agent.pause.clone();

    let server = load(&settings, file)?;
    let RestoredNode { setup, store } = tokio::select! {
        biased;
        _ = agent.leave.changed() => return Ok(()),
        restored = pause.control(enter(server, &mut endpoint)) => restored?,
    };

    // Datagrams that came while the member was joining are dropped, because they are not for the
    // node. Members send them to each seed that is not up, only to show that their cluster exists.
    while endpoint.sockets.try_recv(&mut [0; RECV_BUFFER_SIZE]).is_some() {}

    settings.warn_if_ignored(&setup.config);
    let node = Node::restore(setup, endpoint.env.now());
    let mut driver = Driver::with_store(node, store, endpoint.env, endpoint.sockets);

    agent.attach(&mut driver);
    let span = tracing::info_span!("flip", member = id);
    let exit = pause.control(driver.drive(&mut agent)).instrument(span).await;
    agent.detach(&driver.node);
    let unfinished = std::mem::take(&mut agent.unfinished).into_error();

    let error = match exit.map_err(Error::io)? {
        Exit::Left | Exit::Forgotten => return unfinished.map_or(Ok(()), Err),
        Exit::Aborted => return Ok(()),
        Exit::Late => Error::new(ErrorKind::TimedOut, "left the cluster before all items were handed over"),
        Exit::Duplicate(other) => {
            Error::new(ErrorKind::Conflict, format!("the member at {other} has the id {id} too; set `id`"))
        }
    };
    tracing::error!("{error}");
    Err(error)
}

/// Opens the state dir, if there is one.
fn load(settings: &Settings, file: ServerFile) -> Result<StartingServer, Error> {
    let dir = match &settings.state_dir {
        Some(dir) => Some(StateDir::open_as(&dir.join(&file.local.id), "`state_dir`").map_err(Error::io)?),
        None => None,
    };

    let mut notes = Vec::new();
    let server = StartingServer::load(file, dir, &mut notes).map_err(Error::io)?;
    for note in notes {
        tracing::warn!("{note}");
    }
    Ok(server)
}

/// Waits until this member is in the cluster, and returns the state with which its node starts.
async fn enter(mut server: StartingServer, endpoint: &mut Endpoint) -> Result<RestoredNode, Error> {
    let env = Arc::clone(&endpoint.env);
    let wait_log = Mutex::new(WaitLog::default());
    let mut host = MemberHost { endpoint, wait_log: &wait_log };
    let entered = tokio::select! {
        biased;
        entered = server.enter(&*env, &mut host, None) => entered,
        never = warn_if_slow(&wait_log) => match never {},
    };
    entered.map_err(|error| match error {
        EnterError::Join(why) => Error::new(ErrorKind::Conflict, format!("cannot join: {why}")),
        EnterError::Io(error) => Error::io(error),
    })?;

    let mut local = server.server().file.local.clone();
    let startup = server
        .server()
        .startup(&mut local, &|addr| host.is_local(addr))
        .map_err(|why| Error::new(ErrorKind::Conflict, format!("cannot use the cluster's config: {why}")))?;
    server.restore(&*env, startup, local).await.map_err(Error::io)
}

/// Why a member is not in its cluster yet.
#[derive(Default)]
struct WaitLog {
    last_reason: Option<WaitReason>,
    is_slow: bool,
}

async fn warn_if_slow(wait_log: &Mutex<WaitLog>) -> Infallible {
    tokio::time::sleep(SLOW_START_DELAY).await;
    let slow = WaitLog { last_reason: None, is_slow: true };
    if let Some(reason) = std::mem::replace(&mut *lock(wait_log), slow).last_reason {
        tracing::warn!("{reason}");
    }
    std::future::pending().await
}

/// A member has bound its ports before it looks for the cluster.
struct MemberHost<'a> {
    endpoint: &'a mut Endpoint,
    wait_log: &'a Mutex<WaitLog>,
}

impl LifecycleHost for MemberHost<'_> {
    fn is_local(&self, addr: SocketAddr) -> bool {
        addr == self.endpoint.addr
    }

    fn sockets(&mut self) -> Result<&mut dyn Sockets, String> {
        Ok(&mut *self.endpoint.sockets)
    }

    fn report(&mut self, reason: &WaitReason) {
        let mut log = lock(self.wait_log);
        if log.is_slow {
            tracing::warn!("{reason}");
        } else {
            tracing::info!("{reason}");
            log.last_reason = Some(reason.clone());
        }
    }
}
