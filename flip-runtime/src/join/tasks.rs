//! Drives a [`Bootstrap`]: looks up the seeds, asks them, and answers them at this server's TCP port until
//! it has a catalog.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use flip_core::catalog::{BootstrapSettings, Catalog};
use flip_core::config::JoinConfig;
use flip_core::join::{Bootstrap, BootstrapStep, Joiner};
use flip_core::wire::{ring::KeyRing, seal::PacketSealer};
use tokio::sync::{mpsc, watch};

use super::{Instant, JoinAttempt, RETRY_DELAY, random, resolve, sleep, try_member};
use crate::environment::{BoxFuture, Environment, FilterWatch};
use crate::net::stream::{self, StreamEvent, StuckExchange};
use crate::os::lock;

/// Like [`join_by_name`](super::join_by_name), but if no seed is in a cluster, the seeds found one. It
/// goes on until it is dropped. Call it only for a server that has no stored catalog, not even one from
/// which it was removed. `settings` come from [`flip_core::catalog::LocalSettings::bootstrap`].
///
/// `serve` accepts connections at this server's TCP port, as [`stream::serve`] does.
///
/// `store` keeps this server's vote durably, and `stored` is what it got last, or empty. A program without
/// a disk keeps nothing, so each of its restarts counts as a lost disk. `on_wait` gets the reason after
/// each round without success.
///
/// # Errors
/// One line for the operator: the server cannot store its vote, or was refused for good.
pub async fn join_or_bootstrap(
    env: &dyn Environment,
    serve: impl FnOnce(FilterWatch, mpsc::Sender<StreamEvent>) -> BoxFuture<'static, ()>,
    file: &JoinConfig,
    settings: &BootstrapSettings,
    stored: &[u8],
    mut store: impl FnMut(&[u8]) -> io::Result<()>,
    on_wait: impl FnMut(&str),
) -> Result<Catalog, String> {
    let config = Arc::new(file.config.clone());
    let filter = Arc::clone(PacketSealer::new(config, KeyRing::new(file.config.key.clone()), 0).filter());
    let (sender, mut requests) = mpsc::channel(1);
    let bootstrap = Mutex::new(Bootstrap::new(file, settings, stored, random(env)?));
    let acceptor = async {
        while let Some(StreamEvent::Request { data, reply }) = requests.recv().await {
            let Some((response, vote)) = lock(&bootstrap).serve(&data) else { continue };
            if !vote.is_empty() {
                store(&vote)?;
            }
            // A seed that has gone asks again.
            let _ = reply.send(response);
        }
        io::Result::Ok(())
    };
    tokio::select! {
        biased;
        result = propose(env, &bootstrap, file, on_wait) => result,
        Err(error) = acceptor => Err(format!("cannot store the vote on the founders: {error}")),
        () = serve(watch::channel(filter).1, sender) => unreachable!("it never ends"),
    }
}

/// Runs rounds until this server has a catalog.
async fn propose(
    env: &dyn Environment,
    bootstrap: &Mutex<Bootstrap<'_>>,
    file: &JoinConfig,
    mut on_wait: impl FnMut(&str),
) -> Result<Catalog, String> {
    loop {
        let lookup = resolve(env, &file.members).await;
        let mut step = lookup.map_or_else(BootstrapStep::Wait, |seeds| lock(bootstrap).begin_round(&seeds));
        while let BootstrapStep::Ask(frames) = step {
            let exchanges = frames.into_iter().map(|(to, frame)| response(to, env.exchange(to, frame)));
            let all = tokio::task::JoinSet::from_iter(exchanges).join_all().await;
            step = lock(bootstrap).on_responses(&Vec::from_iter(all.into_iter().flatten()));
        }
        let mut joiner = Joiner::new(&file.config, &file.entry, random(env)?);
        let deadline = Instant::now() + 3 * stream::EXCHANGE_TIMEOUT;
        match step {
            BootstrapStep::Found(catalog) => return Ok(*catalog),
            BootstrapStep::Wait(why) => on_wait(&why),
            BootstrapStep::Join(at) => match try_member(env, at, &mut joiner, deadline).await? {
                JoinAttempt::Joined(catalog) => return Ok(*catalog),
                JoinAttempt::Unreachable(error) => on_wait(&format!("{at} does not answer: {error}")),
                JoinAttempt::Failed(why) => on_wait(&format!("{at}: {why}")),
            },
            _ => unreachable!("all requests were sent"),
        }
        // Rivals must not come back at the same time.
        sleep(RETRY_DELAY / 2 + RETRY_DELAY * u32::from(random::<1>(env)?[0]) / 256).await;
    }
}

/// Returns a seed's response, which is empty if it has only accepted the connection; none if it is down.
async fn response(
    to: SocketAddr,
    exchange: BoxFuture<'_, io::Result<Vec<u8>>>,
) -> Option<(SocketAddr, Vec<u8>)> {
    let response = exchange.await;
    let is_down = |error: &io::Error| error.kind() != ErrorKind::UnexpectedEof && !StuckExchange::is(error);
    (!response.as_ref().is_err_and(is_down)).then(|| (to, response.unwrap_or_default()))
}
