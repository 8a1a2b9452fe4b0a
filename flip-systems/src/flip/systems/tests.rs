//! Tests of the registry, of timeouts and of drift.

use std::future::pending;
use std::time::Duration;

use flip_core::Lifetime;
use flip_core::config::{self, Config, Item, Server};
use flip_core::event::Reason;
use flip_core::id::ShortId;

use super::*;
use crate::flip::registry::Registry;
use crate::system::memory::Memory;
use crate::system::{Handler, HookFuture, ObserveFuture, OpenError, OpenedSystems, System, SystemAssignment};

fn config(handlers: &[(&str, &str)]) -> Config {
    let system = |(position, (alive, down)): (usize, &(&str, &str))| {
        let name = format!("s{position}");
        let items = ["a", "b"].map(|item| Item::plain(&name, item));
        config::System { down: (*down).to_owned(), ..config::System::plain(&name, alive, items.to_vec()) }
    };
    let server = Server {
        host: None,
        more: Vec::new(),
        id: "n".to_owned(),
        short: ShortId::of("n"),
        addr: "127.0.0.1:1".parse().unwrap(),
        systems: (0..handlers.len()).collect(),
        priority: 1,
        retired: false,
    };
    Config::plain(vec![server], handlers.iter().enumerate().map(system).collect())
}

fn call(system: usize, item: usize, action: HookAction) -> HookCall {
    HookCall {
        id: 1,
        item: ItemRef { system, item },
        action,
        reason: Reason::Home,
        timeout: Duration::from_millis(20),
        lifetime: Lifetime::ENDLESS,
    }
}

fn on_runtime<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test)
}

#[test]
fn handlers_are_found_by_name() {
    let cases = [
        (("memory_up", "memory_down"), None),
        (
            ("memory-up", "memory_down"),
            Some(
                "system s0: unknown handler \"memory-up\" under \"alive\"; available: ip_up, memory_up, run_up",
            ),
        ),
        (
            ("memory_up", ""),
            Some("system s0: unknown handler \"\" under \"down\"; available: ip_down, memory_down, run_down"),
        ),
        (
            ("memory_up", "ip_down"),
            Some(
                "system s0: the \"down\" handler \"ip_down\" does not match the \"alive\" handler \
                 \"memory_up\"; expected \"memory_down\"",
            ),
        ),
    ];
    for (handlers, expected) in cases {
        let error = on_runtime(async { Systems::open(&config(&[handlers])).err().map(|e| e.to_string()) });
        assert_eq!(error.as_deref(), expected, "{handlers:?}");
    }
}

#[test]
fn an_arbiter_opens_nothing() {
    let mut config = config(&[("nobody", "knows")]);
    config.servers[0].systems.clear();
    let systems = on_runtime(async { Systems::open(&config) }).unwrap();
    assert_eq!(on_runtime(systems.observe()).unwrap(), []);
}

#[test]
fn memory_remembers() {
    on_runtime(async {
        let memory = Memory::default();
        let mut registry = Registry::default();
        registry.register(memory.clone());
        let systems = Systems::open_with(&registry, &config(&[("memory_up", "memory_down"); 2])).unwrap();
        systems.run(call(1, 0, HookAction::Alive)).await.unwrap();
        systems.run(call(1, 1, HookAction::Alive)).await.unwrap();
        systems.run(call(1, 0, HookAction::Down)).await.unwrap();
        let here = ItemRef { system: 1, item: 1 };
        assert!(memory.up().into_iter().eq([here]));
        assert_eq!(memory.calls().len(), 3);
        let seen: Vec<_> = systems.observe().await.unwrap().into_iter().filter(|(_, p)| *p).collect();
        assert_eq!(seen, [(here, true)]);
        systems.run(call(1, 2, HookAction::Alive)).await.unwrap_err();
        systems.run(call(2, 0, HookAction::Alive)).await.unwrap_err();
    });
}

struct Stuck;

impl Handler for Stuck {
    fn alive(&self) -> &str {
        "stuck_up"
    }
    fn down(&self) -> &str {
        "stuck_down"
    }
    fn open(
        &self,
        systems: &[SystemAssignment<'_>],
        drift: &Arc<Drift>,
        _: &Arc<Bus>,
    ) -> Result<OpenedSystems, OpenError> {
        let item = ItemRef { system: systems[0].position, item: 0 };
        for present in [true, false] {
            drift.put(item, present);
        }
        Ok(OpenedSystems {
            systems: systems.iter().map(|_| Arc::new(Self) as _).collect(),
            leftovers: Vec::new(),
        })
    }
}

impl System for Stuck {
    fn alive(&self, _: usize, _: &Context) -> HookFuture {
        Box::pin(pending())
    }
    fn down(&self, _: usize, _: &Context) -> HookFuture {
        Box::pin(pending())
    }
    fn announce(&self, _: usize, _: &Context) -> HookFuture {
        Box::pin(pending())
    }
    fn observe(&self) -> ObserveFuture {
        Box::pin(pending())
    }
}

#[tokio::test(start_paused = true)]
async fn a_stuck_hook_is_ended() {
    let start = tokio::time::Instant::now();
    let mut registry = Registry::default();
    registry.register(Stuck);
    let systems = Systems::open_with(&registry, &config(&[("stuck_up", "stuck_down")])).unwrap();
    let hook = tokio::spawn(systems.run(call(0, 0, HookAction::Alive)));
    assert_eq!(hook.await.unwrap().unwrap_err(), "alive timed out after 20ms");
    assert_eq!(start.elapsed(), Duration::from_millis(20));
    // Only the last report about an item counts.
    assert_eq!(systems.drift().await, (ItemRef { system: 0, item: 0 }, false));
    tokio::time::timeout(Duration::from_millis(10), systems.drift()).await.unwrap_err();
}

/// The calls that a system received, by its number and its own positions.
#[derive(Default)]
struct CallLog(std::sync::Mutex<Vec<String>>);

impl CallLog {
    fn note(&self, line: String) {
        self.0.lock().unwrap().push(line);
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

struct RecordingSystem {
    calls: Arc<CallLog>,
    number: usize,
    names: Vec<String>,
}

impl RecordingSystem {
    fn hook(&self, what: &str, item: usize) -> HookFuture {
        self.calls.note(format!("{what} {} of {}", self.names[item], self.number));
        Box::pin(std::future::ready(Ok(())))
    }
}

impl System for RecordingSystem {
    fn alive(&self, item: usize, _: &Context) -> HookFuture {
        self.hook("alive", item)
    }

    fn down(&self, item: usize, _: &Context) -> HookFuture {
        self.hook("down", item)
    }

    fn observe(&self) -> ObserveFuture {
        Box::pin(std::future::ready(Ok((0..self.names.len()).collect())))
    }

    fn forget(&self, item: usize) {
        self.calls.note(format!("forget {} of {}", self.names[item], self.number));
    }

    fn heard(&self, from: usize, topic: u8, _: &[u8]) {
        self.calls.note(format!("{} received {topic} from {from}", self.number));
    }
}

impl Drop for RecordingSystem {
    fn drop(&mut self) {
        self.calls.note(format!("{} ends", self.number));
    }
}

fn recording_registry(calls: &Arc<CallLog>, drift: &Arc<std::sync::Mutex<Option<Arc<Drift>>>>) -> Registry {
    struct RecordingHandler(Arc<CallLog>, Arc<std::sync::Mutex<Option<Arc<Drift>>>>);
    impl Handler for RecordingHandler {
        fn alive(&self) -> &str {
            "n_up"
        }
        fn down(&self) -> &str {
            "n_down"
        }
        fn open(
            &self,
            systems: &[SystemAssignment<'_>],
            drift: &Arc<Drift>,
            _: &Arc<Bus>,
        ) -> Result<OpenedSystems, OpenError> {
            *self.1.lock().unwrap() = Some(Arc::clone(drift));
            let make = |one: &SystemAssignment<'_>| {
                let names = one.system.items.iter().map(|item| item.name.clone()).collect();
                Arc::new(RecordingSystem { calls: Arc::clone(&self.0), number: one.position, names })
                    as Arc<dyn System>
            };
            Ok(OpenedSystems { systems: systems.iter().map(make).collect(), leftovers: Vec::new() })
        }
    }
    let mut registry = Registry::default();
    registry.register(RecordingHandler(Arc::clone(calls), Arc::clone(drift)));
    registry
}

/// An item stays with its object while hooks see no difference, and reports about it reach it
/// wherever it stands in the config.
#[tokio::test]
async fn items_keep_their_instance_while_others_are_added_and_removed() {
    let calls = Arc::new(CallLog::default());
    let drift = Arc::default();
    let registry = recording_registry(&calls, &drift);
    let before = config(&[("n_up", "n_down"), ("memory_up", "memory_down")]);
    let mut systems = Systems::open_with(&registry, &before).unwrap();
    let items = |names: &[&str]| names.iter().map(|name| Item::plain("s0", name)).collect();
    let at = |system, item| ItemRef { system, item };

    // An item is added in the middle, and the systems swap places.
    let mut after = before.clone();
    after.systems[0].items = items(&["a", "x", "b"]);
    after.systems.swap(0, 1);
    assert!(systems.adopt(&registry, &after).is_empty());
    assert_eq!(calls.take(), [] as [&str; 0]);
    for item in 0..3 {
        systems.run(call(1, item, HookAction::Alive)).await.unwrap();
    }
    assert_eq!(calls.take(), ["alive a of 0", "alive x of 2", "alive b of 0"]);
    assert!(
        systems
            .run(call(1, 3, HookAction::Alive))
            .await
            .unwrap_err()
            .contains("item 3 of system 1 does not exist")
    );
    let reporter = drift.lock().unwrap().clone().unwrap();
    reporter.put(at(0, 1), false);
    assert_eq!(systems.drift().await, (at(1, 2), false), "b stands there now");
    reporter.report(at(2, 2), SystemReport::Usable(None));
    assert_eq!(systems.next_report().await.0, at(1, 1));
    let here = systems.observe().await.unwrap();
    assert_eq!(here.iter().filter(|(_, here)| *here).count(), 3);
    systems.heard(0, 9, b"");
    assert_eq!(calls.take(), ["0 received 9 from 0", "2 received 9 from 0"]);

    // One item is removed, and another one changes for its hooks: the latter is served anew.
    let mut last = after.clone();
    last.systems[1].items = items(&["b", "a"]);
    last.systems[1].items.edit(0).own = Some(serde_json::Map::from_iter([("port".to_owned(), 1.into())]));
    assert!(systems.adopt(&registry, &last).is_empty());
    assert_eq!(calls.take(), ["forget b of 0", "forget x of 2", "2 ends"]);
    for item in 0..2 {
        systems.run(call(1, item, HookAction::Down)).await.unwrap();
    }
    assert_eq!(calls.take(), ["down b of 3", "down a of 0"]);
    let reporter = drift.lock().unwrap().clone().unwrap();
    reporter.report(at(0, 1), SystemReport::Usable(None));
    assert_eq!(systems.try_next_report(), None, "nobody has it any more");

    // Items of a system that cannot be opened are not usable and can leave, and the others are
    // unaffected.
    let mut wrong = last.clone();
    let mut more = wrong.systems[1].clone();
    (more.name, more.alive) = ("more".to_owned(), "nobody".to_owned());
    wrong.systems.push(more);
    wrong.servers[0].systems.push(2);
    let errors = systems.adopt(&registry, &wrong);
    assert_eq!(errors.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["more"]);
    let unusable = SystemReport::Usable(Some(errors[0].1.to_string()));
    let reports: Vec<_> = std::iter::from_fn(|| systems.try_next_report()).collect();
    assert_eq!(reports, [(at(2, 0), unusable.clone()), (at(2, 1), unusable)]);
    systems.run(call(2, 0, HookAction::Down)).await.unwrap();
    let error = systems.run(call(2, 0, HookAction::Alive)).await.unwrap_err();
    assert!(error.contains("unknown handler \"nobody\""), "{error}");
    systems.run(call(1, 1, HookAction::Down)).await.unwrap();
    assert_eq!(calls.take(), ["down a of 0"]);
    // A system that was removed ends.
    let mut none = last;
    none.systems.remove(1);
    none.servers[0].systems = vec![0];
    assert!(systems.adopt(&registry, &none).is_empty());
    assert_eq!(calls.take(), ["forget a of 0", "forget b of 3", "0 ends", "3 ends"]);
}

/// Servers keep their numbers on the bus when their positions change.
#[test]
fn servers_keep_their_numbers() {
    let config = |ids: &[&str]| {
        let mut config = config(&[("memory_up", "memory_down")]);
        let server =
            |id: &&str| Server { id: (*id).to_owned(), short: ShortId::of(id), ..config.servers[0].clone() };
        let servers: Vec<_> = ids.iter().map(server).collect();
        config.me = ids.iter().position(|id| *id == "a").unwrap();
        config.servers = servers.into();
        config
    };
    let registry = Registry::default();
    let mut systems = Systems::open_with(&registry, &config(&["a", "b", "c"])).unwrap();
    systems.set_members(vec![1, 2]);
    assert_eq!(systems.bus.members(), [1, 2]);
    systems.adopt(&registry, &config(&["d", "c", "a"]));
    systems.set_members(vec![0, 1]);
    assert_eq!(systems.bus.members(), [3, 2]);
    assert_eq!([2, 3, 0, 1].map(|number| systems.position_of(number)), [Some(1), Some(0), Some(2), None]);
    systems.adopt(&registry, &config(&["a", "b"]));
    assert_eq!(systems.position_of(1), Some(1), "one that comes back has its number");
}
