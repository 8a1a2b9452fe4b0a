//! A program's own systems, in nodes on loopback.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{pending, ready};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use flip_lab::local::free_port;
use flip_systems::flip::{Builder, Error};
use flip_systems::system::{Context, HookFuture, ObserveFuture};
use flip_systems::{Flip, Handle, Registry, System};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(90);

/// The items that are up: the server and the position of each, with its name.
type Board = watch::Sender<BTreeMap<(&'static str, usize), String>>;

/// Keeps its items by position, on a board that all instances share.
struct Tenants {
    server: &'static str,
    names: Vec<String>,
    board: Board,
}

impl System for Tenants {
    fn alive(&self, item: usize, _: &Context) -> HookFuture {
        let name = self.names[item].clone();
        assert_ne!(name, format!("panics on {}", self.server));
        self.board.send_modify(|board| drop(board.insert((self.server, item), name)));
        Box::pin(ready(Ok(())))
    }

    fn down(&self, item: usize, _: &Context) -> HookFuture {
        self.board.send_modify(|board| drop(board.remove(&(self.server, item))));
        Box::pin(ready(Ok(())))
    }

    fn observe(&self) -> ObserveFuture {
        Box::pin(ready(Ok(Vec::new())))
    }
}

/// Returns a config in which these servers take part in the system `t`.
fn config(ids: &[&str], system: Value) -> String {
    let server = |id| (id, json!({"ip": "127.0.0.1", "port": free_port(), "systems": ["t"]}));
    let servers = Value::from_iter(ids.iter().copied().map(server));
    json!({"profile": "lan", "servers": servers, "cluster": {"system": {"t": system}}}).to_string()
}

fn node(server: &'static str, config: &str, board: &Board) -> Builder {
    let (mut registry, board) = (Registry::default(), board.clone());
    registry.register_with("t_up", "t_down", move |assigned| {
        let names: Vec<_> = assigned.system.items.iter().map(|item| item.name.clone()).collect();
        assert!(!names.contains(&"panics at once".to_owned()), "a bad setting");
        Tenants { server, names, board: board.clone() }
    });
    Flip::node(server, config, registry).unwrap()
}

async fn until_up(board: &Board, expected: &[(&str, usize, &str)]) {
    let is_expected = |up: &BTreeMap<_, String>| {
        up.iter().map(|((server, at), name)| (*server, *at, name.as_str())).eq(expected.iter().copied())
    };
    let is_in_time = timeout(TIMEOUT, board.subscribe().wait_for(is_expected)).await.is_ok();
    assert!(is_in_time, "expected {expected:?}, found {:?}", board.borrow());
}

async fn stop(nodes: impl IntoIterator<Item = Handle>) {
    for node in nodes {
        node.leave();
        node.ended().await;
    }
}

#[tokio::test]
async fn added_items_have_their_own_positions_and_outlast_a_restart_with_a_state_dir() {
    let (board, state) = (Board::default(), tempfile::tempdir().unwrap());
    let config = config(&["a"], json!({"data": ["north", "south"], "isolated": "keep"}));

    let a = node("a", &config, &board).state_dir(state.path()).spawn().await.unwrap();
    a.add_item("t", "west").await.unwrap();
    a.add_item("t", "east").await.unwrap();
    until_up(&board, &[("a", 0, "north"), ("a", 1, "south"), ("a", 2, "west"), ("a", 3, "east")]).await;
    a.remove_item("t", "east").await.unwrap();
    a.remove_item("t", "north").await.unwrap();
    until_up(&board, &[("a", 1, "south"), ("a", 2, "west")]).await;
    stop([a]).await;

    let a = node("a", &config, &board).state_dir(state.path()).spawn().await.unwrap();
    until_up(&board, &[("a", 1, "south"), ("a", 2, "west")]).await;
    stop([a]).await;
}

#[tokio::test]
async fn a_catalog_fills_an_empty_state_dir_and_is_ignored_afterwards() {
    let (board, state) = (Board::default(), tempfile::tempdir().unwrap());
    let config = config(&["a"], json!({"data": ["north"], "isolated": "keep"}));
    let a = node("a", &config, &board).spawn().await.unwrap();
    a.add_item("t", "west").await.unwrap();
    let catalog = a.catalog().await.unwrap();
    let local = flip_systems::config::LocalSettings::alone("a", a.config().key.clone());
    stop([a]).await;

    let restart =
        || node("a", &config, &board).catalog(catalog.clone(), local.clone()).state_dir(state.path());
    let a = restart().spawn().await.unwrap();
    a.add_item("t", "east").await.unwrap();
    stop([a]).await;

    let a = restart().spawn().await.unwrap();
    until_up(&board, &[("a", 0, "north"), ("a", 1, "west"), ("a", 2, "east")]).await;
    stop([a]).await;
}

#[tokio::test]
async fn an_item_whose_hook_panics_moves_and_a_factory_that_panics_fails_the_start() {
    let board = Board::default();
    let pair = config(&["a", "b"], json!({"data": ["panics on a"], "isolated": "keep"}));
    let nodes =
        [node("a", &pair, &board).spawn().await.unwrap(), node("b", &pair, &board).spawn().await.unwrap()];
    until_up(&board, &[("b", 0, "panics on a")]).await;
    nodes.iter().for_each(Handle::abort);

    let alone = config(&["a"], json!({"data": ["panics at once"]}));
    let error = node("a", &alone, &board).start().await.err().unwrap();
    assert!(matches!(error, Error::Systems(_)) && error.to_string().contains("a bad setting"), "{error}");
}

#[tokio::test]
async fn a_task_that_keeps_panicking_moves() {
    let config = config(&["a", "b"], json!({"data": ["job"], "isolated": "keep"}));
    let starts = watch::Sender::new(Vec::new());

    let mut nodes = Vec::new();
    for id in ["a", "b"] {
        let (mut registry, starts) = (Registry::default(), starts.clone());
        registry.register_tasks("t", move |_| {
            starts.send_modify(|starts| starts.push(id));
            assert_eq!(id, "b", "a lacks something");
            pending()
        });
        nodes.push(Flip::node(id, &config, registry).unwrap().spawn().await.unwrap());
    }

    timeout(TIMEOUT, starts.subscribe().wait_for(|starts| starts.contains(&"b"))).await.unwrap().unwrap();
    assert_eq!(*starts.borrow(), ["a", "a", "a", "b"]);
    nodes.iter().for_each(Handle::abort);
}

#[tokio::test]
async fn the_node_answers_while_the_runtime_of_its_program_is_blocked() {
    let config = config(&["a"], json!({"data": ["north"], "isolated": "keep"}));
    let a = node("a", &config, &Board::default()).spawn().await.unwrap();
    a.status().await.unwrap();

    let (sender, statuses) = mpsc::channel();
    let asked = a.clone();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        sender.send(runtime.block_on(asked.status())).unwrap();
    });
    assert!(statuses.recv_timeout(TIMEOUT).unwrap().is_some());
    stop([a]).await;
}

#[tokio::test]
async fn nodes_without_a_disk_grant_leases_again_after_most_have_restarted() {
    let config =
        config(&["a", "b", "c"], json!({"data": [{"name": "north", "prefer": "b"}], "isolated": "drop"}));
    let tokens = Arc::new(Mutex::new(BTreeSet::new()));
    let starts = watch::Sender::new(0);
    let start = |id| {
        let (mut registry, tokens, starts) = (Registry::default(), Arc::clone(&tokens), starts.clone());
        registry.register_tasks("t", move |_| {
            let token = flip_systems::system::fencing_token().unwrap();
            let mut tokens = tokens.lock().unwrap();
            if tokens.last().is_none_or(|last| *last < token) {
                starts.send_modify(|count| *count += 1);
            }
            tokens.insert(token);
            pending()
        });
        Flip::node(id, &config, registry).unwrap().spawn()
    };
    let until_started =
        async |count| timeout(TIMEOUT, starts.subscribe().wait_for(|it| *it >= count)).await.is_ok();

    let (a, b, c) = tokio::try_join!(start("a"), start("b"), start("c")).unwrap();
    assert!(until_started(1).await);
    for node in [b, c] {
        node.abort();
        node.ended().await;
    }

    let count = *starts.borrow();
    let (b, c) = tokio::try_join!(start("b"), start("c")).unwrap();
    assert!(until_started(count + 1).await, "no higher token than {tokens:?}");
    [a, b, c].iter().for_each(Handle::abort);
}
