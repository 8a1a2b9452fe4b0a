//! The rules of hooks on a node that is alone: which ones run, wait, or are tried again.

use std::sync::Arc;
use std::time::Duration;

use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::{Config, HookSettings, IsolationPolicy, OnExit, ReleaseMechanism, SystemKind};
use crate::interface::Input;
use crate::interface::{Effect, Output};
use crate::io::{Change, Command, HookAction, HookCall, PostCall};
use crate::node::{LowerLayers, Node, Start};
use crate::testing;
use crate::testing::cluster::{ITEM, MS, TestCluster};

/// A node whose hooks end when the test says so.
struct SingleNode {
    node: Node,
    now: Time,
    running: Vec<HookCall>,
    posts: Vec<PostCall>,
    most: usize,
    events: Vec<Event>,
    answers: Vec<Result<String, String>>,
    left: bool,
}

impl SingleNode {
    fn new(items: usize, hooks: HookSettings) -> Self {
        Self::with(items, hooks, |_| {})
    }

    /// Returns a node with this many replicated items and these hooks.
    fn with(items: usize, hooks: HookSettings, change: fn(&mut Config)) -> Self {
        let mut config = testing::config("a", "a");
        config.systems[0].items = testing::items(items);
        config.systems[0].kind = SystemKind::Replicate;
        config.systems[0].hooks = hooks;
        change(&mut config);
        let now = Time::from_millis(1000);
        let node = Node::new(Arc::new(config), Start { generation: 1, seed: [5; 32], keys: None }, now);
        let (running, events, answers) = (Vec::new(), Vec::new(), Vec::new());
        let posts = Vec::new();
        Self { node, now, running, posts, most: 0, events, answers, left: false }
    }

    /// Passes an input to the node, and keeps its outputs.
    fn feed(&mut self, input: Input<'_>) {
        self.node.handle(input, self.now);
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Hook(call) => {
                    assert!(self.running.iter().all(|other| other.item != call.item), "hooks overlap");
                    self.running.push(call);
                }
                Output::Effect(Effect::Post(call)) => {
                    assert!(self.running.is_empty(), "something is under way");
                    self.posts.push(call);
                }
                Output::Effect(Effect::Event(event)) => self.events.push(event),
                Output::Response { result, .. } => {
                    self.answers.push(result.map_err(|failure| failure.message))
                }
                Output::Stopped(_) => self.left = true,
                _ => {}
            }
        }
        self.most = self.most.max(self.running.len());
    }

    fn find_leftovers(&mut self, items: &[ItemRef]) {
        let parts = &mut self.node.parts;
        parts.items.adopt_leftovers(&mut parts.base, items);
    }

    fn command(&mut self, command: Command) -> Result<String, String> {
        self.feed(Input::Command { request: 1, command });
        self.answers.pop().expect("an answer")
    }

    fn drain(&mut self, set: bool) {
        let server = "a".to_owned();
        let command = if set { Command::Drain { server } } else { Command::Undrain { server } };
        self.command(command).expect("drained or not");
    }

    /// Ends the hook that began first.
    fn end(&mut self, result: Result<(), &str>) -> HookCall {
        let call = self.running.remove(0);
        self.feed(Input::HookDone { hook: call.id, result: result.map_err(str::to_owned) });
        call
    }

    /// Ends all hooks with success, also those that start meanwhile, and returns them.
    fn end_all(&mut self) -> Vec<(HookAction, usize)> {
        let mut ended = Vec::new();
        while !self.running.is_empty() {
            let call = self.end(Ok(()));
            ended.push((call.action, call.item.item));
        }
        ended
    }

    /// Runs to the moment at which a hook starts. Returns how long that took.
    fn run_to_a_hook(&mut self, most: Duration) -> Option<Duration> {
        let begin = self.now;
        while self.running.is_empty() {
            self.now = self.node.poll_timeout().filter(|at| at.since(begin) <= most)?;
            self.feed(Input::Timeout);
        }
        Some(self.now.since(begin))
    }

    fn state(&self, item: usize) -> ItemState {
        self.node.parts.items.table.local_state(ItemRef { system: 0, item })
    }
}

fn limited(parallel: usize) -> HookSettings {
    HookSettings { parallel, ..HookSettings::default() }
}

#[test]
fn so_many_hooks_at_once_and_no_more() {
    let mut single = SingleNode::new(10, limited(3));
    single.feed(Input::Timeout);
    assert_eq!(single.running.len(), 3);
    let ended = single.end_all();
    assert_eq!(ended, (0..10).map(|item| (HookAction::Alive, item)).collect::<Vec<_>>(), "in listed order");
    assert_eq!(single.most, 3);
    assert!((0..10).all(|item| single.state(item) == ItemState::Active));
}

/// An `alive` hook that waits never starts if the item has to leave. One that runs is followed by
/// `down`.
#[test]
fn the_newest_decision_wins() {
    let mut single = SingleNode::new(5, limited(2));
    single.feed(Input::Timeout);
    single.drain(true);
    let ended = single.end_all();
    let alive = (HookAction::Alive, 0);
    assert_eq!(ended, [alive, (HookAction::Alive, 1), (HookAction::Down, 0), (HookAction::Down, 1)]);
    assert!((0..5).all(|item| single.state(item) == ItemState::Standby));
}

/// An item that is wanted again before its `down` hook has started just stays.
#[test]
fn a_down_that_waits_is_not_started_when_the_item_is_wanted_again() {
    let mut single = SingleNode::new(4, limited(1));
    single.feed(Input::Timeout);
    single.end_all();
    single.drain(true);
    assert_eq!(single.running.len(), 1);
    single.drain(false);
    assert_eq!(single.end_all(), [(HookAction::Down, 0), (HookAction::Alive, 0)]);
}

/// The original started all `alive` hooks of a plan before its `down` hooks.
#[test]
fn alive_hooks_start_before_down_hooks() {
    let mut single = SingleNode::new(4, limited(1));
    single.feed(Input::Timeout);
    for _ in 0..2 {
        single.end(Ok(()));
    }

    // Two are here and the third is coming: its hook fails, and waits for a retry.
    single.end(Err("not yet"));
    single.end(Ok(()));
    assert_eq!(single.state(2), ItemState::Acquiring);
    let item = ItemRef { system: 0, item: 0 };
    // A hook runs while the kernel reports that the first is missing, and the third is due for its
    // retry.
    single.feed(Input::Observed { item: ItemRef { system: 0, item: 1 }, present: false });
    assert_eq!(single.running[0].item.item, 1);
    single.feed(Input::Observed { item, present: false });
    while single.now < Time::from_millis(1400) {
        single.now = single.node.poll_timeout().expect("a timer").min(Time::from_millis(1400));
        single.feed(Input::Timeout);
    }
    let ended: Vec<_> = single.end_all().into_iter().map(|(_, item)| item).collect();
    assert_eq!(ended, [1, 2, 0], "the one that comes goes first, then the one that is here is repaired");
}

#[test]
fn an_item_fails_after_so_many_failures_and_comes_back_after_the_cool_down() {
    let cool_down = Duration::from_secs(7);
    let mut single = SingleNode::new(1, HookSettings { fall: 2, cool_down, ..HookSettings::default() });
    single.feed(Input::Timeout);
    single.end(Err("exit code 1"));
    let pause = single.run_to_a_hook(Duration::from_secs(1)).expect("it is tried again");
    assert!((187..=313).contains(&pause.as_millis()), "250 ms, a quarter more or less: {pause:?}");
    single.end(Err("exit code 1"));
    assert_eq!(single.end(Ok(())).action, HookAction::Down, "what it did half is undone");
    assert_eq!(single.state(0), ItemState::Failing);
    // No other server may have it, so the full pause would be of no use.
    for seconds in [1, 2, 4, 7, 7] {
        let pause = single.run_to_a_hook(Duration::from_secs(60));
        assert_eq!(pause, Some(cool_down.min(Duration::from_secs(seconds))));
        single.end(Err("exit code 1"));
        single.run_to_a_hook(Duration::from_secs(1)).expect("it is tried again");
        single.end(Err("exit code 1"));
        single.end(Ok(()));
    }
    assert_eq!(single.run_to_a_hook(Duration::from_secs(60)), Some(cool_down));
    assert_eq!(single.end(Ok(())).action, HookAction::Alive);
    assert_eq!(single.state(0), ItemState::Active);
}

#[test]
fn pauses_grow_up_to_a_limit_and_differ() {
    let mut single = SingleNode::new(1, HookSettings { fall: 1000, ..HookSettings::default() });
    single.feed(Input::Timeout);
    let mut pauses = Vec::new();
    for _ in 0..14 {
        single.end(Err("exit code 1"));
        pauses.push(single.run_to_a_hook(Duration::from_secs(100)).expect("it is tried again").as_secs_f64());
    }
    for (n, pause) in (0..).zip(&pauses) {
        let middle = (0.25 * 2f64.powi(n)).min(60.0);
        assert!((middle * 0.74..middle * 1.26).contains(pause), "{n}: {pause}");
    }
    assert!(pauses[10..].windows(2).any(|pair| pair[0] != pair[1]));
}

#[test]
fn an_operator_has_it_tried_again_at_once() {
    let mut single = SingleNode::new(2, HookSettings { fall: 1, ..HookSettings::default() });
    single.feed(Input::Timeout);
    let retry = |item: &str| Command::Retry { item: item.into() };
    assert!(single.command(retry("7")).unwrap_err().contains("no item 7"));
    assert!(single.command(retry("0")).unwrap_err().contains("nothing to retry"));
    single.end(Err("exit code 1"));
    single.end(Ok(()));
    assert_eq!(single.end(Ok(())).action, HookAction::Down);
    assert_eq!(single.state(0), ItemState::Failing);
    let status = single.node.status(single.now);
    assert_eq!(
        status.problems().next().as_deref(),
        Some("0 is active nowhere: hooks fail on a (a: exit code 1)")
    );
    single.command(retry("0")).expect("it waits");
    assert_eq!(single.running.len(), 1);
    single.end(Ok(()));
    assert_eq!(single.state(0), ItemState::Active);
}

#[test]
fn on_exit_down_or_keep() {
    let mut single = SingleNode::new(3, HookSettings::default());
    single.feed(Input::Timeout);
    single.end_all();
    single.feed(Input::Leave);
    assert_eq!(single.end_all(), [(HookAction::Down, 0), (HookAction::Down, 1), (HookAction::Down, 2)]);
    single.run_to_a_hook(Duration::from_secs(5));
    assert!(single.left);
    let mut single = SingleNode::new(3, HookSettings { on_exit: OnExit::Keep, ..HookSettings::default() });
    single.feed(Input::Timeout);
    single.end_all();
    single.feed(Input::Leave);
    assert!(single.running.is_empty());
    single.run_to_a_hook(Duration::from_secs(5));
    assert!(single.left && single.running.is_empty());
}

/// Items that an earlier generation left are taken down if they are not wanted, unless the config
/// says otherwise.
#[test]
fn leftovers() {
    for remove_on_start in [true, false] {
        let hooks = HookSettings { remove_on_start, ..HookSettings::default() };
        // The server takes no part in the system.
        let mut single = SingleNode::with(1, hooks, |config| config.servers[0].systems.clear());
        single.find_leftovers(&[ItemRef { system: 0, item: 0 }]);
        single.feed(Input::Timeout);
        let ended = single.end_all();
        let expected: &[_] = if remove_on_start { &[(HookAction::Down, 0)] } else { &[] };
        assert_eq!(ended, expected, "remove_on_start {remove_on_start}");
    }
}

/// Each failure is reported with its error.
#[test]
fn a_failure_is_an_event_with_its_text() {
    let mut single = SingleNode::new(1, HookSettings::default());
    single.feed(Input::Timeout);
    single.end(Err("no route to the cloud"));
    let reported = single.events.iter().any(|event| {
        matches!(event, Event::HookFailed { error, failures: 1, .. } if error == "no route to the cloud")
    });
    assert!(reported);
}

/// It is called once after all moves, with everything that has changed. An item that came and went
/// meanwhile is not reported.
#[test]
fn a_post_hook_is_called_once_after_each_plan() {
    let hooks = HookSettings { post: Some("tell".into()), ..limited(2) };
    let mut single = SingleNode::new(5, hooks);
    single.feed(Input::Timeout);
    for _ in 0..4 {
        single.end(Ok(()));
        assert!(single.posts.is_empty(), "four of five");
    }
    single.end(Ok(()));
    let reported: Vec<_> = single.posts[0].changes.clone();
    let home = |item| Change { item, here: true, reason: Reason::Home };
    assert_eq!(reported, (0..5).map(home).collect::<Vec<_>>());
    // Other moves end while the hook runs: they are reported afterwards.
    single.drain(true);
    single.end_all();
    assert_eq!(single.posts.len(), 1);
    single.feed(Input::HookDone { hook: single.posts[0].id, result: Err("no such file".into()) });
    assert!(single.events.iter().any(|event| matches!(event, Event::PostFailed { system: 0, .. })));
    assert_eq!(single.posts.len(), 2);
    assert!(single.posts[1].changes.iter().all(|change| !change.here && change.reason == Reason::Drain));
    // The items came and went before that could be reported, so nothing has changed.
    single.drain(false);
    single.end_all();
    single.drain(true);
    single.end_all();
    single.feed(Input::HookDone { hook: single.posts[1].id, result: Ok(()) });
    assert_eq!(single.posts.len(), 2);
}

/// A server that sees a quorum at once must not take down leftovers before it has heard of all of
/// them.
#[test]
fn leftovers_that_are_wanted_are_not_taken_down() {
    let mut single = SingleNode::new(3, limited(1));
    let all: Vec<_> = (0..3).map(|item| ItemRef { system: 0, item }).collect();
    single.find_leftovers(&all);
    single.feed(Input::Timeout);
    let alive = |item| (HookAction::Alive, item);
    assert_eq!(single.end_all(), [alive(0), alive(1), alive(2)], "adopted without being taken down");
}

/// Without its hook, an item that was here at the start would keep the lifetime that it has.
#[test]
fn the_hook_of_a_leftover_is_tried_again() {
    let mut single = SingleNode::new(1, HookSettings::default());
    single.find_leftovers(&[ItemRef { system: 0, item: 0 }]);
    single.feed(Input::Timeout);
    assert_eq!(single.end(Err("busy")).action, HookAction::Alive);
    assert!(single.running.is_empty(), "after a pause");
    single.run_to_a_hook(Duration::from_secs(5)).expect("another try");
    assert_eq!(single.end(Ok(())).action, HookAction::Alive);
    assert_eq!(single.end_all(), [(HookAction::Announce, 0)]);
}

/// Another server keeps the item by its own config, so nobody would take the second copy away.
#[test]
fn a_stray_goes_while_its_holder_keeps_the_item() {
    let mut cluster = TestCluster::new("abc", |_| {});
    cluster.run(MS(10_000));
    let drain = |set: bool| match set {
        true => Command::Drain { server: "a".into() },
        false => Command::Undrain { server: "a".into() },
    };
    cluster.ask(0, drain(true));
    cluster.run(MS(5_000));
    let [holder] = cluster.holders()[..] else { panic!("{:?}", cluster.holders()) };
    let LowerLayers { cx, members, .. } = &mut cluster[holder].parts.base;
    cx.voters_hash ^= 1;
    cx.others().for_each(|peer| members.forget_config(peer));
    cluster.run(MS(2_000));
    cluster.ask(0, drain(false));
    cluster.events.clear();
    cluster.feed(0, Input::Observed { item: ITEM, present: true });
    cluster.run(MS(500));
    let goes = |(node, event): &(usize, Event)| {
        *node == 0 && matches!(event, Event::Item { to: ItemState::Releasing, reason: Reason::Drift, .. })
    };
    assert!(cluster.events.iter().any(goes), "{:?}", cluster.events);
}

/// Something adds items that are not wanted here: they go, and wait for their turn like all others.
#[test]
fn strays_are_removed() {
    let mut single = SingleNode::with(2, limited(1), |config| config.servers[0].systems.clear());
    single.feed(Input::Timeout);
    for item in 0..2 {
        single.feed(Input::Observed { item: ItemRef { system: 0, item }, present: true });
    }
    assert_eq!(single.end_all(), [(HookAction::Down, 0), (HookAction::Down, 1)]);
    assert_eq!(single.most, 1);
}

#[test]
fn the_result_of_a_reload_is_reported() {
    let mut single = SingleNode::new(1, HookSettings::default());
    for result in [Ok("1 of 2 scripts changed: job".to_owned()), Err("job.lua:2: no".to_owned())] {
        assert_eq!(single.command(Command::Reloaded { result: result.clone() }), result);
        assert!(single.events.contains(&Event::Reloaded { result }));
    }
}

/// A foreign host has the item's address: the item goes, is `Failing` for a while, and is tried
/// again.
#[test]
fn an_item_is_given_up_to_a_foreign_host_where_the_config_says_so() {
    let mut single = SingleNode::new(2, HookSettings::default());
    single.feed(Input::Timeout);
    single.end_all();
    let item = ItemRef { system: 0, item: 0 };
    let with = || "02:00:00:00:00:09".to_owned();
    single.feed(Input::Conflict { item, with: with(), give_up: false });
    assert_eq!(single.state(0), ItemState::Active, "it is defended elsewhere");
    assert!(single.running.is_empty());
    single.feed(Input::Conflict { item, with: with(), give_up: true });
    assert_eq!(single.running[0].reason, Reason::Conflict);
    assert_eq!(single.end_all(), [(HookAction::Down, 0)]);
    assert_eq!((single.state(0), single.state(1)), (ItemState::Failing, ItemState::Active));
    let reported = single.events.iter().filter(|event| matches!(event, Event::Conflict { .. })).count();
    assert_eq!(reported, 2);
    let failure = single.node.status(single.now).items[0].failure.clone().expect("it says why");
    assert!(failure.error.contains("02:00:00:00:00:09"), "{failure:?}");
    // An item that is not here need not be given up.
    single.feed(Input::Conflict { item, with: with(), give_up: true });
    single.feed(Input::Conflict { item: ItemRef { system: 7, item: 0 }, with: with(), give_up: true });
    assert!(single.running.is_empty());
    let waited = single.run_to_a_hook(Duration::from_secs(600)).expect("it is tried again");
    assert!(waited >= HookSettings::default().cool_down, "{waited:?}");
    assert_eq!(single.end_all(), [(HookAction::Alive, 0)]);
    assert_eq!(single.node.status(single.now).items[0].failure, None);
}

/// The first try to take the item down fails. It still waits as long as the config says.
#[test]
fn a_hook_that_is_tried_again_keeps_its_reason() {
    let mut single = SingleNode::new(1, HookSettings::default());
    single.feed(Input::Timeout);
    single.end_all();
    let item = ItemRef { system: 0, item: 0 };
    single.feed(Input::Conflict { item, with: "02:00:00:00:00:09".to_owned(), give_up: true });
    single.end(Err("exit code 1"));
    single.run_to_a_hook(Duration::from_secs(1)).expect("it is tried again");
    assert_eq!(single.end(Ok(())).action, HookAction::Down);
    assert_eq!(single.state(0), ItemState::Failing);
    let waited = single.run_to_a_hook(Duration::from_secs(600)).expect("it comes back");
    assert!(waited >= HookSettings::default().cool_down, "{waited:?}");
}

/// Only a hook that works can take the items down.
#[test]
fn a_trial_begins_when_the_items_are_released() {
    let mut single = SingleNode::new(1, HookSettings::default());
    single.feed(Input::Timeout);
    single.end_all();
    let mut trial = Config::clone(single.node.config());
    trial.systems[0].trial = true;
    single.node.handle(Input::Config(Arc::new(trial)), single.now);
    assert!(!single.node.config().systems[0].trial);
    single.feed(Input::Timeout);
    assert_eq!(single.end(Ok(())).action, HookAction::Down);
    single.feed(Input::Timeout);
    assert!(single.node.config().systems[0].trial);
    single.end_all();
    assert_eq!(single.state(0), ItemState::Active, "in the trial");
}

/// Nobody had to confirm that the item is gone, so the log must not say so.
#[test]
fn an_unclean_item_that_is_released_after_all_says_so() {
    let mut single = SingleNode::with(1, HookSettings { fall: 1, ..HookSettings::default() }, |config| {
        config.systems[0].kind = SystemKind::Shard;
        config.systems[0].release = ReleaseMechanism::Hook;
        config.systems[0].items.edit(0).policy.isolated = IsolationPolicy::Drop;
    });
    single.run_to_a_hook(Duration::from_secs(60)).expect("a lease");
    single.end_all();
    let mut without = Config::clone(single.node.config());
    without.systems[0].items.rewrite(|items| items.clear());
    single.node.handle(Input::Config(Arc::new(without)), single.now);
    single.feed(Input::Timeout);
    single.end(Err("exit code 1"));
    assert_eq!(single.state(0), ItemState::Unclean);
    single.run_to_a_hook(Duration::from_secs(60)).expect("it is tried again");
    single.end(Ok(()));
    let reasons = single.events.iter().filter_map(|event| match event {
        Event::Item { to: ItemState::Standby, reason, .. } => Some(*reason),
        _ => None,
    });
    assert_eq!(reasons.collect::<Vec<_>>(), [Reason::HookDone]);
}

#[test]
fn repairs_are_counted_until_a_quiet_period() {
    let mut single = SingleNode::new(1, HookSettings::default());
    single.feed(Input::Timeout);
    single.end_all();
    let item = ItemRef { system: 0, item: 0 };
    let mut times = Vec::new();
    for pause in [1, 10, 59, 60, 5] {
        single.now += Duration::from_secs(pause);
        // After a stop the node waits for a moment before it repairs anything.
        for _ in 0..4 {
            single.feed(Input::Timeout);
            single.end_all();
            single.now += Duration::from_millis(50);
        }
        single.events.clear();
        single.feed(Input::Observed { item, present: false });
        assert_eq!(single.end_all(), [(HookAction::Alive, 0)], "at once");
        times.extend(single.events.iter().filter_map(|event| match event {
            Event::Drift { present: false, times, .. } => Some(*times),
            _ => None,
        }));
    }
    assert_eq!(times, [1, 2, 3, 1, 2]);
}

#[test]
fn a_hook_that_waits_for_its_probe_takes_no_slot() {
    let hooks = HookSettings { parallel: 1, ..HookSettings::default() };
    let mut alone = SingleNode::with(3, hooks, |config| config.systems[0].release = ReleaseMechanism::Kernel);
    alone.feed(Input::Timeout);
    assert_eq!(alone.running.len(), 1);

    let item = alone.running[0].item;
    for _ in 0..2 {
        alone.node.handle(Input::Probing { item }, alone.now);
        alone.feed(Input::Timeout);
        assert_eq!(alone.running.len(), 2);
    }

    alone.end(Ok(()));
    assert_eq!(alone.running.len(), 1, "its end frees no second slot");
}

/// The server that gave an item up is the only one left for it: it does not wait for the whole
/// pause.
#[test]
fn the_last_server_does_not_sit_out_its_pause() {
    let mut cluster = TestCluster::new("abc", |config| {
        config.systems[0].items.edit(0).checks.clear();
        config.servers[2].systems.clear();
    });
    cluster.run(Duration::from_secs(2));
    assert_eq!(cluster.holders(), [0]);
    cluster.effects.broken = Some(0);
    let item = ItemRef { system: 0, item: 0 };
    cluster.feed(0, Input::Observed { item, present: false });
    cluster.run(Duration::from_secs(5));
    assert_eq!(
        (cluster.holders(), cluster.state(0)),
        (vec![1], ItemState::Failing),
        "it spares it, as it should"
    );
    cluster.effects.broken = None;
    cluster.cut_off(&[1]);
    cluster.run(Duration::from_secs(3));
    assert_eq!(cluster.state(0), ItemState::Active);
}

#[test]
fn a_server_that_was_drained_while_it_was_down_takes_nothing_when_it_starts() {
    let mut cluster = TestCluster::new("abc", |_| {});
    cluster.run(MS(5000));
    let [home] = cluster.holders()[..] else { panic!("{:?}", cluster.states()) };

    cluster.cut_off(&[home]);
    cluster.run(MS(5000));
    let server = cluster[home].config().my().id.clone();
    cluster.ask((home + 1) % 3, Command::Drain { server });
    cluster.run(MS(5000));

    // Without streams, the first state does not arrive.
    cluster.tap.drops_streams = true;
    cluster.restore(home);
    cluster.reconnect(home);
    cluster.events.clear();
    cluster.feed(home, Input::Timeout);
    cluster.run(MS(20_000));

    let is_move = |event: &Event| matches!(event, Event::Item { .. });
    let moves: Vec<_> = cluster.events.iter().filter(|(_, event)| is_move(event)).collect();
    assert!(moves.is_empty(), "{moves:?}");
    assert_eq!(cluster.holders().len(), 1);
}

#[test]
fn a_drain_works_between_two_servers_that_hear_each_other_only_through_a_third() {
    let mut cluster = TestCluster::new("abc", |config| config.servers[2].systems.clear());
    cluster.run(MS(5000));
    let [holder] = cluster.holders()[..] else { panic!("{:?}", cluster.states()) };

    cluster.cut_link(0, 1);
    cluster.run(MS(5000));
    assert_eq!(cluster.holders(), [holder]);
    let seen_by_standby = cluster[1 - holder].status(cluster.now);
    assert_eq!(seen_by_standby.level(), crate::report::status::HealthLevel::Warning);

    let server = cluster[holder].config().my().id.clone();
    cluster.ask(holder, Command::Drain { server });
    for _ in 0..100 {
        cluster.run(MS(50));
        assert!(!cluster.holders().is_empty());
    }
    assert_eq!(cluster.holders(), [1 - holder]);
}
