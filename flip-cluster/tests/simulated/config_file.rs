//! Members that start from the daemon's config file, and the same placement by the builder.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use flip::test::Network;
use flip::{BoxError, Builder, Cluster, ErrorKind, Lease, System, SystemBuilder};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::support::{SECRET, join_all, leave_all, member, network, secs, until};

const IDS: [&str; 3] = ["a", "b", "c"];

/// A cluster of the servers a, b and c, with one folder for its file and its state.
struct Site {
    net: Network,
    dir: TempDir,
}

impl Site {
    /// c has the best priority, and b none.
    fn new(seed: u64, systems: Value) -> Self {
        let site = Self { net: network(seed), dir: tempfile::tempdir().unwrap() };
        site.write(systems);
        site
    }

    fn write(&self, systems: Value) {
        let names = Vec::from_iter(systems.as_object().unwrap().keys());
        let config = json!({
            "key": SECRET,
            "servers": {
                "a": {"ip": "10.0.0.1", "systems": names, "priority": 2, "config": {"zone": "of a"}},
                "b": {"ip": "10.0.0.2", "systems": names},
                "c": {"ip": "10.0.0.3", "systems": names, "priority": 1},
            },
            "cluster": {"config": {"plan": "of the cluster", "zone": "any"}, "system": systems},
        });
        std::fs::write(self.dir.path().join("cluster.json"), config.to_string()).unwrap();
    }

    fn server(&self, id: &str) -> Builder {
        let dir = self.dir.path();
        Cluster::from_file(dir.join("cluster.json")).id(id).state_dir(dir.join("state")).network(&self.net)
    }

    async fn start_all(&self) -> Vec<Cluster> {
        join_all(IDS.map(|id| self.server(id))).await
    }
}

type Leases = BTreeMap<(String, String), Lease<String>>;

/// The leases that `alive` has got, by item and member.
#[derive(Clone, Default)]
struct Board(Arc<Mutex<Leases>>);

impl Board {
    async fn serve(&self, cluster: &Cluster, system: SystemBuilder<String>) -> System<String> {
        let (board, id) = (self.clone(), cluster.me().id().to_owned());
        let alive = move |lease: Lease<String>| {
            board.begin(&id, lease);
            async { Ok::<_, BoxError>(()) }
        };
        system.serve(alive, async |_, ()| Ok(())).await.unwrap().system().clone()
    }

    async fn serve_on_all(&self, clusters: &[Cluster], name: &str) -> Vec<System<String>> {
        let mut systems = Vec::new();
        for cluster in clusters {
            systems.push(self.serve(cluster, cluster.system(name)).await);
        }
        systems
    }

    fn begin(&self, id: &str, lease: Lease<String>) {
        let mut leases = self.0.lock().unwrap();
        let mut others =
            leases.values().filter(|other| other.item() == lease.item() && other.token().get() > 0);
        assert!(others.all(|other| !other.is_held()), "two holders of {lease:?}");
        leases.insert((lease.item().clone(), id.to_owned()), lease);
    }

    fn lease(&self, item: &str, id: &str) -> Option<Lease<String>> {
        self.0.lock().unwrap().get(&(item.to_owned(), id.to_owned())).filter(|lease| lease.is_held()).cloned()
    }

    /// Returns the held items as in `north@a south@b`.
    fn held(&self) -> String {
        let leases = self.0.lock().unwrap();
        let held = leases.iter().filter(|(_, lease)| lease.is_held());
        Vec::from_iter(held.map(|((item, id), _)| format!("{item}@{id}"))).join(" ")
    }

    async fn until_held(&self, expected: &str) -> std::time::Duration {
        let start = tokio::time::Instant::now();
        while self.held() != expected {
            assert!(start.elapsed() < secs(60), "expected {expected}, found {}", self.held());
            sleep(secs(1) / 100).await;
        }
        start.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn native_items_go_by_priority_fail_over_within_a_lease_and_return() {
    let site = Site::new(1, json!({"t": {"alive": "native", "data": ["1", "2", "3", "4"]}}));
    let (board, mut clusters) = (Board::default(), site.start_all().await);
    let mut systems = board.serve_on_all(&clusters, "t").await;
    board.until_held("1@c 2@a 3@b 4@c").await;
    until(secs(30), "all are ready", || clusters.iter().all(|it| it.health().is_ready)).await;

    drop((clusters.remove(1), systems.remove(1)));
    let outage = board.until_held("1@c 2@a 3@a 4@c").await;
    assert!(outage < secs(5) / 2, "{outage:?}, with a lease of 2 s");

    let b = site.server("b").join().await.unwrap();
    let _b = board.serve(&b, b.system("t")).await;
    board.until_held("1@c 2@a 3@b 4@c").await;

    b.drain("c").await.unwrap();
    board.until_held("1@a 2@a 3@b 4@b").await;
    b.undrain("c").await.unwrap();
    board.until_held("1@c 2@a 3@b 4@c").await;
    assert_eq!(b.drain("nobody").await.unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[tokio::test(start_paused = true)]
async fn a_server_without_a_handler_gets_no_item_and_keeps_its_entry() {
    let site = Site::new(2, json!({"t": {"alive": "native", "data": ["1", "2", "3"]}}));
    let (board, clusters) = (Board::default(), site.start_all().await);
    let _systems = board.serve_on_all(&clusters[..2], "t").await;
    let observed = clusters[2].system("t").observe().await.unwrap();
    board.until_held("1@a 2@a 3@b").await;
    sleep(secs(30)).await;
    assert_eq!(observed.owner(&"3".to_owned()).unwrap().id(), "b");

    observed.stop().await.unwrap();
    let of_c = board.serve(&clusters[2], clusters[2].system("t")).await;
    board.until_held("1@c 2@a 3@b").await;
    of_c.stop().await.unwrap();
    board.until_held("1@a 2@a 3@b").await;
}

#[tokio::test(start_paused = true)]
async fn items_without_a_lease_have_token_zero_and_stay_in_a_partition() {
    let site = Site::new(
        3,
        json!({
            "kept": {"alive": "native", "isolated": "keep", "data": ["kept"]},
            "lists": {"alive": "native", "type": "replicate", "data": ["list"]},
            "script": {"alive": "memory_up", "down": "memory_down", "data": ["x"]},
        }),
    );
    let (board, clusters) = (Board::default(), site.start_all().await);
    let c = &clusters[2];

    let run = async |_: Lease<String>| Ok::<_, BoxError>(());
    let conflicts = [
        (c.system("lists").run(run).await, "call `replicated()`"),
        (c.system("kept").replicated().run(run).await, "remove `replicated()`"),
        (c.system("script").run(run).await, "\"alive\": \"native\""),
    ];
    for (result, advice) in conflicts {
        let error = result.unwrap_err();
        assert!(error.kind() == ErrorKind::Conflict && error.to_string().contains(advice), "{error}");
    }

    let mut systems = board.serve_on_all(&clusters, "kept").await;
    for cluster in &clusters {
        systems.push(board.serve(cluster, cluster.system("lists").replicated()).await);
    }
    board.until_held("kept@c list@a list@b list@c").await;
    assert!(["kept", "list"].iter().all(|item| board.lease(item, "c").unwrap().token().get() == 0));

    site.net.isolate(c.me().addr());
    let takeover = board.until_held("kept@a kept@c list@a list@b list@c").await;
    assert!(takeover < secs(3) / 2, "{takeover:?}: it waits for no lease");
    sleep(secs(30)).await;
    assert_eq!(board.held(), "kept@a kept@c list@a list@b list@c");

    site.net.heal();
    board.until_held("kept@c list@a list@b list@c").await;
}

#[tokio::test(start_paused = true)]
async fn a_handler_gets_the_merged_settings_and_starts_again_when_they_or_its_lease_change() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Settings {
        plan: String,
        zone: String,
        shards: u32,
    }
    let systems = |plan: &str, isolated: &str| {
        let own = json!({"name": "own", "prefer": "a", "plan": plan});
        json!({"t": {"alive": "native", "isolated": isolated, "config": {"shards": 7}, "data": ["plain", own]}})
    };
    let site = Site::new(4, systems("first", "drop"));
    let (board, mut clusters) = (Board::default(), site.start_all().await);
    let _systems = board.serve_on_all(&[clusters[0].clone(), clusters[2].clone()], "t").await;
    board.until_held("own@a plain@c").await;

    let settings = |plan: &str, zone: &str| Settings { plan: plan.into(), zone: zone.into(), shards: 7 };
    assert_eq!(
        board.lease("plain", "c").unwrap().config::<Settings>().unwrap(),
        settings("of the cluster", "any")
    );
    assert_eq!(board.lease("own", "a").unwrap().config::<Settings>().unwrap(), settings("first", "of a"));
    let error = board.lease("own", "a").unwrap().config::<BTreeMap<String, u32>>().unwrap_err().to_string();
    assert!(error.contains("string in `plan`") && !error.contains("first"), "{error}");

    for (plan, isolated) in [("second", "drop"), ("second", "keep"), ("second", "drop")] {
        clusters[1].leave().await.unwrap();
        site.write(systems(plan, isolated));
        clusters[1] = site.server("b").join().await.unwrap();

        let is_new = |lease: Lease<String>| {
            lease.config::<Settings>().unwrap().plan == plan
                && (lease.token().get() > 0) == (isolated == "drop")
        };
        until(secs(60), isolated, || board.lease("own", "a").is_some_and(is_new)).await;
        sleep(secs(20)).await;
        assert_eq!(board.held(), "own@a plain@c");
    }
}

#[tokio::test(start_paused = true)]
async fn added_and_removed_items_and_declared_systems_outlast_a_restart_of_all() {
    let site = Site::new(5, json!({"t": {"alive": "native", "data": ["1", "2"]}}));
    let board = Board::default();
    let clusters = site.start_all().await;
    let systems = board.serve_on_all(&clusters, "t").await;
    let _leaders = board.serve_on_all(&clusters, "leader").await;
    systems[0].add("3".into()).await.unwrap();
    systems[1].remove(&"2".into()).await.unwrap();
    board.until_held("1@c 3@b leader@c").await;
    leave_all(clusters).await;

    let clusters = site.start_all().await;
    let _systems = (board.serve_on_all(&clusters, "t").await, board.serve_on_all(&clusters, "leader").await);
    board.until_held("1@c 3@b leader@c").await;
}

#[tokio::test(start_paused = true)]
async fn the_builder_overrides_a_priority_of_the_file() {
    let site = Site::new(6, json!({"t": {"alive": "native", "data": []}}));
    let clusters = join_all([site.server("a"), site.server("b").priority(0), site.server("c")]).await;
    let board = Board::default();
    let systems = board.serve_on_all(&clusters, "t").await;
    sleep(secs(10)).await;

    systems[0].add("1".into()).await.unwrap();
    board.until_held("1@b").await;
}

#[tokio::test(start_paused = true)]
async fn members_without_a_file_have_priorities_and_replicas_too() {
    let (net, board) = (network(7), Board::default());
    let serve_all = async |cluster: &Cluster| {
        [
            board.serve(cluster, cluster.system("leader")).await,
            board.serve(cluster, cluster.system("list").replicated()).await,
            board
                .serve(cluster, cluster.system("t").items(["1", "2", "3", "4", "5"].map(String::from)))
                .await,
        ]
    };
    let loads = || {
        [1, 2, 3, 4].map(|n| {
            (1..=5).filter(|item| board.lease(&item.to_string(), &format!("m{n}")).is_some()).count()
        })
    };
    let leads = |id: &str| board.lease("leader", id).is_some();

    // The first member has no priority, and creates the systems.
    let clusters =
        join_all([member(&net, 1), member(&net, 2).priority(20), member(&net, 3).priority(10)]).await;
    let mut systems = Vec::new();
    for cluster in &clusters {
        systems.push(serve_all(cluster).await);
        sleep(secs(10)).await;
    }
    until(secs(60), "m3 leads, and m1 has least", || leads("m3") && loads() == [1, 2, 2, 0]).await;

    let best = member(&net, 4).priority(1).join().await.unwrap();
    let of_best = serve_all(&best).await;
    until(secs(60), "m4 leads, and has most", || leads("m4") && loads() == [1, 1, 1, 2]).await;
    assert!((1..=4).all(|n| board.lease("list", &format!("m{n}")).is_some_and(|it| it.token().get() == 0)));

    drop((best, of_best));
    until(secs(60), "m3 leads again", || leads("m3") && loads() == [1, 2, 2, 0]).await;
    let token = board.lease("leader", "m3").unwrap().token();
    sleep(secs(120)).await;
    assert_eq!(board.lease("leader", "m3").unwrap().token(), token, "it has stayed");
}
