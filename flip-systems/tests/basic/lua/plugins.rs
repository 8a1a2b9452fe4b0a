//! Plugins beside the hooks of other scripts.

use std::sync::Arc;
use std::time::Duration;

use flip_systems::lua::host::ScriptLogLine;
use flip_systems::lua::{
    Engine, EngineSetup, Log, Plugins, Script, ScriptCall, ScriptHook, ScriptOutcome, Scripts,
};
use tokio::sync::mpsc;

const HANGING_PLUGIN: &str = r#"
local is_first = true
flip.every(10, function()
    if is_first then
        is_first = false
        flip.cached("token", 60, function() flip.sleep(600000) end)
    end
end)
"#;

struct Lines(mpsc::UnboundedSender<String>);

impl Log for Lines {
    fn line(&self, line: &ScriptLogLine<'_>) {
        let _ = self.0.send(line.text.to_owned());
    }
}

#[tokio::test]
async fn a_plugin_that_is_stopped_inside_the_cache_does_not_block_a_hook() {
    let hook = r#"return flip.cached("token", 60, function() return true end)"#;
    let mut scripts = Scripts::default();
    scripts.add(Script::compile("plugin", "plugin.lua", HANGING_PLUGIN.as_bytes()).unwrap());
    scripts.add(Script::compile("hook", "hook.lua", hook.as_bytes()).unwrap());

    let (sender, mut lines) = mpsc::unbounded_channel();
    let log = Arc::new(Lines(sender));
    let engine = Engine::new(EngineSetup { scripts, log, ..EngineSetup::new("web1") }).unwrap();

    let _plugins = Plugins::start(&engine, &["plugin".to_owned()], Duration::from_secs(2)).unwrap();
    let line = tokio::time::timeout(Duration::from_secs(60), lines.recv()).await.unwrap().unwrap();
    assert!(line.contains("took longer"), "{line}");

    let script = engine.script("hook").unwrap();
    let report = engine.call(ScriptCall::new(&script, ScriptHook::Alive, "jobs", "reports")).await;
    assert_eq!(report.result, Ok(ScriptOutcome::Yes));
}

#[tokio::test]
async fn a_plugin_that_is_stopped_while_it_waits_for_a_lock_leaves_the_queue() {
    let plugin = HANGING_PLUGIN.replace(r#"flip.cached("token", 60,"#, "flip.lock('a',");
    let mut scripts = Scripts::default();
    for (name, text) in [
        ("plugin", plugin.as_str()),
        ("holds", "flip.lock('a', function() print('held') flip.sleep(600000) end)"),
        ("waits", "flip.lock('a', function() end)"),
    ] {
        scripts.add(Script::compile(name, "main.lua", text.as_bytes()).unwrap());
    }

    let (sender, mut lines) = mpsc::unbounded_channel();
    let log = Arc::new(Lines(sender));
    let engine = Engine::new(EngineSetup { scripts, log, ..EngineSetup::new("web1") }).unwrap();
    let call = |name| ScriptCall::new(&engine.script(name).unwrap(), ScriptHook::Alive, "jobs", "reports");
    let mut next_line = async || tokio::time::timeout(Duration::from_secs(60), lines.recv()).await.unwrap();

    let holder = engine.call(call("holds"));
    assert_eq!(next_line().await.unwrap(), "held");
    let _plugins = Plugins::start(&engine, &["plugin".to_owned()], Duration::from_secs(1)).unwrap();
    assert!(next_line().await.unwrap().contains("took longer"));

    drop(holder);
    assert_eq!(engine.call(call("waits")).await.result, Ok(ScriptOutcome::Yes));
}
