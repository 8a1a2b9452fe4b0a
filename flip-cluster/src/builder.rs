//! The settings of a member.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::path::PathBuf;
use std::time::Duration;

use flip_core::internal::{MEMBER_FACT, ZONE_FACT};

use crate::agent::{AgentHandle, AgentRef, Settings};
use crate::cluster::Cluster;
use crate::error::Error;
use crate::profile::Profile;
use crate::test::Network;

/// The settings of a member. All processes can have the same; none is the first.
#[derive(Clone)]
#[must_use = "a builder does nothing until `join` is awaited"]
pub struct Builder(Settings);

impl Cluster {
    /// Begins the settings for the cluster of this name. Its secret encrypts and authenticates all
    /// traffic: use 64 random hexadecimal digits, as from `openssl rand -hex 32`. Any other text
    /// counts as a passphrase.
    pub fn builder(name: impl Into<String>, secret: impl AsRef<[u8]>) -> Builder {
        Builder(Settings {
            name: name.into(),
            secret: secret.as_ref().to_vec(),
            ..Builder::default_settings()
        })
    }

    /// Begins the settings of a server of this config file, which is the daemon's: one that lists
    /// the servers, or one for joining. It needs the feature `file`. [`Builder::join`] reads the
    /// file, and reports its errors; its warnings go to the log.
    ///
    /// The program gives each system with `"alive": "native"` its handlers, by [`Cluster::system`].
    /// The file's addresses, scripts and checks need no code, but the features `ip`, `lua` and
    /// `checks`.
    ///
    /// ```no_run
    /// # use flip::{BoxError, Lease};
    /// # async fn alive(_: Lease<String>) -> Result<(), BoxError> { Ok(()) }
    /// # async fn down(_: Lease<String>, (): ()) -> Result<(), BoxError> { Ok(()) }
    /// # async fn run() -> Result<(), BoxError> {
    /// let cluster = flip::Cluster::from_file("cluster.json").id("app1").join().await?;
    /// cluster.system("tenants").serve(alive, down).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Without an [`id`](Builder::id), the file's `id` counts, or else the name or an address of
    /// this host. The [state dir](Builder::state_dir) is the daemon's by default.
    ///
    /// `seeds`, `profile`, `forget_after` and `priority` override the file. So do `bind`, `expect`
    /// and `votes` in a file for joining. `advertise`, `also_accept` and `recover_after` are
    /// refused.
    #[cfg(feature = "file")]
    pub fn from_file(path: impl AsRef<std::path::Path>) -> Builder {
        Builder(Settings { file: Some(path.as_ref().to_owned()), ..Builder::default_settings() })
    }

    /// Starts a cluster of this process alone, for a laptop or a test. It opens no socket, so there
    /// is no other member to wait for, and its handlers start at once. It runs as a task of the
    /// caller's runtime, so it follows paused time, and ends with that runtime: tests cannot share
    /// one. A breakpoint ends no lease.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), flip::Error> {
    /// let cluster = flip::Cluster::local().await?;
    /// let billing = cluster.singleton("billing", |lease| async move { lease.revoked().await }).await?;
    /// assert_eq!(billing.wait_for_owner(&"billing".to_owned()).await?, cluster.me());
    /// # cluster.leave().await }
    /// ```
    ///
    /// # Errors
    /// If the system has no random bytes.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn local() -> Result<Self, Error> {
        // Without sockets, the secret protects nothing. In the form of a key, it needs no slow
        // derivation.
        let Builder(settings) = Self::builder("local", "01".repeat(32)).id("local");
        Builder(Settings { is_standalone: true, ..settings }).join().await
    }
}

impl Builder {
    fn default_settings() -> Settings {
        Settings { tags: BTreeMap::from([(MEMBER_FACT.into(), String::new())]), ..Settings::default() }
    }

    /// Accepts messages under a second secret too. It changes the secret in three rolling updates,
    /// of which each has to end before the next begins:
    ///
    /// | update | secret | `also_accept` |
    /// | --- | --- | --- |
    /// | 1 | old | new |
    /// | 2 | new | old |
    /// | 3 | new | |
    ///
    /// An empty text counts as none, so that it can come from a variable that is usually empty.
    pub fn also_accept(mut self, secret: impl AsRef<[u8]>) -> Self {
        self.0.accepted_secret = secret.as_ref().to_vec();
        self
    }

    /// Sets the IP address and port to listen on, by UDP and TCP. The default is `0.0.0.0:2200`.
    /// With port 0, the kernel chooses one.
    pub fn bind(mut self, addr: impl Display) -> Self {
        self.0.bind = Some(addr.to_string());
        self
    }

    /// Sets the address at which the others reach this member: an IP address, with or without a
    /// port. The default is the bound address; for `0.0.0.0` or `[::]`, the source address of the
    /// route to the seeds. That is a loopback address only if all seeds are.
    pub fn advertise(mut self, addr: impl Display) -> Self {
        self.0.advertise = Some(addr.to_string());
        self
    }

    /// Sets where to find the cluster: addresses or DNS names, with port 2200 unless they have one.
    /// All addresses of a name count. Give every process the same seeds, in any order, and also a
    /// seed its own address. An empty list is logged as a warning, because each process would lead
    /// a cluster of its own.
    ///
    /// If no seed is in a cluster, the seeds bootstrap one by a vote. Without seeds, the process
    /// bootstraps one alone; [`Cluster::local`] does that faster. **Use three seeds or a
    /// [state dir](Self::state_dir) in production:** a sole seed that restarts without one, while
    /// it is cut off, bootstraps a second cluster. Seeds listen for their former cluster for 1 s
    /// before they bootstrap a new one, and a sole seed admits others after 4 s.
    pub fn seeds(mut self, seeds: impl IntoIterator<Item: Display>) -> Self {
        self.0.seeds = seeds.into_iter().map(|seed| seed.to_string().trim().to_owned()).collect();
        self.0.seeds.retain(|seed| !seed.is_empty());
        self.0.has_empty_seed_list = self.0.seeds.is_empty();
        self
    }

    /// Sets how many seeds bootstrap the cluster. The default is 3, because a DNS name may show
    /// only some processes at first; or fewer, if fewer seeds are listed and all are IP addresses.
    pub const fn expect(mut self, seeds: usize) -> Self {
        self.0.expect = Some(seeds);
        self
    }

    /// Sets the member's unique name: up to 64 letters, digits, `.`, `_` and `-`. The default is
    /// made from its address, as in `10.0.0.4-2200`.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.0.id = Some(id.into());
        self
    }

    /// Adds a tag that the other members can read, such as the port of your own service. A member
    /// may have 31 tags, with about 850 bytes in all. A key has up to 48 letters, digits, spaces,
    /// `.`, `_`, `-` and `/`.
    pub fn tag(mut self, key: impl Into<String>, value: impl Display) -> Self {
        self.0.tags.insert(key.into(), value.to_string());
        self
    }

    /// Names the zone, rack or machine of this member, as its [tag](Self::tag) `zone`. The voters
    /// are spread over the zones. A member without one counts as being in its /24 or /64.
    pub fn zone(self, name: impl Into<String>) -> Self {
        self.tag(ZONE_FACT, name.into())
    }

    /// Sets the timing of a new cluster. A process that joins takes the cluster's, and logs a
    /// warning if that differs. So a rolling update does not change it.
    pub const fn profile(mut self, profile: Profile) -> Self {
        self.0.profile = Some(profile);
        self
    }

    /// Sets this member's priority, as the key of a server does: a lower number comes first, and
    /// members without one come last. Where a system's items cannot be spread evenly, the first
    /// members get one more. So a [singleton](Cluster::singleton) moves to the first one that is
    /// up.
    pub const fn priority(mut self, priority: u32) -> Self {
        self.0.priority = Some(priority);
        self
    }

    /// Sets when a new cluster forgets a dead member; the default is 30 s.
    /// A forgotten member that is still running joins again by itself.
    pub const fn forget_after(mut self, delay: Duration) -> Self {
        self.0.forget_after = Some(delay);
        self
    }

    /// Lets the cluster get its quorum back by itself after most voters were lost for good, as the
    /// pods of a Deployment are. If the [seeds](Self::seeds)' DNS name has not listed them for this
    /// long, and all addresses that it does list agree, the members go on without them, with higher
    /// tokens. Set it on every member.
    ///
    /// **This trusts DNS as a first start does.** If voters that it no longer lists still run
    /// on the other side of a partition, each item has two holders until it heals. By default, the
    /// members wait for [`force_quorum`](Cluster::force_quorum).
    pub const fn recover_after(mut self, delay: Duration) -> Self {
        self.0.recover_after = Some(delay);
        self
    }

    /// With `false`, this member never gets a vote, and gives up one that it has from the bootstrap.
    /// Use it for members that may all fail at once, such as those on spot instances. The cluster
    /// then loses its quorum if all other members stop without a [state dir](Self::state_dir).
    ///
    /// By default, up to five members that [run](crate::SystemBuilder::run) a system vote. Members
    /// that only observe vote while there are fewer than three of those.
    pub const fn votes(mut self, votes: bool) -> Self {
        self.0.votes = Some(votes);
        self
    }

    /// Gives this member's items to others while the runtime that called [`join`](Self::join) has
    /// run no new task for this long, as after a deadlock. Its handlers get no time to finish. The
    /// items return when the runtime runs again.
    ///
    /// By default they stay, because flip renews their leases on a thread of its own.
    pub const fn deadlock_timeout(mut self, limit: Duration) -> Self {
        self.0.deadlock_timeout = Some(limit);
        self
    }

    /// Stores the member's state in a folder below `dir`, named after its [id](Self::id). Then the
    /// cluster and its items survive a restart of all members at once. By default nothing is
    /// stored, except with `Cluster::from_file`. That uses the daemon's state dir:
    /// `$STATE_DIRECTORY` under systemd, /var/lib/flip for root, and else ~/.local/state/flip. If a
    /// server of another cluster has the same id there, the folder's name gets a number, as in
    /// `app1~2`.
    ///
    /// A member without an `id` keeps its first one at a new address, if `dir` has no other
    /// member's folder.
    pub fn state_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.0.state_dir = Some(dir.into());
        self
    }

    /// Runs the member on a virtual network instead of sockets, for tests. It has no use for
    /// [`advertise`](Self::advertise). Of a config file, only the native systems run there, and the
    /// state dir has no default.
    pub fn network(mut self, network: &Network) -> Self {
        self.0.network = Some(network.clone());
        self
    }

    /// Starts the member on a thread of its own, and returns when it is in the cluster. A server
    /// that its file lists is in it at once, and gets items when it has a quorum.
    ///
    /// While the seeds do not answer, or have another name or secret, it keeps trying, and logs the
    /// reason as a `tracing` warning. To give up, drop the future, as [`tokio::time::timeout`]
    /// does.
    ///
    /// # Errors
    /// If a setting is not valid, the port or the state dir is in use, or the cluster refuses the
    /// id.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn join(self) -> Result<Cluster, Error> {
        Ok(Cluster(AgentRef::new(AgentHandle::spawn(self.0).await?)))
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { file, name, bind, seeds, .. } = &self.0;
        f.debug_struct("Builder")
            .field("file", file)
            .field("name", name)
            .field("bind", bind)
            .field("seeds", seeds)
            .finish_non_exhaustive()
    }
}
