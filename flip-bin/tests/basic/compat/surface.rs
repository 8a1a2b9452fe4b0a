//! The config keys and the Lua API of the last release are still there.

use std::fmt::Write as _;
use std::fs;
use std::sync::Arc;

use crate::support::started;
use flip_core::config::Profile;
use flip_core::config::reference::{DefaultValue, Key, Values, sections};
use flip_core::config::releases::{DOWNGRADE_TARGETS, new_keys, version_of_key};
use flip_lab::until::until;
use flip_systems::lua::{Engine, EngineSetup, Script, ScriptCall, ScriptHook, ScriptOutcome};
use serde_json::{Map, Value, json};

use super::{TIMEOUT, read};

const RELEASE: &str = "2efe4220";

/// Returns whether a key takes the values that it took, and has the same default. What is said in
/// prose may be reworded.
fn is_as_released(key: &Key, values: &str, default: &str) -> bool {
    let takes_them = match (&key.values, &values.split(' ').collect::<Vec<_>>()[..]) {
        (Values::Number(range, _), [least, "to", most, ..]) => {
            [least, most].iter().all(|end| end.parse().is_ok_and(|end| range.contains(&end)))
        }
        (now, _) => {
            // A duration may still be a number of seconds.
            let words = values.replace(":SECONDS", ":DURATION");
            words.split('"').skip(1).step_by(2).all(|word| now.to_string().contains(word))
        }
    };
    let has_it = match (&key.default, serde_json::from_str::<Value>(default)) {
        (DefaultValue::Is(now), then) => then.is_ok_and(|then| then == *now),
        (DefaultValue::Required, _) => default == "required",
        (DefaultValue::Text(now), then) => then.is_err() || now.replace('`', "") == default,
    };
    takes_them && has_it
}

/// Returns the timings of a profile as the release's list has them.
fn timings(name: &str, profile: Profile) -> String {
    let (few, many) = (profile.timing(9), profile.timing(10));
    let times = [
        few.ping_timeout,
        few.probe_interval,
        many.probe_interval,
        few.settle,
        few.mature,
        few.lease(),
        few.digest_interval,
    ];
    format!("\"{name}\" | {}", times.map(|time| time.as_millis().to_string()).join(" | "))
}

#[test]
fn every_config_key_is_still_there_with_its_values_and_default() {
    let (places, list) = (sections(), read(RELEASE, "config-keys.txt"));
    let profiles = Profile::NAMES.map(|(name, profile)| timings(name, profile));
    let mut changed = Vec::new();
    for part in list.split("## ").skip(1) {
        let (place, rows) = part.split_once('\n').unwrap();
        // The file of a server that joins has the keys for one server, too.
        let is_there = |name: &str| name == place || (place, name) == ("joining", "local");
        let keys: Vec<_> = places.iter().filter(|it| is_there(it.name)).flat_map(|it| &it.keys).collect();
        for row in rows.lines() {
            let holds = match row.split('|').map(str::trim).collect::<Vec<_>>()[..] {
                // Another spelling of a key.
                [name, "", ""] => keys.iter().any(|key| key.name == name),
                [name, values, default] => {
                    keys.iter().any(|key| key.name == name && is_as_released(key, values, default))
                }
                ["profile", ..] => true,
                _ => profiles.iter().any(|timings| timings == row.trim()),
            };
            if !holds {
                changed.push(format!("{place}:{row}"));
            }
        }
    }
    assert!(changed.is_empty(), "{changed:#?}");
}

#[test]
fn each_config_key_knows_the_release_that_brought_it() {
    for (release, (_, version)) in
        ["a547dcd", "0991801", "22b1e62", "f5c25d62", "2efe4220"].into_iter().zip(DOWNGRADE_TARGETS)
    {
        let list = read(release, "config-keys.txt");
        let mut wrong = Vec::new();
        for section in sections() {
            let part = list.split("## ").find(|part| part.lines().next() == Some(section.name));
            for key in &section.keys {
                let was_released = part.is_some_and(|rows| rows.contains(&format!("\n  {} |", key.name)));
                if was_released != (version_of_key(section.name, key.name) <= *version) {
                    wrong.push((section.name, key.name));
                }
            }
        }
        assert!(wrong.is_empty(), "correct `NEW_KEYS` for {release}: {wrong:?}");
    }
}

#[test]
fn the_ip_settings_that_a7e94e9_listed_for_programs_are_still_settings() {
    let settings = sections().into_iter().find(|place| place.name == "settings").unwrap();
    for name in flip_core::config::IP_CONFIG_KEYS {
        assert!(settings.keys.iter().any(|key| key.name == name), "{name}");
    }
}

/// Returns Lua that fails unless all that a part of `lua-api.txt` lists is there.
fn assertions(part: &str) -> String {
    let mut lua = String::new();
    for (name, rest) in part.lines().filter_map(|line| line.split_once(": ")) {
        let tests: Vec<_> = match name {
            "globals" => rest.split(' ').map(|each| format!("{each} ~= nil")).collect(),
            // The items of this test have no lease.
            "flip.token" => vec!["flip.token == nil".to_owned()],
            "flip.on" => {
                let events = rest.trim_start_matches("function (").trim_end_matches(')').split(", ");
                events.map(|each| format!("pcall(flip.on, '{each}', print)")).collect()
            }
            _ if name.starts_with("module ") => {
                let module = name.trim_start_matches("module ");
                rest.split(' ').map(|each| format!("require(\"{module}\").{each} ~= nil")).collect()
            }
            _ if name.starts_with("flip.") && !name.ends_with(']') => {
                vec![format!("type({name}) == '{rest}'")]
            }
            _ => rest.split(' ').map(|each| format!("{name}.{each} ~= nil")).collect(),
        };
        for test in tests {
            writeln!(lua, "assert({test}, {test:?})").unwrap();
        }
    }
    lua
}

#[test]
fn hooks_and_plugins_still_find_all_of_the_lua_api() {
    let list = read(RELEASE, "lua-api.txt");
    let (hooks, plugins) = list.split_once("# In plugins").unwrap();
    let (plugins, _) = plugins.split_once("# Functions that a script may return").unwrap();
    let scripts = tempfile::tempdir().unwrap();
    for (name, part) in [("items_up", hooks), ("items_down", ""), ("watch", plugins)] {
        let lua = format!("{}print('{name} found all')", assertions(part));
        fs::write(scripts.path().join(format!("{name}.lua")), lua).unwrap();
    }
    let extra = Map::from_iter([
        ("scripts_dir".to_owned(), json!(scripts.path())),
        ("plugins".to_owned(), json!(["watch"])),
        ("cluster".to_owned(), json!({"system": {"items": {"data": ["one"]}}})),
    ]);
    let local = started(1, 0, &[], extra);
    let found = |name| local.log(0).contains(&format!("{name} found all"));
    until("both scripts end", TIMEOUT, || local.log(0), || found("items_up") && found("watch"));
}

/// Returns the built-in scripts of a release, each with its settings.
fn released_scripts(release: &str) -> Vec<(String, Vec<String>)> {
    let list = read(release, "lua-api.txt");
    let (_, scripts) = list.split_once("# Built-in scripts, with their settings\n").unwrap();
    let rows = scripts.lines().map(|line| line.split_once(": ").unwrap());
    rows.map(|(name, settings)| (name.to_owned(), settings.split(' ').map(str::to_owned).collect())).collect()
}

/// Returns the settings that a built-in script declares today.
fn settings_of(name: &str) -> Vec<String> {
    let text = format!("return false, table.concat(require('@flip/{name}').settings, ' ')");
    let script = Arc::new(Script::compile("list", "list.lua", text.as_bytes()).unwrap());
    let engine = Engine::new(EngineSetup::new("a")).unwrap();

    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let result = runtime.block_on(engine.call(ScriptCall::new(&script, ScriptHook::Alive, "s", "x"))).result;
    let Ok(ScriptOutcome::No(listed)) = result else { panic!("{name}: {result:?}") };
    listed.trim_start_matches("list.lua: ").split(' ').map(str::to_owned).collect()
}

#[test]
fn built_in_scripts_still_have_their_settings() {
    for (name, settings) in released_scripts(RELEASE) {
        let present = settings_of(&name);
        for setting in settings {
            assert!(present.contains(&setting), "{name} has lost {setting}");
        }
    }
}

#[test]
fn each_setting_of_a_built_in_script_knows_the_release_that_brought_it() {
    // The first of the releases has no list of its scripts.
    for (release, (_, version)) in
        ["0991801", "22b1e62", "f5c25d62", "2efe4220"].into_iter().zip(&DOWNGRADE_TARGETS[1..])
    {
        for (name, released) in released_scripts(release) {
            for setting in settings_of(&name) {
                let system = json!({"alive": name, "config": {&setting: "x"}});
                let keys = new_keys(&json!({"cluster": {"system": {"cloud": system}}}));
                let is_new = keys.iter().any(|key| key.path.ends_with(&setting) && key.version > *version);
                assert_ne!(
                    is_new,
                    released.contains(&setting),
                    "correct `NEW_SCRIPT_SETTINGS`: {name} {setting}"
                );
            }
        }
    }
}
