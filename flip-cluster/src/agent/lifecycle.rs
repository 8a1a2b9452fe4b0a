//! Runs a member from its start to its end, on flip's own thread:
//!
//! 1. It binds the ports, and turns the settings into a config.
//! 2. It loads the state dir, if there is one.
//! 3. It gets into the cluster, by flip-runtime's `StartingServer`.
//! 4. It creates a node, and runs the event loop until that node stops.
//!
//! For a config file, flip-systems takes the first three steps, unless the network is virtual.

use std::net::SocketAddr;
use std::sync::Arc;

use flip_core::Node;
use flip_core::internal::{ServerFile, WaitReason};
use flip_runtime::driver::{Driver, Exit};
use flip_runtime::environment::{Endpoint, Sockets};
use flip_runtime::internal::{EnterError, LifecycleHost, RestoredNode, StartingServer, WaitLog};
use flip_runtime::net::udp::RECV_BUFFER_SIZE;
use flip_runtime::state::StateDir;
use tracing::Instrument as _;

use super::file::MemberFile;
use super::{Agent, Settings, ports};
use crate::error::{Error, ErrorKind};

/// Runs a member until it leaves, is aborted or fails.
pub(super) async fn run(mut agent: Agent, settings: Settings) -> Result<(), Error> {
    let mut leave = agent.leave.clone();
    let mut driver = tokio::select! {
        biased;
        // The memory of the start is freed with this box.
        driver = Box::pin(start(&mut agent, &settings)) => driver?,
        _ = leave.changed() => return Ok(()),
    };
    let id = driver.node.config().my().id.clone();

    agent.attach(&mut driver);
    let span = tracing::info_span!("flip", member = id);
    let exit = agent.pause.clone().control(driver.drive(&mut agent)).instrument(span).await;
    agent.detach(&driver.node);
    let unfinished = std::mem::take(&mut agent.unfinished).into_error();

    let exit = exit.map_err(Error::io)?;
    let error = match exit {
        Exit::Left | Exit::Aborted => {
            if let Some(host) = agent.host.take() {
                host.finish(exit).await?;
            }
            return unfinished.filter(|_| exit == Exit::Left).map_or(Ok(()), Err);
        }
        Exit::Late => Error::new(ErrorKind::TimedOut, "left the cluster before all items were handed over"),
        Exit::Duplicate(other) => {
            Error::new(ErrorKind::Conflict, format!("the member at {other} has the id {id} too; set `id`"))
        }
    };
    tracing::error!("{error}");
    Err(error)
}

/// Returns the driver of the member's node, once that is in the cluster.
async fn start(agent: &mut Agent, settings: &Settings) -> Result<Driver, Error> {
    settings.check()?;
    let Some(path) = &settings.file else {
        let endpoint = ports::bind(settings).await?;
        let driver = start_at(agent, settings, settings.server_file(endpoint.addr)?, endpoint).await?;
        settings.warn_if_ignored(driver.node.config());
        return Ok(driver);
    };

    let member_file = MemberFile::read(path, settings)?;
    let mut file = member_file.server_file();
    agent.file_config.get_or_init(|| file.config.clone());

    if let Some(network) = &settings.network {
        let endpoint = network.bind(file.config.my().addr)?;
        file.local.is_stateless = settings.state_dir.is_none();
        return start_at(agent, settings, file, endpoint).await;
    }
    let (host, driver) = member_file.start().await?;
    agent.host = Some(Box::new(host));
    Ok(driver)
}

/// Starts a node that has only the program's handlers.
async fn start_at(
    agent: &mut Agent,
    settings: &Settings,
    file: ServerFile,
    mut endpoint: Endpoint,
) -> Result<Driver, Error> {
    if let Some(network) = &settings.network {
        agent.pause = network.pause_switch(endpoint.addr);
    }

    let server = load(settings, file)?;
    let RestoredNode { setup, store } = agent.pause.control(enter(server, &mut endpoint)).await?;

    // Datagrams that came while the member was joining are dropped, because they are not for the
    // node. Members send them to each seed that is not up, only to show that their cluster exists.
    while endpoint.sockets.try_recv(&mut [0; RECV_BUFFER_SIZE]).is_some() {}

    let node = Node::restore(setup, endpoint.env.now());
    Ok(Driver::with_store(node, store, endpoint.env, endpoint.sockets))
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
    let (env, log) = (Arc::clone(&endpoint.env), WaitLog::default());
    let mut host = MemberHost { endpoint, log: &log };
    log.watch(server.enter(&*env, &mut host, None)).await.map_err(|error| match error {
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

/// A member has bound its ports before it looks for the cluster.
struct MemberHost<'a> {
    endpoint: &'a mut Endpoint,
    log: &'a WaitLog,
}

impl LifecycleHost for MemberHost<'_> {
    fn is_local(&self, addr: SocketAddr) -> bool {
        addr == self.endpoint.addr
    }

    fn sockets(&mut self) -> Result<&mut dyn Sockets, String> {
        Ok(&mut *self.endpoint.sockets)
    }

    fn report(&mut self, reason: &WaitReason) {
        self.log.report(reason);
    }
}
