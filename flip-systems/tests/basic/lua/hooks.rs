//! Scripts as hooks: both forms, their arguments, their results, and their errors.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_systems::lua::host::{ScriptLogLevel, ScriptLogLine};
use flip_systems::lua::{
    CallReport, Engine, EngineSetup, Log, Script, ScriptCall, ScriptHook, ScriptLimits, ScriptOutcome,
    Scripts,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

#[derive(Default)]
struct Lines(Mutex<Vec<(ScriptLogLevel, String)>>);

impl Log for Lines {
    fn line(&self, line: &ScriptLogLine<'_>) {
        self.0
            .lock()
            .unwrap()
            .push((line.level, format!("{} {} {}: {}", line.script, line.system, line.item, line.text)));
    }
}

struct Bench {
    engine: Engine,
    runtime: tokio::runtime::Runtime,
    lines: Arc<Lines>,
}

impl Bench {
    fn new(scripts: &[(&str, &str)]) -> Self {
        let mut all = Scripts::default();
        for (name, text) in scripts {
            all.add(Script::compile(name, &format!("scripts/{name}.lua"), text.as_bytes()).unwrap());
        }
        let lines = Arc::new(Lines::default());
        let log: Arc<dyn Log> = Arc::clone(&lines) as Arc<dyn Log>;
        let engine = Engine::new(EngineSetup { scripts: all, log, ..EngineSetup::new("web1") }).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Self { engine, runtime, lines }
    }

    fn run(&self, name: &str, hook: ScriptHook, item: &Value, config: &Value) -> CallReport {
        let own = item.as_object().cloned();
        let name_of = |own: &serde_json::Map<String, Value>| own["name"].as_str().unwrap().to_owned();
        let item = own.as_ref().map_or_else(|| item.as_str().unwrap().to_owned(), name_of);
        let script = self.engine.script(name).unwrap();
        self.runtime.block_on(self.engine.call(ScriptCall {
            own,
            config: Arc::new(config.as_object().unwrap().clone()),
            reason: "failback".to_owned(),
            ..ScriptCall::new(&script, hook, "jobs", &item)
        }))
    }

    fn result(&self, name: &str, hook: ScriptHook) -> Result<ScriptOutcome, String> {
        self.run(name, hook, &json!("x"), &json!({})).result
    }
}

/// Returns a random value of any shape, at most `depth` levels deep.
fn any(rng: &mut StdRng, depth: u32) -> Value {
    let text = |rng: &mut StdRng| -> String {
        let letters = ['a', '1', '.', '\0', '"', '\\', '\n', 'ß', '\u{1F480}', '\u{FFFF}'];
        (0..rng.random_range(0..6)).map(|_| letters[rng.random_range(0..letters.len())]).collect()
    };
    match rng.random_range(0..if depth == 0 { 6 } else { 10 }) {
        0 => Value::Null,
        1 => json!(rng.random::<bool>()),
        2 => json!(rng.random_range(-1_000i64..1_000)),
        3 => json!(rng.random::<i64>()),
        4 => json!(f64::from_bits(rng.random())),
        5 => json!(text(rng)),
        6 | 7 => (0..rng.random_range(0..5)).map(|_| any(rng, depth - 1)).collect(),
        _ => Value::Object((0..rng.random_range(0..5)).map(|_| (text(rng), any(rng, depth - 1))).collect()),
    }
}

/// Returns the value after a conversion to Lua and back: numbers are floats, and an empty table is
/// an object.
fn in_lua(value: &Value) -> Value {
    match value {
        Value::Number(number) => json!(number.as_f64()),
        Value::Array(values) => values.iter().map(in_lua).collect(),
        Value::Object(map) => {
            Value::Object(map.iter().map(|(key, value)| (key.clone(), in_lua(value))).collect())
        }
        other => other.clone(),
    }
}

/// An item reaches its hook and comes back unchanged, whatever the config contains.
#[test]
fn items_of_any_shape_get_to_their_hook() {
    let bench = Bench::new(&[(
        "echo",
        "return { down = print, alive = function(item, config)
            local again = flip.json.decode(flip.json.encode(item))
            flip.log.info(flip.json.encode({again, config.value}))
        end }",
    )]);
    let mut rng = StdRng::seed_from_u64(1);
    for round in 0..2_000 {
        let item = json!({"name": "x", "value": any(&mut rng, 1 + round % 5)});
        assert_eq!(
            bench.run("echo", ScriptHook::Alive, &item, &json!({})).result,
            Ok(ScriptOutcome::Yes),
            "{item}"
        );
        let (_, line) = bench.lines.0.lock().unwrap().pop().unwrap();
        let (_, text) = line.split_once("x: ").unwrap();
        let said: Value = serde_json::from_str(text).unwrap();
        assert_eq!(in_lua(&said), in_lua(&json!([item, item["value"]])), "{text}");
    }
}

#[test]
fn both_forms_run() {
    let bench = Bench::new(&[
        ("both", "return { alive = function() end, down = function() return false, 'no' end }"),
        ("body", "return true"),
        (
            "varargs",
            "local item, config = ... if item ~= 'x' or type(config) ~= 'table' then error('no') end",
        ),
    ]);
    assert_eq!(bench.result("both", ScriptHook::Alive), Ok(ScriptOutcome::Yes));
    assert_eq!(
        bench.result("both", ScriptHook::Down),
        Ok(ScriptOutcome::No("scripts/both.lua: no".to_owned()))
    );
    assert_eq!(bench.result("both", ScriptHook::Announce), Ok(ScriptOutcome::Absent));
    assert_eq!(bench.result("both", ScriptHook::Observe), Ok(ScriptOutcome::Absent));
    let error = bench.result("both", ScriptHook::Check).unwrap_err();
    assert_eq!(error, "scripts/both.lua: the script has no function `check`");
    assert_eq!(bench.result("body", ScriptHook::Alive), Ok(ScriptOutcome::Yes));
    assert_eq!(bench.result("varargs", ScriptHook::Down), Ok(ScriptOutcome::Yes));
}

#[test]
fn a_script_knows_what_it_is_called_for() {
    let text = "return { down = function(item, config)
        flip.log.info(item.name, item.port)
        print(item.name, item.port, config.port, config.dir, config.deep.list[2], flip.json.encode(config.empty))
        flip.log.warn(flip.node .. ' ' .. flip.system .. ' ' .. flip.reason .. ' ' .. flip.action)
    end }";
    let bench = Bench::new(&[("asks", text)]);
    let config = json!({"port": 1, "dir": "/d", "deep": {"list": [1, 2.5]}, "empty": []});
    let report = bench.run(
        "asks",
        ScriptHook::Down,
        &json!({"name": "db", "port": 5432, "isolated": "keep"}),
        &config,
    );
    assert_eq!(report.result, Ok(ScriptOutcome::Yes));
    let lines = bench.lines.0.lock().unwrap().clone();
    let expected = [
        (ScriptLogLevel::Info, "scripts/asks.lua jobs db: db 5432"),
        (ScriptLogLevel::Info, "scripts/asks.lua jobs db: db 5432 5432 /d 2.5 []"),
        (ScriptLogLevel::Warn, "scripts/asks.lua jobs db: web1 jobs failback down"),
    ];
    assert_eq!(lines, expected.map(|(level, text)| (level, text.to_owned())));
}

#[test]
#[ignore = "system"]
fn errors_name_file_and_line() {
    let cases = [
        ("error", "\n\nerror('boom')", "scripts/error.lua:3: boom"),
        ("nil", "local t\nreturn t.x", "scripts/nil.lua:2: attempt to index nil with 'x'"),
        ("false", "return false", "scripts/false.lua: the script returned false"),
        ("why", "return false, 'not today'", "scripts/why.lua: not today"),
        (
            "number",
            "return 5",
            "scripts/number.lua: the script returned a number; expected nothing, true, or false and a reason",
        ),
        ("api", "\nflip.sleep('long')", "scripts/api.lua:2: sleep: expected milliseconds, found string"),
        (
            "option",
            "flip.exec('/bin/true', {}, { timout = 5 })",
            "scripts/option.lua:1: exec: unknown option \"timout\"; available: timeout, stdin, env, tail",
        ),
        (
            "missing",
            "flip.exec('/no/such/file')",
            "scripts/missing.lua:1: exec: cannot run /no/such/file: No such file or directory",
        ),
        (
            "caught",
            "local ok, why = pcall(flip.read, '/no/such') return false, why",
            "scripts/caught.lua: read: /no/such: No such file or directory (os error 2)",
        ),
        ("table", "error({ code = 5 })", "scripts/table.lua: "),
        ("lines", "error('one\\ntwo')", "scripts/lines.lua:1: one two"),
        (
            "unknown",
            "flip.nothing()",
            "scripts/unknown.lua:1: attempt to call a nil value; `flip.nothing` does not exist",
        ),
    ];
    let bench = Bench::new(&cases.map(|(name, text, _)| (name, text)));
    for (name, _, expected) in cases {
        let (Ok(ScriptOutcome::No(text)) | Err(text)) = bench.result(name, ScriptHook::Alive) else {
            panic!("{name} ended well")
        };
        if name == "table" {
            assert!(text.starts_with(expected), "{name}: {text}");
        } else {
            assert_eq!(text, expected, "{name}");
        }
    }
}

#[test]
fn each_call_has_a_state_of_its_own() {
    let bench = Bench::new(&[(
        "counts",
        "n = (n or 0) + 1 shared = shared or {} table.insert(shared, n) return n == 1 and #shared == 1",
    )]);
    for _ in 0..5 {
        assert_eq!(bench.result("counts", ScriptHook::Alive), Ok(ScriptOutcome::Yes));
    }
}

#[test]
#[ignore = "system"]
fn many_calls_at_once_wait_beside_each_other() {
    let bench = Bench::new(&[("waits", "flip.sleep(100)")]);
    let start = std::time::Instant::now();
    let script = bench.engine.script("waits").unwrap();
    let calls: Vec<_> =
        (0..50).map(|_| bench.engine.call(ScriptCall::new(&script, ScriptHook::Alive, "s", "x"))).collect();
    bench.runtime.block_on(async {
        for call in calls {
            assert_eq!(call.await.result, Ok(ScriptOutcome::Yes));
        }
    });
    assert!(
        start.elapsed() < Duration::from_secs(4),
        "one after the other would be 5 s: {:?}",
        start.elapsed()
    );
}

#[test]
fn a_log_has_its_limits() {
    let bench = Bench::new(&[(
        "talks",
        "flip.log.debug(('x'):rep(5000)) for i = 1, 2000 do flip.log.info('a\\nb') end",
    )]);
    assert_eq!(bench.result("talks", ScriptHook::Alive), Ok(ScriptOutcome::Yes));
    let lines = bench.lines.0.lock().unwrap();
    assert_eq!(lines.len(), 1001);
    assert!(lines[0].1.ends_with("… (2952 more bytes)"), "{}", lines[0].1);
    assert!(lines[1].1.ends_with("x: a b"), "{}", lines[1].1);
    assert!(lines[1000].1.ends_with("the script logged 1000 lines in one call; suppressing further lines"));
}

#[test]
fn a_script_that_computes_before_it_waits_is_woken() {
    // Now and then, its turn ends between the poll of the awaited future and its own yield.
    let text = "for i = 1, 60 do local t = os.clock() + 0.0009 + i % 10 / 20000 while os.clock() < t do end flip.sleep(1) end";
    let bench = Bench::new(&[("works", text)]);
    let report = bench.run("works", ScriptHook::Alive, &json!("x"), &json!({}));
    assert_eq!(report.result, Ok(ScriptOutcome::Yes), "within its 20 s");
}

#[test]
#[ignore = "system"]
fn unsafe_lua_opens_the_library_and_keeps_the_limits() {
    let mut scripts = Scripts::default();
    let opened = "string.shout = string.upper
        return loadstring('return 5')() == 5 and type(require) == 'function' and debug.info(1, 'l') == 2 and ('x'):shout() == 'X'";
    for (name, text) in
        [("opened", opened), ("spins", "while true do pcall(function() while true do end end) end")]
    {
        scripts.add(Script::compile(name, &format!("{name}.lua"), text.as_bytes()).unwrap());
    }
    let limits = ScriptLimits { unsafe_lua: true, steps: 100_000, ..ScriptLimits::default() };
    let engine = Engine::new(EngineSetup { scripts, limits, ..EngineSetup::new("web1") }).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let run = |name: &str| {
        let script = engine.script(name).unwrap();
        runtime.block_on(engine.call(ScriptCall::new(&script, ScriptHook::Alive, "s", "x")))
    };
    assert_eq!(run("opened").result, Ok(ScriptOutcome::Yes));
    let error = run("spins").result.unwrap_err();
    assert!(error.contains("exceeded the limit of 100000 steps"), "{error}");
}
