//! This process as a member.

use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use flip_core::Command;
use flip_runtime::driver::CommandError;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::agent::{AgentRef, Request};
use crate::error::{Error, ErrorKind};
use crate::health::Health;
use crate::lease::Lease;
use crate::member::{Changes, Member};
use crate::message::{Message, Messages};
use crate::system::{Item, Shard, System};

/// This process as a member of a cluster. Cheap to clone.
///
/// Call [`leave`](Self::leave) before the process ends. Dropping the last clone, and the last
/// [`System`], is like a crash: flip logs a warning, and the others take over when its leases have
/// run out.
#[derive(Clone)]
pub struct Cluster(pub(crate) AgentRef);

impl Cluster {
    /// Returns this process.
    #[must_use]
    pub fn me(&self) -> Member {
        self.0.membership.load().me.clone().expect("`join` returns after the first snapshot")
    }

    /// Returns a handle that does not keep this process a member, and neither do its clones and its
    /// systems. Give it to handlers: the member owns those, so with a plain clone in one, it would
    /// outlive your last handle.
    #[must_use]
    pub fn weak(&self) -> Self {
        Self(self.0.weak())
    }

    /// Returns the members that are up, this process included, ordered by id. It never waits. After
    /// [`leave`](Self::leave), the list no longer changes.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.0.membership.load().members.values().cloned().collect()
    }

    /// Returns the changes of the members, beginning with those that are up.
    pub fn changes(&self) -> Changes {
        let (sender, wakeups) = mpsc::channel(1);
        self.0.send(Request::WatchMembers(sender));
        Changes { current: Arc::clone(&self.0.membership), wakeups, known: Arc::default(), queued: [].into() }
    }

    /// Returns the state of this member, for a readiness probe. It never waits.
    #[must_use]
    pub fn health(&self) -> Health {
        Health::clone(&self.0.health.load())
    }

    /// Returns metrics in the text format of Prometheus, to be put in front of your own. They have
    /// the names and labels of the daemon's, such as `flip_quorum_seen`, `flip_items` and
    /// `flip_moves_total`.
    ///
    /// # Errors
    /// If this process is no longer a member.
    pub async fn metrics(&self) -> Result<String, Error> {
        self.0.metrics().await
    }

    /// Adds a [tag](crate::Builder::tag) to this member, or changes it.
    ///
    /// # Errors
    /// If the key is not valid, or the tags would be too long.
    pub async fn set_tag(&self, key: impl Into<String>, value: impl Display) -> Result<(), Error> {
        let key = key.into();
        match self.0.command(Command::SetFact { key: key.clone(), value: Some(value.to_string()) }).await {
            Ok(_) => self.0.wait_for_snapshot().await,
            Err(CommandError::Refused(_)) => Err(Error::of_tag(&key)),
            Err(error) => Err(self.0.command_error(error, ErrorKind::InvalidInput)),
        }
    }

    /// Runs `handler` on one of the members that call this with the same name: the leader. It stays
    /// there until that member leaves or dies, unless another has a better
    /// [priority](crate::Builder::priority).
    ///
    /// # Errors
    /// As [`Cluster::spread`].
    pub async fn singleton<F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &str,
        handler: impl Fn(Lease<String>) -> F + Send + Sync + 'static,
    ) -> Result<System<String>, Error> {
        self.system(name).singleton().run_infallible(handler).await
    }

    /// Like [`Cluster::singleton`], for a handler that uses `?`. If it keeps failing,
    /// [another member leads](crate::SystemBuilder::run).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), flip::Error> {
    /// # let cluster = flip::Cluster::local().await?;
    /// let billing = cluster.try_singleton("billing", |lease| async move {
    ///     let batch: u32 = "100".parse()?;
    ///     println!("billing {batch} orders with token {}", lease.token());
    ///     lease.revoked().await;
    ///     Ok(())
    /// });
    /// # billing.await?; cluster.leave().await }
    /// ```
    ///
    /// # Errors
    /// As [`Cluster::spread`].
    pub async fn try_singleton<F>(
        &self,
        name: &str,
        handler: impl Fn(Lease<String>) -> F + Send + Sync + 'static,
    ) -> Result<System<String>, Error>
    where
        F: Future<Output = Result<(), Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
    {
        self.system(name).singleton().run(handler).await
    }

    /// Like [`Cluster::spread`], for `count` shards. [`System::owner_of`] finds the owner of a key.
    ///
    /// # Errors
    /// As [`Cluster::spread`], and if `count` is zero or the cluster has this system with another
    /// count.
    pub async fn shards<F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &str,
        count: u32,
        handler: impl Fn(Lease<Shard>) -> F + Send + Sync + 'static,
    ) -> Result<System<Shard>, Error> {
        self.system(name).shards(count).run_infallible(handler).await
    }

    /// Spreads up to 10,000 items evenly over the members that call this with the same name, and
    /// runs `handler` for each item that this member owns. When members come or go, few items move.
    ///
    /// Listed items that the cluster lacks are added, and none is removed. For items that come and
    /// go, list none, and use [`System::add`] and [`System::remove`].
    ///
    /// Each handler is a task on the runtime that called [`join`](crate::Builder::join). If it ends
    /// or panics before its lease is [revoked](Lease::revoked), it starts again a second later. If
    /// it keeps panicking, [another member gets the item](crate::SystemBuilder::run). If the lease
    /// runs out, its future is dropped. [`Cluster::system`] has further settings.
    ///
    /// # Errors
    /// If the name or an item is not valid, or this process has used the name already. A name has
    /// up to 64 letters, digits, `.`, `_` and `-`. Also if the cluster lacks a part of the system,
    /// and no majority of the voters has stored it within 30 s.
    pub async fn spread<T: Item, F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &str,
        items: impl IntoIterator<Item = T>,
        handler: impl Fn(Lease<T>) -> F + Send + Sync + 'static,
    ) -> Result<System<T>, Error> {
        self.system(name).items(items).run_infallible(handler).await
    }

    /// Sends a message to all other members, as one datagram each. It may be lost or overtaken, and
    /// never arrives twice. A member accepts 200 a second from each sender.
    ///
    /// # Errors
    /// If topic and content have more than 999 bytes together, or this process is no longer a
    /// member.
    pub fn broadcast(&self, topic: &str, bytes: impl AsRef<[u8]>) -> Result<(), Error> {
        let data = Message::encode(topic, bytes.as_ref())?;
        let is_sent = self.0.send(Request::Broadcast(data));
        if is_sent { Ok(()) } else { Err(self.0.stopped_error()) }
    }

    /// Returns the messages that other members [broadcast](Self::broadcast) from now on.
    pub fn messages(&self) -> Messages {
        let (sender, receiver) = mpsc::channel(Messages::CAPACITY);
        self.0.send(Request::WatchMessages(sender));
        Messages(receiver)
    }

    /// Moves all items away from the member or daemon with this id, as `flip drain` does. It gets
    /// none until [`undrain`](Self::undrain). This returns when the moves have begun.
    ///
    /// # Errors
    /// If the cluster has no such server, or this process is no longer a member.
    pub async fn drain(&self, member: &str) -> Result<(), Error> {
        self.command(Command::Drain { server: member.to_owned() }).await
    }

    /// Lets a [drained](Self::drain) member or daemon have items again.
    ///
    /// # Errors
    /// As [`Cluster::drain`].
    pub async fn undrain(&self, member: &str) -> Result<(), Error> {
        self.command(Command::Undrain { server: member.to_owned() }).await
    }

    async fn command(&self, command: Command) -> Result<(), Error> {
        let result = self.0.command(command).await;
        result.map(drop).map_err(|error| self.0.command_error(error, ErrorKind::InvalidInput))
    }

    /// Makes the cluster go on without the voters that do not answer. Call it on one member, when
    /// the log says `no quorum` and you know that these voters are gone for good. With a quorum, it
    /// changes nothing.
    ///
    /// Leases are granted again after a few seconds, with higher tokens. Items that only the
    /// missing voters knew are missing until one of them returns. **If those voters still run
    /// on the other side of a partition, each item has two holders** until it heals.
    ///
    /// # Errors
    /// [`TimedOut`](ErrorKind::TimedOut) if most [seeds](crate::Builder::seeds) do not answer,
    /// besides the missing voters and the members that have left, or if one of them still has a
    /// quorum. Nothing has changed then, and the text names them. It also fails if this process is
    /// leaving, or cannot store the new voters.
    pub async fn force_quorum(&self) -> Result<(), Error> {
        let vouches_for_seeds = false;
        self.0.force_quorum(vouches_for_seeds).await
    }

    /// Like [`force_quorum`](Self::force_quorum), without asking the seeds. Call it if that has
    /// named seeds of which you know that they are down. **If the cluster still runs there, each
    /// item has two holders** until the partition heals.
    ///
    /// # Errors
    /// If this process is leaving, or cannot store the new voters.
    pub async fn force_quorum_without_seeds(&self) -> Result<(), Error> {
        let vouches_for_seeds = true;
        self.0.force_quorum(vouches_for_seeds).await
    }

    /// Revokes all leases, waits for the handlers, hands over this member's vote, and leaves. The
    /// port is free afterwards. If the future is dropped, the process still leaves.
    ///
    /// # Errors
    /// If the handover took too long, or this member had stopped before because of an error. Also
    /// if a handler of [`SystemBuilder::run`](crate::SystemBuilder::run) has failed or was dropped
    /// before it had finished; for other handlers, that is only logged. This process is no member
    /// afterwards in any case.
    pub async fn leave(&self) -> Result<(), Error> {
        self.0.leave().await
    }

    /// Waits for SIGTERM or SIGINT, and then [leaves](Self::leave). systemd and Kubernetes stop a
    /// process with SIGTERM. From the first poll on, these signals no longer end the process by
    /// themselves. A second signal, half a second or more after the first, ends the membership at
    /// once, as a crash would.
    ///
    /// It also returns if this member stops for another reason.
    ///
    /// # Errors
    /// As [`Cluster::leave`], after a second signal, and if the signals cannot be caught.
    pub async fn leave_on_signal(&self) -> Result<(), Error> {
        let mut signals = StopSignals::new()?;
        tokio::select! {
            () = signals.next() => {}
            result = self.0.stopped() => return result,
        }

        tokio::select! {
            biased;
            result = self.leave() => result,
            () = signals.repeated() => {
                self.0.send(Request::Abort);
                self.0.stopped().await?;
                Err(Error::new(ErrorKind::Unfinished, "a second signal came before all handlers had returned"))
            }
        }
    }
}

struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn new() -> Result<Self, Error> {
        let terminate = signal(SignalKind::terminate()).map_err(Error::io)?;
        let interrupt = signal(SignalKind::interrupt()).map_err(Error::io)?;
        Ok(Self { terminate, interrupt })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Waits for a signal that is no echo of the one just received. A wrapper such as `sudo` may
    /// pass on a signal that this process has also got directly.
    async fn repeated(&mut self) {
        const ECHO_PERIOD: Duration = Duration::from_millis(500);

        let first_at = Instant::now();
        loop {
            self.next().await;
            if first_at.elapsed() >= ECHO_PERIOD {
                return;
            }
        }
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("me", &self.me()).finish_non_exhaustive()
    }
}
