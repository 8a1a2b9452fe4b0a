//! A secret changes in rolling updates.

use std::path::Path;
use std::time::Duration;

use flip::test::Network;
use flip::{Builder, Cluster, ErrorKind};
use tokio::time::{sleep, timeout};

use crate::support::{Judge, SEEDS, Warnings, join_all, network, secs, until};

const SHARDS: u32 = 20;
/// The secret and the one that is also accepted: before a rotation, and after each of its updates.
const STAGES: [(&str, &str); 4] = [("old", ""), ("old", "new"), ("new", "old"), ("new", "")];

/// Five members, which keep their ids.
struct Deployment<'a> {
    net: Network,
    state_dir: Option<&'a Path>,
    judge: Judge,
    members: Vec<Cluster>,
}

impl<'a> Deployment<'a> {
    async fn start(seed: u64, state_dir: Option<&'a Path>) -> Self {
        let mut deployment =
            Self { net: network(seed), state_dir, judge: Judge::default(), members: Vec::new() };
        deployment.members = join_all((0..5).map(|n| deployment.builder(n, STAGES[0]))).await;
        deployment.judge.shards_on_all(&deployment.members, SHARDS).await;
        deployment.judge.until_even(SHARDS as usize, 5).await;
        deployment
    }

    fn builder(&self, n: usize, (secret, accepted): (&str, &str)) -> Builder {
        let builder = Cluster::builder("test", secret).also_accept(accepted).id(format!("m{n}"));
        let builder = builder.bind(format!("10.0.0.{}", n + 1)).seeds(SEEDS).network(&self.net);
        match self.state_dir {
            Some(dir) => builder.state_dir(dir),
            None => builder,
        }
    }

    async fn join(&self, n: usize, stage: (&str, &str)) -> Cluster {
        let cluster = join_all([self.builder(n, stage)]).await.remove(0);
        self.judge.shards(&cluster, SHARDS).await;
        until(secs(60), "it is ready", || cluster.health().is_ready).await;
        cluster
    }

    async fn update(&mut self, stage: (&str, &str)) {
        for n in 0..self.members.len() {
            self.members[n].leave().await.unwrap();
            self.members[n] = self.join(n, stage).await;
        }
    }

    /// Returns whether the member at this position lets in a process with this secret.
    async fn admits(&self, n: usize, secret: &str) -> bool {
        let guest = Cluster::builder("test", secret).seeds([self.members[n].me().addr()]).network(&self.net);
        let Ok(guest) = timeout(secs(10), guest.join()).await else { return false };
        guest.unwrap().leave().await.unwrap();
        true
    }
}

#[tokio::test(start_paused = true)]
async fn three_rolling_updates_change_the_secret_without_a_gap_or_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    for state_dir in [None, Some(dir.path())] {
        let mut deployment = Deployment::start(1, state_dir).await;
        let warnings = Warnings::collect();
        deployment.judge.forget_gaps();

        for stage in &STAGES[1..] {
            deployment.update(*stage).await;
        }
        deployment.judge.until_even(SHARDS as usize, 5).await;
        assert_eq!(warnings.text(), "");
        assert!(deployment.judge.longest_gap() < secs(1), "{:?}", deployment.judge.longest_gap());

        for n in 0..5 {
            assert!(deployment.admits(n, "new").await);
            assert!(!deployment.admits(n, "old").await);
        }
        assert!(warnings.contains("see `Builder::also_accept`"), "{warnings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn seeds_found_one_cluster_in_the_middle_of_a_rotation() {
    let deployment =
        Deployment { net: network(2), state_dir: None, judge: Judge::default(), members: Vec::new() };
    let members =
        join_all([1, 2, 1].into_iter().enumerate().map(|(n, at)| deployment.builder(n, STAGES[at]))).await;

    deployment.judge.shards_on_all(&members, SHARDS).await;
    deployment.judge.until_even(SHARDS as usize, 3).await;
}

/// A StatefulSet keeps the volumes of the pods that it scales away.
#[tokio::test(start_paused = true)]
async fn a_state_dir_that_has_missed_a_rotation_does_not_bring_the_old_secret_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut deployment = Deployment::start(3, Some(dir.path())).await;
    deployment.members.pop().unwrap().leave().await.unwrap();
    for stage in &STAGES[1..] {
        deployment.update(*stage).await;
    }
    sleep(secs(40)).await;

    let returned = deployment.join(4, STAGES[3]).await;
    deployment.members.push(returned);
    deployment.judge.until_even(SHARDS as usize, 5).await;
    sleep(secs(30)).await;

    for n in 0..5 {
        assert!(!deployment.admits(n, "old").await, "member {n}");
    }
}

#[tokio::test(start_paused = true)]
async fn members_with_state_dirs_survive_a_secret_that_is_just_replaced_and_warn() {
    let dir = tempfile::tempdir().unwrap();
    let mut deployment = Deployment::start(4, Some(dir.path())).await;
    let warnings = Warnings::collect();

    deployment.update(STAGES[3]).await;
    deployment.judge.until_even(SHARDS as usize, 5).await;

    assert!(warnings.contains("also accepts a secret from its `state_dir`"), "{warnings:?}");
    assert!(deployment.admits(0, "new").await);
}

#[tokio::test(start_paused = true)]
async fn two_secrets_with_one_key_id_are_refused() {
    let net = network(5);
    let mut errors = Vec::new();
    for number in 0..2000 {
        let builder = Cluster::builder("test", "old").also_accept(number.to_string()).network(&net);
        errors.extend(timeout(Duration::from_millis(1), builder.join()).await.ok().and_then(Result::err));
        if !errors.is_empty() {
            break;
        }
    }

    assert_eq!(errors[0].kind(), ErrorKind::InvalidInput);
    assert!(errors[0].to_string().contains("make another new secret"), "{errors:?}");
}
