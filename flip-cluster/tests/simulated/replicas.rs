//! Plays the table of `docs/orchestrators-details.md` on what one, two and three replicas survive.

use std::net::IpAddr;

use flip::test::Network;
use flip::{Cluster, System, Token};
use tokio::time::sleep;

use crate::support::{join_all, member, network, secs, until};

struct Pod {
    number: usize,
    cluster: Cluster,
    billing: System<String>,
}

impl Pod {
    async fn new(number: usize, cluster: Cluster) -> Self {
        let billing = cluster.singleton("billing", |lease| async move { lease.revoked().await }).await;
        Self { number, cluster, billing: billing.unwrap() }
    }

    fn token(&self) -> Option<Token> {
        Some(self.billing.lease(&"billing".to_owned())?.token())
    }
}

struct Deployment {
    net: Network,
    expect: usize,
    /// The first one has led at the beginning.
    pods: Vec<Pod>,
    voters: Vec<Cluster>,
}

impl Deployment {
    async fn new(seed: u64, replicas: usize, voters: usize) -> Self {
        let expect = replicas + voters;
        let mut this = Self { net: network(seed), expect, pods: Vec::new(), voters: Vec::new() };
        this.list_in_dns(1..=expect);

        let mut clusters = join_all((1..=expect).map(|number| this.builder(number))).await;
        this.voters = clusters.split_off(replicas);
        for (number, cluster) in (1..).zip(clusters) {
            this.pods.push(Pod::new(number, cluster).await);
        }

        sleep(secs(30)).await;
        this.pods.sort_by_key(|pod| pod.token().is_none());
        this
    }

    fn builder(&self, number: usize) -> flip::Builder {
        member(&self.net, number).seeds(["shop.svc"]).expect(self.expect)
    }

    fn list_in_dns(&self, numbers: impl Iterator<Item = usize>) {
        self.net.dns("shop.svc", numbers.map(|number| IpAddr::from([10, 0, 0, number as u8])));
    }

    async fn start(&mut self, number: usize) {
        let voters = self.expect - self.voters.len() + 1..=self.expect;
        self.list_in_dns(self.pods.iter().map(|pod| pod.number).chain(voters).chain([number]));

        let cluster = self.builder(number).join().await.unwrap();
        self.pods.push(Pod::new(number, cluster.clone()).await);
        until(secs(60), "it is ready", || cluster.health().is_ready).await;
    }

    fn lose_node(&mut self, at: usize) {
        self.net.isolate(self.pods.remove(at).cluster.me().addr());
    }

    async fn play(&mut self, event: &str) {
        match event {
            "a rolling update" => {
                for number in 10..10 + self.pods.len() {
                    self.start(number).await;
                    self.pods.remove(0).cluster.leave().await.unwrap();
                }
            }
            "the new pod of a release crashes" => {
                self.start(10).await;
                sleep(secs(5)).await;
                self.pods.pop();
            }
            "the leader crashes, and is restarted" => {
                let number = self.pods.remove(0).number;
                sleep(secs(1)).await;
                self.start(number).await;
            }
            "a standby's node dies" => self.lose_node(1),
            "the leader's node dies" => self.lose_node(0),
            _ => panic!("the test does not know the row {event:?}"),
        }
    }

    fn token(&self) -> Option<Token> {
        self.pods.iter().find_map(Pod::token)
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_fares_as_the_manual_says() {
    let page = include_str!("../../../docs/orchestrators-details.md");
    let (_, table) = page.split_once("| 1 replica | 2 replicas | 2 and a voter | 3 replicas |\n").unwrap();
    let rows: Vec<_> = table.lines().skip(1).take_while(|line| !line.is_empty()).collect();
    assert_eq!(rows.len(), 5);

    for row in rows {
        let cells: Vec<_> = row.split('|').skip(1).map(|cell| cell.trim_matches([' ', '*'])).collect();
        let columns = [(1, 0), (2, 0), (2, 1), (3, 0)].into_iter().zip(&cells[1..]);
        for ((replicas, voters), expected) in columns.filter(|(_, cell)| !cell.is_empty()) {
            let mut shop = Deployment::new(1, replicas, voters).await;
            let before = shop.token().unwrap();
            shop.play(cells[0]).await;
            sleep(secs(60)).await;

            let outcome =
                shop.token().map_or("none", |token| if token == before { "stays" } else { "moves" });
            assert_eq!(outcome, *expected, "{}: {replicas} and {voters}", cells[0]);
        }
    }
}
