//! The network I/O of a server that is getting into its cluster, before its node runs.
//!
//! A state machine of flip-core asks for DNS lookups and for *exchanges*, which are one request and
//! one response over TCP. `JoinTasks` runs them, and returns each result as the next input of that
//! state machine. While a new cluster is bootstrapped, it also accepts the requests of the other
//! seeds, which vote on the initial voters.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;

use flip_core::Time;
use flip_core::config::{Config, SeedAddress};
use flip_core::internal::{ExchangeError, LifecycleInput};
use flip_core::wire::ring::KeyRing;
use flip_core::wire::seal::PacketSealer;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::environment::{BoxFuture, Environment, FilterWatch};
use crate::net::stream::{FrameSender, StreamEvent, StuckExchange};

/// Everything that is under way. Dropping it ends that, and stops serving the TCP port.
pub(crate) struct JoinTasks<'a> {
    env: &'a dyn Environment,
    lookup: Option<BoxFuture<'a, LifecycleInput>>,
    exchanges: JoinSet<LifecycleInput>,
    /// Accepts connections, and never ends.
    acceptor: BoxFuture<'static, ()>,
    request_sender: FrameSender,
    requests: mpsc::Receiver<StreamEvent>,
    /// The connection of the request that is being handled.
    requester: Option<oneshot::Sender<Vec<u8>>>,
}

impl<'a> JoinTasks<'a> {
    pub(crate) fn new(env: &'a dyn Environment) -> Self {
        let (request_sender, requests) = mpsc::channel(1);
        Self {
            env,
            lookup: None,
            exchanges: JoinSet::new(),
            acceptor: Box::pin(pending()),
            request_sender,
            requests,
            requester: None,
        }
    }

    pub(crate) fn resolve(&mut self, id: u64, seeds: Vec<SeedAddress>) {
        let env = self.env;
        self.lookup = Some(Box::pin(async move {
            LifecycleInput::Resolved { id, result: super::resolve(env, &seeds).await }
        }));
    }

    pub(crate) fn exchange(&mut self, id: u64, to: SocketAddr, data: Vec<u8>) {
        let exchange = self.env.exchange(to, data);
        self.exchanges.spawn(async move {
            let result = exchange.await.map_err(|error| to_exchange_error(&error));
            LifecycleInput::Response { id, result }
        });
    }

    /// Accepts the frames of the cluster in `config` from now on.
    pub(crate) fn accept(
        &mut self,
        config: &Config,
        serve: impl FnOnce(FilterWatch, FrameSender) -> BoxFuture<'static, ()>,
    ) {
        // A sealer encrypts a node's messages. This one is made only for its filter, which tests
        // the header of each incoming frame, so its session number (0) is never used.
        let sealer = PacketSealer::new(Arc::new(config.clone()), KeyRing::new(config.key.clone()), 0);
        let (_, filter) = watch::channel(Arc::clone(sealer.filter()));
        self.acceptor = serve(filter, self.request_sender.clone());
    }

    pub(crate) fn reply(&mut self, data: Vec<u8>) {
        if let Some(requester) = self.requester.take() {
            // A seed that has gone asks again.
            let _ = requester.send(data);
        }
    }

    /// Waits for the next input, at most until `timeout`. Cancel safe.
    pub(crate) async fn next_input(&mut self, timeout: Option<Time>) -> LifecycleInput {
        // The last request was answered at once, or else its connection is closed now.
        self.requester = None;

        let delay = timeout.map(|timeout| timeout.since(self.env.now()));
        if delay.is_some_and(|delay| delay.is_zero()) {
            return LifecycleInput::Timeout;
        }

        tokio::select! {
            biased;
            Some(resolved) = async { Some(self.lookup.as_mut()?.await) } => {
                self.lookup = None;
                resolved
            }
            Some(response) = self.exchanges.join_next() => response.expect("no exchange panics or is aborted"),
            Some(StreamEvent::Request { data, reply }) = self.requests.recv() => {
                self.requester = Some(reply);
                LifecycleInput::Request { data }
            }
            () = sleep(delay.unwrap_or_default()), if delay.is_some() => LifecycleInput::Timeout,
            () = &mut self.acceptor => unreachable!("it never ends"),
        }
    }
}

fn to_exchange_error(error: &io::Error) -> ExchangeError {
    match error.kind() {
        ErrorKind::UnexpectedEof => ExchangeError::Closed,
        ErrorKind::ConnectionRefused => ExchangeError::ConnectionRefused(error.to_string()),
        _ if StuckExchange::is(error) => ExchangeError::Stuck(error.to_string()),
        _ => ExchangeError::Unreachable(error.to_string()),
    }
}
