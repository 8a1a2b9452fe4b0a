//! Uses every public item of flip-cluster as it was released. Later releases must compile and run this
//! file unchanged. It opens no socket, and prints `ok`.
//!
//! It needs edition 2024, flip-cluster, futures-core, and tokio with the feature `full`. Without tokio's
//! paused clock it takes about 16 s.
#![allow(warnings, reason = "it is never edited")]

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Display};
use std::hash::Hash;
use std::net::SocketAddr;
use std::num::ParseIntError;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip::test::Network;
use flip::{
    Builder, Change, Changes, Cluster, Error, ErrorKind, Item, Lease, Member, Message, Messages, Profile,
    Shard, System, Token,
};
use futures_core::Stream;
use tokio::time::{sleep, timeout};

const SEEDS: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];

/// An item with no more than `Item` asks for: not `Clone`, `Debug`, `Eq` or `Hash`, nor is its error.
struct Tenant(u8);
struct NoTenant;

impl Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl FromStr for Tenant {
    type Err = NoTenant;

    fn from_str(text: &str) -> Result<Self, NoTenant> {
        text.parse().map(Self).map_err(|_| NoTenant)
    }
}

/// What only has to compile.
#[allow(dead_code)]
mod signatures {
    use super::*;

    macro_rules! has {
        ($($type:ty),+ => $($bounds:tt)+) => {{
            fn check<T: $($bounds)+>() {}
            $(check::<$type>();)+
        }};
    }

    fn traits() {
        has!(Builder, Change, Changes, Cluster, Error, ErrorKind, Lease<Shard>, Member, Message, Messages,
            Network, Profile, Shard, System<Tenant>, Token => Debug + Send + Sync + Unpin + 'static);
        has!(Builder, Change, Cluster, Error, Lease<String>, Member, Message, Network, System<Tenant> => Clone);
        has!(Change, Error, Member, Shard, Token => Display);
        has!(Change, Member => Eq);
        has!(ErrorKind, Profile, Shard, Token => Copy + Eq + Hash);
        has!(Shard, Token => Ord);
        has!(Change, Error, Member, Message => std::panic::UnwindSafe + std::panic::RefUnwindSafe);
        has!(Lease<Tenant> => Send + Sync);
        has!(Profile => Default);
        has!(Error => std::error::Error);
        has!(Shard => FromStr<Err = ParseIntError>);
        has!(Changes => Stream<Item = Change>);
        has!(Messages => Stream<Item = Message>);
        has!(Shard, SocketAddr, String, Tenant, u64 => Item);
    }

    fn item_implies<T: Item>() {
        has!(T => Display + FromStr + Send + Sync + 'static);
    }

    fn item_follows<T: Display + FromStr + Send + Sync + 'static>() {
        has!(T => Item);
    }

    const fn const_setters(builder: Builder) -> Builder {
        builder.expect(3).profile(Profile::Lan).forget_after(Duration::from_secs(30))
    }

    const fn const_getters<T>(lease: &Lease<T>, token: Token, error: &Error, message: &Message) {
        let _: (&T, u64, ErrorKind, &Member) = (lease.item(), token.get(), error.kind(), message.from());
    }

    fn arguments(text: String, addr: SocketAddr) -> [Builder; 3] {
        [
            Cluster::builder("a", "b").bind("c").advertise("d").seeds(text.split(',')).id("e").state_dir("f"),
            Cluster::builder(&text, [0_u8; 32])
                .bind(addr)
                .advertise(addr.ip())
                .seeds([addr])
                .state_dir(Path::new("f")),
            Cluster::builder(text.clone(), vec![0_u8])
                .id(text.clone())
                .tag(text, addr)
                .state_dir(PathBuf::new()),
        ]
    }

    fn sendable<T>(_: impl Future<Output = T> + Send) {}

    fn futures(builder: Builder, cluster: &Cluster, tenants: &System<Tenant>, lease: &Lease<Tenant>) {
        let _: tokio::task::JoinHandle<Result<Cluster, Error>> = tokio::spawn(builder.join());
        sendable::<Result<System<String>, Error>>(cluster.singleton("a", hold));
        sendable::<Result<System<Shard>, Error>>(cluster.shards("a", 1_u32, hold));
        sendable::<Result<System<Tenant>, Error>>(cluster.spread("a", Vec::new(), hold));
        sendable::<Result<(), Error>>(cluster.set_tag(String::new(), 1));
        sendable::<Result<(), Error>>(cluster.leave());
        sendable::<Result<(), Error>>(tenants.add(Tenant(1)));
        sendable::<Result<(), Error>>(tenants.remove(&Tenant(1)));
        sendable::<()>(lease.revoked());
        sendable::<Option<Change>>(cluster.changes().next());
        sendable::<Option<Message>>(cluster.messages().next());
    }

    /// These rely on inference, on `Output = ()`, on deref coercion or on the number of type parameters.
    async fn handlers(cluster: &Cluster, name: Arc<str>) -> Result<(), Error> {
        cluster.singleton(&name, |lease| async move { println!("{}", lease.item().len()) }).await?;
        cluster.singleton("a", async |lease: Lease<String>| lease.revoked().await).await?;
        cluster.singleton::<_>("a", |_| std::future::pending()).await?;
        cluster
            .shards::<_>("a", 1, |_| async {
                loop {
                    sleep(Duration::MAX).await
                }
            })
            .await?;
        cluster.spread::<u64, _>("a", [], |lease| Box::pin(hold(lease))).await?;
        Ok(())
    }

    fn variants(change: Change) -> Option<Member> {
        let _ = [Profile::Fast, Profile::Balanced, Profile::Lan, Profile::Wan];
        let _ = [
            ErrorKind::InvalidInput,
            ErrorKind::Io,
            ErrorKind::Conflict,
            ErrorKind::TimedOut,
            ErrorKind::Stopped,
        ];
        let _: [fn(Member) -> Change; 4] = [Change::Joined, Change::Updated, Change::Left, Change::Died];
        match change {
            Change::Joined(it) | Change::Updated(it) | Change::Left(it) | Change::Died(it) => Some(it),
            Change::Isolated | Change::Reconnected => None,
            _ => None,
        }
    }
}

async fn hold<T>(lease: Lease<T>) {
    lease.revoked().await;
}

#[track_caller]
fn soon<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    async move {
        timeout(Duration::from_secs(20), future).await.unwrap_or_else(|_| panic!("timed out at {caller}"))
    }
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

fn kind<T: Debug>(result: Result<T, Error>) -> ErrorKind {
    result.expect_err("it must fail").kind()
}

async fn run() -> Result<(), Error> {
    let net = Network::new(7_u64);
    net.loss(0.0_f64);
    let leases = Arc::new(Mutex::new(Vec::<Lease<String>>::new()));
    let builder = |at: usize| {
        let builder = Cluster::builder("shop", "secret").bind(SEEDS[at]).seeds(SEEDS).expect(3).network(&net);
        builder.profile(Profile::Fast).forget_after(Duration::from_secs(60)).tag("http", 8080)
    };
    let start = async |builder: Builder| {
        let (cluster, leases) = (builder.join().await?, Arc::clone(&leases));
        let lead = move |lease: Lease<String>| {
            leases.lock().unwrap().push(lease.clone());
            hold(lease)
        };
        let billing = cluster.singleton("billing", lead).await?;
        Ok::<_, Error>((cluster, billing))
    };
    let ((a, billing), (b, _), (c, _)) =
        tokio::try_join!(start(builder(0)), start(builder(1).id("b")), start(builder(2)))?;
    assert_eq!(Profile::default(), Profile::Balanced);
    assert_eq!(kind(builder(0).join().await), ErrorKind::Io);

    // Members, tags and messages.
    let mut changes: Changes = a.changes();
    sees(&mut changes, Change::Joined(b.me())).await;
    until(|| [&a, &b, &c].iter().all(|it| it.members().len() == 3)).await;
    let (me, members): (Member, Vec<Member>) = (a.me(), a.members());
    assert_eq!(Vec::from_iter(members.iter().map(Member::id)), ["10.0.0.1-2200", "10.0.0.3-2200", "b"]);
    assert_eq!((me.addr(), me.tag("http")), (SocketAddr::from(([10, 0, 0, 1], 2200)), Some("8080")));
    assert_eq!(BTreeMap::<&str, &str>::from_iter(me.tags()), [("http", "8080")].into());
    assert_eq!(me.to_string(), me.id());
    b.set_tag("state", "warm").await?;
    sees(&mut changes, Change::Updated(b.me())).await;
    let mut messages: Messages = b.messages();
    sleep(Duration::from_millis(100)).await;
    a.broadcast("news", b"hello")?;
    let message: Message = soon(messages.next()).await.expect("nothing is lost");
    assert_eq!((message.from(), message.topic(), message.bytes()), (&me, "news", &b"hello"[..]));

    // Shards and items. The hash of a key is fixed for ever.
    let carts: System<Shard> = a.shards("carts", 16, hold).await?;
    until(|| carts.owner_of("alice") == Some(a.me())).await;
    let tenants: System<Tenant> = a.spread("tenants", [Tenant(7)], hold).await?;
    assert_eq!(
        [carts.shard_of("alice"), carts.shard_of(b"bob"), carts.shard_of(String::new())],
        [12, 6, 15].map(Shard)
    );
    let Shard(number) = "5".parse().expect("a number");
    assert_eq!((number, Shard(5).0, Shard(5).to_string()), (5_u32, 5, "5".to_owned()));
    until(|| tenants.owner(&Tenant(7)).is_some()).await;
    tenants.add(Tenant(9)).await?;
    until(|| tenants.owner(&Tenant(9)) == Some(a.me())).await;
    tenants.remove(&Tenant(9)).await?;
    until(|| tenants.owner(&Tenant(9)).is_none()).await;
    assert_eq!(kind(b.shards("carts", 8, hold).await), ErrorKind::Conflict);
    assert_eq!(kind(b.shards("none", 0, hold).await), ErrorKind::InvalidInput);
    assert_eq!(kind(carts.add(Shard(16)).await), ErrorKind::InvalidInput);

    // The leader is cut off, once all three members vote.
    sleep(Duration::from_secs(6)).await;
    let name = "billing".to_owned();
    let held = || leases.lock().unwrap().iter().find(|lease| lease.is_held()).cloned();
    until(|| billing.owner(&name).is_some() && held().is_some()).await;
    let (first, owner) = (held().expect("a leader"), billing.owner(&name).expect("a leader"));
    let mut all = [a, b, c];
    all.sort_by_key(|cluster| cluster.me() != owner);
    let (mut inside, mut outside) = (all[0].changes(), all[1].changes());
    sees(&mut outside, Change::Joined(owner.clone())).await;
    net.isolate(owner.addr());
    net.split([all[1].me().addr(), all[2].me().addr()]);
    sees(&mut inside, Change::Isolated).await;
    sees(&mut outside, Change::Died(owner)).await;
    soon(first.revoked()).await;
    until(|| held().is_some_and(|next| next.token() > first.token())).await;
    let token: Token = first.token();
    assert!(!first.is_held() && *first.item() == name && i64::try_from(token.get()).is_ok());
    assert_eq!(token.to_string(), token.get().to_string());
    net.heal();
    sees(&mut inside, Change::Reconnected).await;

    // A member leaves.
    let (leaver, mut last, mut outside) = (all[2].me(), all[2].changes(), all[1].changes());
    sees(&mut outside, Change::Joined(leaver.clone())).await;
    all[2].leave().await?;
    sees(&mut outside, Change::Left(leaver)).await;
    while last.next().await.is_some() {}
    assert_eq!(kind(all[2].broadcast("news", "")), ErrorKind::Stopped);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    timeout(Duration::from_secs(90), run()).await??;
    println!("ok");
    Ok(())
}
