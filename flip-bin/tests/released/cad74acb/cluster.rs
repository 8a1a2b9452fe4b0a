//! Uses the public items of flip-cluster 0.1.5. The next release must compile and run this file unchanged. It
//! opens no socket, writes only below the temporary directory, and prints `ok`.
//!
//! It needs edition 2024, flip-cluster, futures-core, serde_json, and tokio with the features `full` and `test-util`. The
//! scenes on a virtual network run under tokio's paused clock, so it takes a few seconds.
#![allow(warnings, reason = "it is never edited")]
#![cfg_attr(rustfmt, rustfmt_skip)]

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt::{self, Debug, Display};
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::num::ParseIntError;
use std::panic::{Location, RefUnwindSafe, UnwindSafe};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flip::test::Network;
use flip::{
    Builder, Change, Changes, Cluster, Error, ErrorKind, Health, Item, Lease, Member, Message, Messages,
    Owners, Profile, Shard, System, SystemBuilder, Token,
};
use futures_core::Stream;
use tokio::time::{sleep, timeout};

const SEEDS: [&str; 3] = ["10.0.0.1", "10.0.1.1", "10.0.2.1"];
const OLD_SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const NEW_SECRET: &str = "fedcba9876543210fedcba9876543210fedcba9876543210fedcba9876543210";

/// An item with no more than `Item` asks for. Its error has no trait at all.
struct Room(u16);
struct NotARoom;

impl Display for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "room-{}", self.0)
    }
}

impl FromStr for Room {
    type Err = NotARoom;

    fn from_str(text: &str) -> Result<Self, NotARoom> {
        text.strip_prefix("room-").and_then(|number| number.parse().ok()).map(Self).ok_or(NotARoom)
    }
}

/// The error of a handler needs `Display` and nothing else, not even `Send`.
struct Failure(std::marker::PhantomData<*const ()>);

impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the flush failed")
    }
}

/// What only has to compile.
#[allow(dead_code)]
mod signatures {
    use super::*;

    macro_rules! all {
        ($($type:ty),+ => $($bounds:tt)+) => {{
            fn check<T: $($bounds)+>() {}
            $(check::<$type>();)+
        }};
    }

    fn traits() {
        all!(Builder, Change, Changes, Cluster, Error, ErrorKind, Health, Lease<Shard>, Member, Message,
            Messages, Network, Owners<Room>, Profile, Shard, System<Room>, SystemBuilder<Room>, Token
            => Debug + Send + Sync + Unpin + 'static);
        all!(Builder, Change, Cluster, Error, Health, Lease<String>, Member, Message, Network, System<Room>
            => Clone);
        all!(Change, Error, Member, Shard, Token => Display);
        all!(Change, Health, Member => Eq);
        all!(ErrorKind, Profile, Shard, Token => Copy + Eq + Hash);
        all!(Shard, Token => Ord);
        all!(Change, Error, Health, Member, Message, Network => UnwindSafe + RefUnwindSafe);
        all!(Lease<Room> => Send + Sync);
        all!(Profile => Default);
        all!(Error => std::error::Error);
        all!(Shard => FromStr<Err = ParseIntError>);
        all!(Changes => Stream<Item = Change>);
        all!(Messages => Stream<Item = Message>);
        all!(Owners<Room> => Stream<Item = (Room, Option<Member>)>);
        all!(IpAddr, Room, Shard, String, u64 => Item);
    }

    fn item_implies<T: Item>() {
        all!(T => Display + FromStr + Send + Sync + 'static);
    }

    fn item_follows<T: Display + FromStr + Send + Sync + 'static>() {
        all!(T => Item);
    }

    const fn const_setters(builder: Builder, time: Duration) -> Builder {
        builder.expect(3).profile(Profile::Wan).forget_after(time).recover_after(time).deadlock_timeout(time)
    }

    const fn const_limits<T: Item>(system: SystemBuilder<T>, time: Duration) -> SystemBuilder<T> {
        system.grace(time).warm_up(time)
    }

    const fn const_getters<T>(lease: &Lease<T>, token: Token, error: &Error, message: &Message) {
        let _: (&T, u64, ErrorKind, &Member) = (lease.item(), token.get(), error.kind(), message.from());
    }

    fn arguments(text: String, addr: SocketAddr, net: &Network) -> [Builder; 3] {
        net.dns(&text, [addr.ip()]);
        net.split(vec![addr]);
        [
            Cluster::builder("a", "b").also_accept("c").bind("d").advertise("e").id("f").zone("g").state_dir("h"),
            Cluster::builder(&text, [0_u8; 32])
                .also_accept([1_u8; 32])
                .bind(addr)
                .advertise(addr.ip())
                .seeds([addr])
                .state_dir(Path::new("h")),
            Cluster::builder(text.clone(), vec![0_u8])
                .also_accept(&text)
                .seeds(text.split(','))
                .id(text.clone())
                .zone(text.clone())
                .tag(text, addr)
                .state_dir(PathBuf::new()),
        ]
    }

    fn sendable<T>(_: impl Future<Output = T> + Send) {}

    fn futures(builder: Builder, cluster: &Cluster, rooms: &System<Room>, lease: &Lease<Room>) {
        let _: tokio::task::JoinHandle<Result<Cluster, Error>> = tokio::spawn(builder.join());
        let _: tokio::task::JoinHandle<Result<Cluster, Error>> = tokio::spawn(Cluster::local());
        // A `SystemBuilder` borrows neither the cluster nor its name.
        let _ = tokio::spawn(cluster.system(&String::new()).replaces(&String::new()).observe());
        sendable::<Result<System<String>, Error>>(cluster.singleton("a", hold));
        sendable::<Result<System<Shard>, Error>>(cluster.shards("a", 1_u32, hold));
        sendable::<Result<System<Room>, Error>>(cluster.spread("a", Vec::new(), hold));
        sendable::<Result<System<String>, Error>>(cluster.system("a").run(try_hold));
        sendable::<Result<System<Shard>, Error>>(cluster.system("a").shards(1_u32).run(try_hold));
        sendable::<Result<System<Room>, Error>>(cluster.system("a").items([Room(1)]).observe());
        sendable::<Result<String, Error>>(cluster.metrics());
        sendable::<Result<(), Error>>(cluster.set_tag(String::new(), 1));
        sendable::<Result<(), Error>>(cluster.force_quorum());
        sendable::<Result<(), Error>>(cluster.leave());
        sendable::<Result<(), Error>>(cluster.leave_on_signal());
        sendable::<Result<(), Error>>(rooms.add(Room(1)));
        sendable::<Result<(), Error>>(rooms.remove(&Room(1)));
        sendable::<Result<Member, Error>>(rooms.wait_for_owner(&Room(1)));
        sendable::<Option<(Room, Option<Member>)>>(rooms.owners().next());
        sendable::<()>(lease.revoked());
        sendable::<Option<Change>>(cluster.changes().next());
        sendable::<Option<Message>>(cluster.messages().next());
        let (_, _): ((), ()) = (lease.ready(), lease.resign());
        let _: Option<Lease<Room>> = rooms.lease(&Room(1));
    }

    /// These rely on inference, on deref coercion or on the number of type parameters.
    async fn handlers(cluster: &Cluster, name: Arc<str>) -> Result<(), Error> {
        cluster.singleton::<_>(&name, |lease| async move { println!("{}", lease.item().len()) }).await?;
        cluster.singleton("a", async |lease: Lease<String>| lease.revoked().await).await?;
        cluster.shards::<_>("a", 1, |_| std::future::pending()).await?;
        cluster.spread::<u64, _>("a", [], |lease| Box::pin(hold(lease))).await?;
        cluster.system(&name).run::<_, std::io::Error>(|_| async { Ok(()) }).await?;
        cluster.system("a").items::<u64>([]).run(|_| async { Err::<(), _>("a text") }).await?;
        cluster.system("a").run(|_| async { Ok::<(), Box<dyn std::error::Error>>(()) }).await?;
        Ok(())
    }

    fn fields_and_variants(health: Health, change: Change) -> Option<Member> {
        let Health { is_ready, has_quorum, voters, voters_up, starting, failing, .. } = health;
        let _: ([bool; 2], [usize; 4]) = ([is_ready, has_quorum], [voters, voters_up, starting, failing]);
        let _ = [Profile::Fast, Profile::Balanced, Profile::Lan, Profile::Wan];
        let _ = [
            ErrorKind::InvalidInput,
            ErrorKind::Io,
            ErrorKind::Conflict,
            ErrorKind::TimedOut,
            ErrorKind::Stopped,
            ErrorKind::Unfinished,
        ];
        match change {
            Change::Joined(it) | Change::Updated(it) | Change::Left(it) | Change::Died(it) => Some(it),
            Change::Isolated | Change::Reconnected => None,
            _ => None,
        }
    }
}

#[allow(dead_code)]
mod routing {
    use super::*;
    use flip::test::TestLease;
    use flip::{Local, Router};
    use std::io;
    use std::ops::Deref;

    /// A state needs no trait besides `Send` and `Sync`.
    struct Opaque;

    macro_rules! all {
        ($($type:ty),+ => $($bounds:tt)+) => {{
            fn check<T: $($bounds)+>() {}
            $(check::<$type>();)+
        }};
    }

    fn traits() {
        all!(Router<Shard, Opaque>, Local<Shard, Opaque>, TestLease => Debug + Send + Sync + Unpin + 'static);
        all!(Router<Shard, Opaque> => Clone);
        all!(Local<Shard, Opaque> => Deref<Target = Opaque>);
        all!(Member => Hash + Ord);
    }

    const fn constants<T: Item, S>(builder: Builder, router: &Router<T, S>) -> (Builder, &System<T>) {
        (builder.votes(true), router.system())
    }

    fn sendable<T>(_: impl Future<Output = T> + Send) {}

    fn futures(cluster: &Cluster, router: &Router<Shard, Opaque>) {
        let load = |_| async { Ok::<_, io::Error>(Opaque) };
        let save = |_, _: Opaque| async { Ok(()) };
        sendable::<Result<Router<Shard, Opaque>, Error>>(cluster.system("a").shards(1).serve(load, save));
        sendable::<Result<Router<String, Opaque>, Error>>(
            cluster.system("a").serve(|_| async { Err("a text") }, |_, _| async { Ok(()) }),
        );
        sendable::<Result<u8, Error>>(router.route(&Shard(0), |_| async { 1 }, |_| async { Err("a text") }));
        sendable::<Result<(), Error>>(router.system().stop());
        sendable::<Result<(), Error>>(cluster.force_quorum_without_seeds());
        let _: (Cluster, System<Shard>, Vec<Shard>) = (cluster.weak(), router.system().weak(), router.system().items());
        let _: Option<Local<Shard, Opaque>> = router.local(&Shard(0));
    }
}

#[allow(dead_code)]
mod readiness {
    use super::*;
    use flip::NotReady;

    fn traits() {
        fn check<T: Clone + Debug + Display + Eq + Send + Sync + Unpin + 'static>() {}
        check::<NotReady>();
    }

    fn reasons(cluster: &Cluster) -> Option<(String, String, usize)> {
        let reason: Option<NotReady> = cluster.health().not_ready;
        match reason? {
            NotReady::FailedItem { system, item, .. } => Some((system, item, 0)),
            NotReady::TooFewItems { system, served, share, .. } => Some((system, String::new(), share - served)),
            NotReady::NoMember | NotReady::NoQuorum | NotReady::RuntimeBlocked | NotReady::Declaring => None,
            _ => None,
        }
    }

    fn sendable<T>(_: impl Future<Output = T> + Send) {}

    fn futures(cluster: &Cluster) {
        sendable::<Result<System<String>, Error>>(cluster.try_singleton("a", |_| async { Err("a text".into()) }));
    }

    fn gateway(system: &System<Shard>, lease: &Lease<Shard>) {
        sendable::<Result<u8, Error>>(system.forward(&Shard(0), |_: Member| async { Err("a text") }));
        let _: (bool, Vec<(String, Error)>, bool) = (system.contains(&Shard(0)), system.failing(), lease.has_time_to_finish());
    }

    fn stored(token: Token) -> serde_json::Result<(Token, Shard)> {
        serde_json::from_str(&serde_json::to_string(&(token, Shard(0)))?)
    }
}

async fn hold<T>(lease: Lease<T>) {
    lease.revoked().await;
}

async fn try_hold<T>(lease: Lease<T>) -> Result<(), Infallible> {
    lease.revoked().await;
    Ok(())
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[track_caller]
fn soon<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = Location::caller();
    async move { timeout(secs(90), future).await.unwrap_or_else(|_| panic!("timed out at {caller}")) }
}

#[track_caller]
fn until(test: impl Fn() -> bool) -> impl Future<Output = ()> {
    soon(async move {
        while !test() {
            sleep(Duration::from_millis(20)).await;
        }
    })
}

#[track_caller]
fn sees(changes: &mut Changes, wanted: Change) -> impl Future<Output = ()> {
    soon(async move { while changes.next().await.expect("it is still a member") != wanted {} })
}

#[track_caller]
fn kind<T: Debug>(result: Result<T, Error>) -> ErrorKind {
    result.expect_err("it must fail").kind()
}

fn seed(net: &Network, at: usize) -> Builder {
    Cluster::builder("hotel", OLD_SECRET).bind(SEEDS[at]).seeds(SEEDS).network(net)
}

/// Starts three members, and returns when all of them vote.
async fn three(builder: impl Fn(usize) -> Builder) -> Result<[Cluster; 3], Error> {
    let all: [Cluster; 3] = tokio::try_join!(builder(0).join(), builder(1).join(), builder(2).join())?.into();
    until(|| all.iter().all(|it| it.members().len() == 3 && it.health().voters_up == 3)).await;
    sleep(secs(10)).await;
    Ok(all)
}

/// Members, tags, messages, a second secret, health and metrics.
async fn members() -> Result<(), Error> {
    let net = Network::new(1);
    net.loss(0.0);
    net.dns("hotel.test", SEEDS.map(|ip| ip.parse().expect("an address")));
    let builder = |at: usize| {
        let builder = seed(&net, at).seeds(["hotel.test"]).expect(3).also_accept(NEW_SECRET).tag("http", 8080);
        builder.zone(format!("rack-{at}")).profile(Profile::Fast).forget_after(secs(60)).deadlock_timeout(secs(30))
    };
    let [a, b, c] = three(builder).await?;
    assert_eq!(Profile::default(), Profile::Balanced);
    assert_eq!(kind(builder(0).join().await), ErrorKind::Io);
    assert_eq!(kind(builder(0).bind("10.0.0.9").id("no spaces").join().await), ErrorKind::InvalidInput);

    let me: Member = a.me();
    assert_eq!((me.id(), me.addr()), ("10.0.0.1-2200", SocketAddr::from(([10, 0, 0, 1], 2200))));
    assert_eq!((me.tag("http"), me.to_string()), (Some("8080"), me.id().to_owned()));
    assert_eq!(BTreeMap::from_iter(me.tags()), [("http", "8080"), ("zone", "rack-0")].into());

    let mut changes = a.changes();
    sees(&mut changes, Change::Joined(b.me())).await;
    b.set_tag("state", "warm").await?;
    sees(&mut changes, Change::Updated(b.me())).await;

    let mut messages = c.messages();
    sleep(Duration::from_millis(100)).await;
    a.broadcast("news", b"hello")?;
    let message = soon(messages.next()).await.expect("nothing is lost");
    assert_eq!((message.from(), message.topic(), message.bytes()), (&me, "news", &b"hello"[..]));
    assert_eq!(kind(a.broadcast("news", [0; 1000])), ErrorKind::InvalidInput);

    // The second step of a change of the secret.
    let rotated = Cluster::builder("hotel", NEW_SECRET).also_accept(OLD_SECRET).id("d").bind("10.0.3.1");
    let d = soon(rotated.seeds(SEEDS).profile(Profile::Fast).forget_after(secs(60)).network(&net).join()).await?;
    sees(&mut changes, Change::Joined(d.me())).await;

    let health = a.health();
    assert!(health.is_ready && health.has_quorum);
    assert_eq!((health.voters, health.voters_up, health.starting, health.failing), (3, 3, 0, 0));
    let metrics = a.metrics().await?;
    for line in [
        "flip_datagram_bytes_total counter",
        "flip_datagrams_refused_total counter",
        "flip_datagrams_total counter",
        "flip_hook_failures_total counter",
        "flip_items gauge",
        "flip_items_wrong gauge",
        "flip_leases_held gauge",
        "flip_leases_total counter",
        "flip_members gauge",
        "flip_moves_total counter",
        "flip_quorum_seen gauge",
        "flip_quorum_size gauge",
        "flip_stalls_total counter",
        "flip_view_changes_total counter",
    ] {
        assert!(metrics.contains(&format!("# TYPE {line}\n")), "{line}");
    }

    let (leaver, mut last) = (d.me(), d.changes());
    d.leave().await?;
    sees(&mut changes, Change::Left(leaver)).await;
    while last.next().await.is_some() {}
    assert_eq!((kind(d.broadcast("news", "")), kind(d.metrics().await)), (ErrorKind::Stopped, ErrorKind::Stopped));
    assert!(!d.health().is_ready);
    Ok(())
}

/// Shards, items, routing and a warm-up.
async fn systems() -> Result<(), Error> {
    let net = Network::new(2);
    let [a, b, c] = three(|at| seed(&net, at)).await?;

    let is_loaded = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_loaded);
    let serve = move |lease: Lease<Shard>| {
        let flag = Arc::clone(&flag);
        async move {
            until(|| flag.load(Ordering::SeqCst)).await;
            lease.ready();
            try_hold(lease).await
        }
    };
    let carts = a.system("carts").shards(16).warm_up(secs(60)).grace(secs(60)).run(serve).await?;
    let gateway = b.system("carts").shards(16).observe().await?;
    until(|| a.health().starting > 0).await;
    assert!(!a.health().is_ready && carts.lease(&Shard(0)).is_none() && gateway.owner_of("alice").is_none());
    is_loaded.store(true, Ordering::SeqCst);
    assert_eq!(soon(gateway.wait_for_owner(&Shard(12))).await?, a.me());

    let (mut owners, mut seen) = (gateway.owners(), BTreeSet::new());
    while seen.len() < 16 {
        let (shard, owner) = soon(owners.next()).await.expect("it is still a member");
        assert_eq!(owner, Some(a.me()));
        seen.insert(shard);
    }
    until(|| a.health().is_ready).await;
    assert_eq!((gateway.owner_of("alice"), gateway.owner(&Shard(0))), (Some(a.me()), Some(a.me())));
    assert!(carts.lease(&Shard(0)).is_some_and(|lease| lease.is_held() && *lease.item() == Shard(0)));

    // The hash of a key is fixed for ever.
    let hashes = [carts.shard_of("alice"), carts.shard_of(b"bob"), carts.shard_of(String::new())];
    assert_eq!(hashes, [12, 6, 15].map(Shard));
    assert_eq!(("5".parse(), Shard(5).0, Shard(5).to_string()), (Ok(Shard(5)), 5_u32, "5".to_owned()));
    assert_eq!(kind(c.shards("carts", 8, hold).await), ErrorKind::Conflict);
    assert_eq!(kind(c.shards("none", 0, hold).await), ErrorKind::InvalidInput);
    assert_eq!(kind(c.system("long").grace(secs(86_401)).run(try_hold).await), ErrorKind::InvalidInput);
    assert_eq!(kind(carts.add(Shard(16)).await), ErrorKind::InvalidInput);

    let rooms = a.spread("rooms", [Room(7)], hold).await?;
    let same = b.system("rooms").items([Room(8)]).run(try_hold).await?;
    rooms.add(Room(9)).await?;
    until(|| [7, 8, 9].iter().all(|number| same.owner(&Room(*number)).is_some())).await;
    same.remove(&Room(9)).await?;
    until(|| rooms.owner(&Room(9)).is_none()).await;

    // Another number of shards starts when the last member of the old one has left.
    let next = c.system("carts2").shards(4).replaces("carts").run(try_hold).await?;
    sleep(secs(10)).await;
    assert!(next.owner(&Shard(0)).is_none());
    a.leave().await?;
    assert_eq!(soon(next.wait_for_owner(&Shard(3))).await?, c.me());
    assert_eq!(kind(carts.wait_for_owner(&Shard(99)).await), ErrorKind::Stopped);
    Ok(())
}

/// A leader resigns, is cut off, and its successor is the only survivor.
async fn leader() -> Result<(), Error> {
    let net = Network::new(3);
    let mut all = Vec::new();
    for cluster in three(|at| seed(&net, at)).await? {
        let billing = cluster.singleton("billing", hold).await?;
        all.push((cluster, billing));
    }
    let name = "billing".to_owned();
    let held = |all: &[(Cluster, System<String>)]| all.iter().find_map(|(_, billing)| billing.lease(&name));

    until(|| held(&all).is_some()).await;
    let first = held(&all).expect("a leader");
    let token: Token = first.token();
    assert!(i64::try_from(token.get()).is_ok() && token.to_string() == token.get().to_string());
    first.ready();
    first.resign();
    soon(first.revoked()).await;
    until(|| held(&all).is_some_and(|next| next.token() > token)).await;
    assert!(!first.is_held());

    let second = held(&all).expect("a leader");
    all.sort_by_key(|(_, billing)| billing.lease(&name).is_none());
    let owner = all[0].0.me();
    until(|| all[1].1.leader().as_ref() == Some(&owner)).await;
    let (mut inside, mut outside) = (all[0].0.changes(), all[1].0.changes());
    sees(&mut outside, Change::Joined(owner.clone())).await;
    net.isolate(owner.addr());
    net.split([all[1].0.me().addr(), all[2].0.me().addr()]);
    sees(&mut inside, Change::Isolated).await;
    sees(&mut outside, Change::Died(owner)).await;
    until(|| held(&all).is_some_and(|next| next.token() > second.token())).await;
    net.heal();
    sees(&mut inside, Change::Reconnected).await;
    sleep(secs(10)).await;

    // Dropping a member crashes it.
    let third = held(&all).expect("a leader").token();
    all.truncate(1);
    until(|| !all[0].0.health().has_quorum && held(&all).is_none()).await;
    sleep(secs(10)).await;
    assert!(held(&all).is_none());
    all[0].0.force_quorum().await?;
    until(|| held(&all).is_some_and(|next| next.token() > third)).await;
    Ok(())
}

/// The members go on by themselves when DNS no longer lists the lost voters.
async fn recovery() -> Result<(), Error> {
    let net = Network::new(4);
    let list = |ips: &[&str]| net.dns("hotel.test", ips.iter().map(|ip| ip.parse().expect("an address")));
    let builder = |at: usize| seed(&net, at).seeds(["hotel.test"]).recover_after(secs(20));
    list(&SEEDS);
    let [a, b, c] = three(builder).await?;
    let billing = a.singleton("billing", hold).await?;
    until(|| billing.leader().is_some()).await;

    drop((b, c));
    list(&[SEEDS[0], "10.0.8.1", "10.0.9.1"]);
    let _new = ["10.0.8.1", "10.0.9.1"].map(|ip| tokio::spawn(builder(0).bind(ip).join()));
    until(|| billing.leader().is_none()).await;
    until(|| billing.leader().is_some() && a.health().has_quorum).await;
    Ok(())
}

/// Items survive a restart of all members, and a failed flush is reported.
async fn restart(dir: &Path) -> Result<(), Error> {
    let net = Network::new(5);
    let builder = |at: usize| seed(&net, at).id(format!("m{at}")).state_dir(dir);
    {
        let all = three(builder).await?;
        all[0].spread("rooms", [], hold::<Room>).await?.add(Room(1)).await?;
        sleep(secs(5)).await;
    }
    sleep(secs(5)).await;
    let [a, _b, _c] = three(builder).await?;
    let flush = async |lease: Lease<Room>| {
        lease.revoked().await;
        Err(Failure(std::marker::PhantomData))
    };
    let rooms = a.system("rooms").items([]).run(flush).await?;
    assert_eq!(soon(rooms.wait_for_owner(&Room(1))).await?, a.me());
    assert_eq!(kind(a.leave().await), ErrorKind::Unfinished);
    Ok(())
}

/// A cluster of one process, on its own thread and the real clock.
async fn local() -> Result<(), Error> {
    let cluster = Cluster::local().await?;
    let billing = cluster.singleton("billing", hold).await?;
    assert_eq!(soon(billing.wait_for_owner(&"billing".to_owned())).await?, cluster.me());
    // `leave_on_signal` also returns when the member stops for another reason.
    let (on_signal, by_call) = soon(async { tokio::join!(cluster.leave_on_signal(), cluster.leave()) }).await;
    on_signal.and(by_call)
}

fn run(is_paused: bool, scene: impl Future<Output = Result<(), Error>>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(is_paused).build();
    runtime.expect("a runtime").block_on(scene).expect("the scene ends well");
}

fn main() {
    let dir = std::env::temp_dir().join(format!("flip-released-{}", std::process::id()));
    run(true, members());
    run(true, systems());
    run(true, leader());
    run(true, recovery());
    run(true, restart(&dir));
    run(false, local());
    std::fs::remove_dir_all(dir).expect("the state dir was written");
    println!("ok");
}
