//! `flip reload` and SIGHUP: a running daemon reads its scripts again, all or none of them.

use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_tests::local::Local;
use flip_tests::until::until;
use rustix::process::Signal;
use serde_json::{Map, Value, json};

use crate::support::run::{Daemons, Outcome};
use crate::support::{self, TIMEOUT};

fn wait(what: &str, wanted: impl Fn() -> bool) {
    until(what, TIMEOUT, String::new, wanted);
}

/// One daemon with the item `x`, whose hook and plugin note their version.
struct One {
    dir: tempfile::TempDir,
    local: Local,
}

impl One {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let extra = json!({
            "scripts_dir": dir.path().to_str().unwrap(),
            "plugins": ["watch"],
            "hook_timeout": 60_000,
            "cluster": {"system": {"items": {"alive": "job", "down": "job", "cool_down": 0, "data": ["x"],
            "when_all_fail": "release", "checks": [{
                "type": "exec", "command": "/usr/bin/test", "args": ["-e", dir.path().join("well")],
                "interval": 100, "timeout": 20_000, "fall": 1,
            }]}}},
        });
        let local = Local::prepare(support::flip(), 1, 0, &[], extra.as_object().unwrap().clone());
        let one = Self { dir, local: local.unwrap() };
        one.job("1");
        one.plugin("1");
        one.write("well", "");
        one
    }

    fn write(&self, script: &str, text: &str) {
        let text = text.replace('@', self.dir.path().to_str().unwrap());
        std::fs::write(self.dir.path().join(script), text).unwrap();
    }

    /// Writes a hook that waits for the file `go`, and then notes its version.
    fn job(&self, version: &str) {
        let note = "flip.exec('tee', {'-a', '@/notes'}, {stdin = flip.action .. ' VERSION\\n'})";
        let text = format!(
            "return {{\n alive = function()\n while not pcall(flip.read, '@/go') do flip.sleep(10) end\n {note}\n end,\n \
             down = function() {note} end }}"
        );
        self.write("job.lua", &text.replace("VERSION", version));
    }

    fn plugin(&self, version: &str) {
        let text = "local function note(text) flip.exec('tee', {'-a', '@/plugin'}, {stdin = text .. ' VERSION\\n'}) end
            note('start')
            flip.on('down', function(e) if e.phase == 'did' then note('down') end end)
            flip.on('stop', function() note('stop') end)";
        self.write("watch.lua", &text.replace("VERSION", version));
    }

    fn notes(&self, file: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(file)).unwrap_or_default()
    }

    /// Runs a command. Returns the exit code and the output.
    fn flip(&self, command: &str) -> Outcome {
        self.local.flip(0, &[command])
    }
}

fn state(wanted: ItemState) -> impl Fn(&Status) -> bool {
    move |status| status.items[0].holders.iter().any(|holder| holder.state == wanted)
}

#[test]
#[ignore = "system"]
fn scripts_are_read_again_all_or_none() {
    let mut one = One::start();
    one.local.start(0).unwrap();
    let watch = one.local.watch(0).unwrap();
    watch.until(TIMEOUT, state(ItemState::Acquiring)).unwrap();
    wait("the plugin runs", || one.notes("plugin") == "start 1\n");

    // A hook of the old version is running, and finishes with that version.
    one.job("2");
    one.plugin("2");
    let done = "2 of 2 scripts changed: job, watch; plugins restarted: watch; the config did not change\n";
    assert_eq!(one.flip("reload").ok().text(), done);
    assert_eq!(one.notes("plugin"), "start 1\nstop 1\nstart 2\n");
    one.write("go", "");
    watch.until(TIMEOUT, state(ItemState::Active)).unwrap();
    assert_eq!(one.notes("notes"), "alive 1\n");
    assert_eq!(one.flip("reload").ok().text(), "no script changed; the config did not change\n");

    // If one script does not compile, all stay as they are, even the good ones.
    one.plugin("3");
    one.write("job.lua", "return {\n alive = function( }");
    let said = one.flip("reload").exits(1).text();
    assert!(said.starts_with("error: nothing was changed: ") && said.contains("job.lua:2: "), "{said}");
    wait("the log names it", || {
        let log = one.local.log(0);
        log.lines().any(|line| line.contains("not reloaded: ") && line.contains("job.lua:2: "))
    });
    // The same holds for a script without a function that the config needs, and for a plugin that
    // fails while it is loaded.
    one.write("job.lua", "return { alive = print }");
    one.flip("reload").exits(1).says("has no function `down`");
    assert_eq!(one.notes("plugin"), "start 1\nstop 1\nstart 2\n");
    one.job("3");
    one.write("watch.lua", "local a = 1\nerror('it is broken')");
    one.flip("reload").exits(1).says("watch.lua:2: it is broken");
    wait("the plugin runs again", || one.notes("plugin") == "start 1\nstop 1\nstart 2\nstop 2\nstart 2\n");
    std::fs::remove_file(one.dir.path().join("well")).unwrap();
    wait("the version that was read last", || one.notes("notes") == "alive 1\ndown 2\n");
    wait("and hears what happens", || one.notes("plugin").ends_with("start 2\ndown 2\n"));

    // SIGHUP does the same, and its outcome is in the log.
    one.plugin("4");
    one.local.signal(0, Signal::HUP).unwrap();
    let done = "reloaded: 2 of 2 scripts changed: job, watch; plugins restarted: watch";
    // The first reload has logged the same line.
    wait("the log says so", || one.local.log(0).matches(done).count() == 2);
    one.write("well", "");
    wait("the new hook runs", || one.notes("notes") == "alive 1\ndown 2\nalive 3\n");

    // Changes of the config are applied. An error in it changes nothing.
    let mut config: Value =
        serde_json::from_str(&std::fs::read_to_string(one.local.config()).unwrap()).unwrap();
    config["cluster"]["system"]["items"]["data"] = json!(["x", "y"]);
    std::fs::write(one.local.config(), config.to_string()).unwrap();
    let said = "no script changed; config file applied to all servers: add item items/y";
    one.flip("reload").ok().says(said);
    wait("the log says that too", || one.local.log(0).contains(said));
    let has = |items: usize| move |status: &Status| status.items.len() == items && status.healthy();
    one.local.watch(0).unwrap().until(TIMEOUT, has(2)).unwrap();
    config["cluster"]["system"]["items"]["data"] = json!(["x", "y", 5]);
    std::fs::write(one.local.config(), config.to_string()).unwrap();
    one.flip("reload").exits(1).says("found the number 5");
    one.local.watch(0).unwrap().until(TIMEOUT, has(2)).unwrap();
    config["cluster"]["system"]["items"]["data"] = json!(["x"]);
    std::fs::write(one.local.config(), config.to_string()).unwrap();
    one.flip("reload").ok();
    one.local.watch(0).unwrap().until(TIMEOUT, has(1)).unwrap();

    one.local.signal(0, Signal::TERM).unwrap();
    assert!(one.local.wait(0).unwrap().success());
    assert!(one.notes("plugin").ends_with("down 4\nstop 4\n"), "{}", one.notes("plugin"));
    assert_eq!(one.flip("reload").code, Some(2), "there is no daemon");
}

/// Fault 41 of the matrix: each signal has the result of its own reload or of a later one, and the
/// daemon ends up with the files that were written last.
#[test]
#[ignore = "system"]
fn a_storm_of_signals_ends_with_what_was_written_last() {
    let mut one = One::start();
    one.write("go", "");
    one.local.start(0).unwrap();
    let watch = one.local.watch(0).unwrap();
    watch.until(TIMEOUT, state(ItemState::Active)).unwrap();
    for version in 2..=60 {
        one.job(&version.to_string());
        for _ in 0..5 {
            one.local.signal(0, Signal::HUP).unwrap();
        }
    }
    wait("all is read", || one.flip("reload").stdout.starts_with("no script changed"));
    std::fs::remove_file(one.dir.path().join("well")).unwrap();
    wait("the last one runs", || one.notes("notes").ends_with("down 60\n"));
    one.write("well", "");
    watch.until(TIMEOUT, state(ItemState::Active)).unwrap();
}

/// The config file never names a script. The cluster does.
#[test]
#[ignore = "system"]
fn the_first_scripts_come_while_the_daemon_runs() {
    let mut local = Local::prepare(support::flip(), 1, 0, &["x"], Map::new()).unwrap();
    let flip = |local: &Local, args: &[&str]| local.flip(0, args);
    local.start(0).unwrap();
    local.watch(0).unwrap().until(TIMEOUT, Status::healthy).unwrap();
    local.signal(0, Signal::HUP).unwrap();
    wait("the log says so", || local.log(0).contains("the config did not change"));
    let add = ["system", "add", "jobs", "--handler", "job"];
    flip(&local, &add).exits(1).says("\"job\"");

    let scripts = local.config().parent().unwrap().join("scripts");
    std::fs::create_dir_all(&scripts).unwrap();
    std::fs::write(scripts.join("job.lua"), "return { alive = print, down = print }").unwrap();
    let said = flip(&local, &["reload"]).ok().text();
    assert!(said.starts_with("1 of 1 scripts changed: job; "), "{said}");
    let steps: [&[&str]; 3] =
        [&add, &["server", "set", "a", r#"systems=["items", "jobs"]"#], &["item", "add", "jobs", "y"]];
    for args in steps {
        flip(&local, args).ok();
    }
    let runs = |status: &Status| status.items.len() == 2 && status.healthy();
    local.watch(0).unwrap().until(TIMEOUT, runs).unwrap();
    // A daemon that was started as root has given up privileges that the hooks may need.
    let status = local.watch(0).unwrap().until(TIMEOUT, runs).unwrap();
    let root = rustix::process::geteuid().is_root();
    let hint =
        status.hints.iter().any(|hint| hint.starts_with("system jobs runs the script job, but the daemon"));
    assert_eq!(hint, root, "{:?}", status.hints);

    // A script that the cluster needs cannot be removed.
    std::fs::rename(scripts.join("job.lua"), scripts.join("other.lua")).unwrap();
    flip(&local, &["reload"]).exits(1).says("nothing was changed").says("\"job\"");
    std::fs::rename(scripts.join("other.lua"), scripts.join("job.lua")).unwrap();

    // The next start reads the script, although the config file does not name it.
    local.signal(0, Signal::TERM).unwrap();
    assert!(local.wait(0).unwrap().success());
    local.start(0).unwrap();
    let status = local.watch(0).unwrap().until(TIMEOUT, runs).unwrap();
    assert!(status.hints.is_empty(), "{:?}", status.hints);
    let kept = status.privileges.unwrap().kept_everything;
    assert_eq!(kept.is_some_and(|why| why.starts_with("system jobs runs the script job")), root);
}
