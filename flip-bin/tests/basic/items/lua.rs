//! Scripts in real daemons, and `flip hook run`.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flip_core::event::ItemState;
use flip_core::status::{MemberState, Status};
use flip_lab::local::Local;
use flip_lab::until::{until, until_ok};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};
use serde_json::{Map, Value, json};

use crate::support::run::{Daemons, run};
use crate::support::{TIMEOUT, flip, in_repository, started};

fn names(dir: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn wait(what: &str, wanted: impl Fn() -> bool) {
    until(what, TIMEOUT, String::new, wanted);
}

/// A copy of an example with ports and a directory of its own.
struct Example {
    dir: tempfile::TempDir,
    local: Local,
}

impl Example {
    fn new(name: &str, shared: &str, servers: usize) -> Self {
        let from: PathBuf = [env!("CARGO_MANIFEST_DIR"), "..", "examples", name].iter().collect();
        let dir = tempfile::tempdir().unwrap();
        for id in ["a", "b", "c"] {
            std::fs::create_dir(dir.path().join(id)).unwrap();
        }
        let config = std::fs::read_to_string(from.join("cluster.json")).unwrap();
        let config = config.replace(shared, dir.path().to_str().unwrap());
        let config = config.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<String>();
        let config: Value = serde_json::from_str(&config).unwrap();
        // The ports come from this config, everything else from the example.
        let local = Local::prepare(flip(), servers, 0, &[], Map::new()).unwrap();
        let made: Value = serde_json::from_str(&std::fs::read_to_string(local.config()).unwrap()).unwrap();
        let mut config = config;
        for (id, server) in config["servers"].as_object_mut().unwrap() {
            server["port"] = made["servers"][id]["port"].clone();
        }
        let scripts = from.join(config["scripts_dir"].as_str().unwrap_or("scripts"));
        config["scripts_dir"] = json!(scripts.to_str().unwrap());
        std::fs::write(local.config(), config.to_string()).unwrap();
        Self { dir, local }
    }

    fn files(&self, id: &str) -> BTreeSet<String> {
        names(&self.dir.path().join(id))
    }

    fn start(&mut self, servers: usize) {
        for n in 0..servers {
            self.local.start(n).unwrap();
        }
        for n in 0..servers {
            self.local.watch(n).unwrap().until(TIMEOUT, Status::healthy).unwrap();
        }
    }

    /// Runs hooks by hand and compares what they print with the example's page.
    fn by_hand(&self, example: &str, shared: &str, hooks: &[[&str; 3]]) {
        let mut printed = String::new();
        for [system, hook, item] in hooks {
            let config = self.local.config();
            let out =
                run(&["hook", "run", "--config", config.to_str().unwrap(), "--id", "a", system, hook, item])
                    .ok();
            for line in out.stdout.lines() {
                let line =
                    line.split_once(" ok in ").map_or(line.to_owned(), |(what, _)| format!("{what} ok in *"));
                printed += &format!("{}\n", line.replace(self.dir.path().to_str().unwrap(), shared));
            }
        }
        let page = in_repository("examples").join(example).join("expected.txt");
        assert_eq!(printed, std::fs::read_to_string(page).unwrap());
    }
}

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|&name| name.to_owned()).collect()
}

#[test]
#[ignore = "system"]
fn the_lua_example_shards_and_replicates() {
    let mut example = Example::new("lua", "/tmp/flip-lua", 3);
    example.by_hand("lua", "/tmp/flip-lua", &[["jobs", "alive", "mails"], ["jobs", "down", "mails"]]);
    example.start(3);
    assert_eq!(example.files("a"), set(&["heartbeat", "mails", "reports"]));
    assert_eq!(example.files("b"), set(&["backups", "heartbeat", "thumbnails"]));
    let mails = std::fs::read_to_string(example.dir.path().join("a/mails")).unwrap();
    assert_eq!(mails, "a has it, on port 25\n");

    example.local.kill(0).unwrap();
    wait("b has all", || {
        example.files("b") == set(&["backups", "heartbeat", "mails", "reports", "thumbnails"])
    });
    example.local.start(0).unwrap();
    wait("b gives back", || example.files("b") == set(&["backups", "heartbeat", "thumbnails"]));
    wait("a has its own", || example.files("a") == set(&["heartbeat", "mails", "reports"]));
    // A planned end takes everything down.
    for n in 0..3 {
        example.local.signal(n, Signal::TERM).unwrap();
    }
    for n in 0..3 {
        assert!(example.local.wait(n).unwrap().success());
    }
    assert!(example.files("a").is_empty() && example.files("b").is_empty());
}

/// Starts `a`, `b` and the arbiter `c`, whose hooks and plugins are these scripts.
fn cluster(scripts: &[(&str, &str)], extra: Value) -> (tempfile::TempDir, Local) {
    let dir = tempfile::tempdir().unwrap();
    for (name, script) in scripts {
        let script = script.replace("@", dir.path().to_str().unwrap());
        std::fs::write(dir.path().join(format!("{name}.lua")), script).unwrap();
    }
    let mut all = extra.as_object().unwrap().clone();
    all.insert("scripts_dir".into(), json!(dir.path().to_str().unwrap()));
    let local = started(3, 1, &[], all);
    (dir, local)
}

#[test]
#[ignore = "system"]
fn a_failing_script_is_told_of_with_file_and_line() {
    let (_dir, local) = cluster(
        &[("bad", "return {\n alive = function() error('no such thing') end,\n down = function() end }")],
        json!({"cluster": {"system": {"items": {"alive": "bad", "down": "bad", "data": ["x"]}}}}),
    );
    let told = |status: &Status| {
        status.items[0].failure.as_ref().is_some_and(|it| it.error.ends_with("bad.lua:2: no such thing"))
    };
    local.watch(0).unwrap().until(TIMEOUT, told).unwrap();
    wait("the log says so", || local.log(0).contains("bad.lua:2: no such thing"));
}

/// Rule R10 on real processes: a down hook that hangs is killed with all that it started, and no
/// other server takes the item before an operator has looked and confirms that it is released.
#[test]
#[ignore = "system"]
fn what_a_hanging_down_hook_leaves_is_nobodys_before_it_is_confirmed() {
    let hook = "return {
        alive = function(item) flip.exec('tee', {'@/' .. flip.node}, {stdin = item}) end,
        down = function() flip.exec('sh', {'-c', 'sleep 600 & echo $! > @/sleeper; wait'}) end }";
    let (dir, local) = cluster(
        &[("job", hook)],
        json!({"lease": 3000, "hook_timeout": 1000, "cluster": {"system": {"items": {
            "alive": "job", "down": "job", "isolated": "drop", "data": ["x"],
        }}}}),
    );
    let at = |status: &Status, server: &str, state: ItemState| {
        status.items[0].holders.iter().any(|holder| holder.server == server && holder.state == state)
    };
    let watch = local.watch(1).unwrap();
    watch.until(TIMEOUT, |status| at(status, "a", ItemState::Active)).unwrap();
    local.flip(0, &["drain"]).exits(1).warns("a may still hold these items");
    watch.until(TIMEOUT, |status| at(status, "a", ItemState::Unclean)).unwrap();
    let sleeper = std::fs::read_to_string(dir.path().join("sleeper")).unwrap();
    wait("what the hook started is dead", || !Path::new("/proc").join(sleeper.trim()).exists());
    // By then all promises of the voters have ended.
    std::thread::sleep(Duration::from_secs(5));
    assert!(!dir.path().join("b").exists(), "{}", local.log(1));

    local.flip(1, &["confirm-released", "x"]).ok();
    watch.until(TIMEOUT, |status| at(status, "b", ItemState::Active)).unwrap();
    assert!(dir.path().join("b").exists());
}

/// Fault 31 of the matrix: a daemon that gets no more file descriptors stays a member, and does not
/// spin. Its hooks fail, so items that should come to it are failing, and they come once there are
/// descriptors again.
#[test]
#[ignore = "system"]
fn without_file_descriptors_hooks_fail_and_the_daemon_stays() {
    let hook = "return {
        alive = function(item) assert(flip.exec('tee', {'@/' .. flip.node}, {stdin = item}) == 0) end,
        down = function() end }";
    let (dir, mut local) = cluster(
        &[("job", hook)],
        json!({"cluster": {"system": {"items": {"alive": "job", "down": "job", "data": ["x"]}}}}),
    );
    let watch = local.watch(2).unwrap();
    watch
        .until(TIMEOUT, |status| {
            status.healthy() && status.members.iter().all(|member| member.state == MemberState::Up)
        })
        .unwrap();
    let b = local.pid(1).unwrap();
    let open = std::fs::read_dir(format!("/proc/{b}/fd")).unwrap().count() as u64;
    let limit = |current: Option<u64>| {
        let limit = Rlimit { current, ..getrlimit(Resource::Nofile) };
        prlimit(Pid::from_raw(i32::try_from(b).unwrap()), Resource::Nofile, limit).unwrap()
    };
    let before = limit(Some(open));
    local.kill(0).unwrap();
    let at_b = |status: &Status, state: ItemState| {
        status.items[0].holders.iter().any(|holder| holder.server == "b" && holder.state == state)
    };
    watch.until(TIMEOUT, |status| at_b(status, ItemState::Failing)).unwrap();

    let port = watch.until(TIMEOUT, |_| true).unwrap().members[1].address.parse::<SocketAddr>().unwrap();
    let connections: Vec<_> = (0..40).map(|_| TcpStream::connect(port)).collect();
    let used = || {
        let stat = std::fs::read_to_string(format!("/proc/{b}/stat")).unwrap();
        let fields: Vec<_> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
        fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
    };
    let (start, at) = (used(), Instant::now());
    std::thread::sleep(Duration::from_secs(2));
    // In hundredths of a second.
    let (used, wall) = (used() - start, at.elapsed().as_millis() / 10);
    assert!(u128::from(used) < wall / 2, "{used} of {wall} hundredths: it spins");
    drop(connections);
    let there = watch.until(TIMEOUT, |_| true).unwrap();
    assert_eq!(there.members[1].state, MemberState::Up);

    limit(before.current);
    // The server offers itself again half a minute after the failure.
    watch.until(TIMEOUT, |status| at_b(status, ItemState::Active)).unwrap();
    assert!(dir.path().join("b").exists());
}

#[test]
#[ignore = "system"]
fn plugins_hear_intentions_and_results_and_may_make_a_node_unfit() {
    let plugin = "
        local function note(text) flip.exec('tee', {'-a', '@/' .. flip.node .. '.events'}, {stdin = text .. '\\n'}) end
        for _, name in {'up', 'down'} do
          flip.on(name, function(e) note(name .. ' ' .. e.phase .. ' ' .. e.system .. ' ' .. e.item) end)
        end
        flip.on('stop', function() note('stop') end)
        flip.every(20, function()
          flip.active(not pcall(flip.read, '@/' .. flip.node .. '.unfit'), 'file')
          flip.set_fact('runs', {since = 1})
        end)";
    let hook = "return {
        alive = function() flip.sleep(1) assert(#flip.members() == 3) assert(flip.items()[1].item == 'x') end,
        down = function() end }";
    let (dir, local) = cluster(
        &[("watch", plugin), ("job", hook)],
        json!({"plugins": ["watch"], "cluster": {"system": {"items": {"alive": "job", "down": "job", "data": ["x"]}}}}),
    );
    let holder = |status: &Status| -> Option<String> {
        let active = status.items[0].holders.iter().find(|holder| holder.state == ItemState::Active)?;
        (status.items[0].holders.len() == 1).then(|| active.server.clone())
    };
    let watch = local.watch(1).unwrap();
    // Both are checked on one status: if both are true already, no later change would report them.
    let told = |status: &Status| status.members[0].facts.get("runs").is_some_and(|v| v == "{\"since\":1}");
    let settled = |status: &Status| status.healthy() && holder(status).as_deref() == Some("a");
    watch.until(TIMEOUT, |status| settled(status) && told(status)).unwrap();
    std::fs::write(dir.path().join("a.unfit"), "").unwrap();
    let moved = watch
        .until(TIMEOUT, |status| {
            status.members[0].inactive == ["file"] && holder(status).as_deref() == Some("b")
        })
        .unwrap();
    assert_eq!(moved.items[0].wanted, ["b"]);
    std::fs::remove_file(dir.path().join("a.unfit")).unwrap();
    watch.until(TIMEOUT, |status| holder(status).as_deref() == Some("a")).unwrap();
    let events = || std::fs::read_to_string(dir.path().join("a.events")).unwrap_or_default();
    let expected = "up will items x\nup did items x\ndown will items x\ndown did items x\nup will items x\nup did items x\n";
    wait("a's plugin heard all", || events() == expected);
    local.signal(0, Signal::TERM).unwrap();
    until_ok("a's plugin heard the end", TIMEOUT, || {
        let heard = events();
        if heard.ends_with("down did items x\nstop\n") { Ok(()) } else { Err(heard + &local.log(0)) }
    });
}

#[test]
fn a_plugin_may_use_the_cluster_in_its_first_line() {
    let plugin = "flip.set_fact('servers', #flip.members())";
    // The start waits for `observe`, so a plugin that is loaded at once finds no running node.
    let hook =
        "return { alive = print, down = print, observe = function() flip.sleep(500) return false end }";
    let (_dir, local) = cluster(
        &[("count", plugin), ("job", hook)],
        json!({"plugins": ["count"], "cluster": {"system": {"items": {"alive": "job", "down": "job", "data": ["x"]}}}}),
    );
    local.until_all(1, TIMEOUT, |status| {
        status.members.iter().all(|member| member.facts.get("servers").is_some_and(|count| count == "3"))
    });
}

#[test]
fn the_observe_of_a_start_may_list_the_members() {
    let hook = "return { alive = print, down = print, observe = function()
        print(flip.reason .. ' beside ' .. flip.members()[2].id)
        return false
    end }";
    let (_dir, local) = cluster(
        &[("job", hook)],
        json!({"cluster": {"system": {"items": {"alive": "job", "down": "job", "data": ["x"]}}}}),
    );
    wait("observe has the list", || local.log(0).contains("adopted beside b"));
}

/// Starts a cluster with the item `x` and this plugin.
fn cluster_with_plugin(plugin: &str) -> (tempfile::TempDir, Local) {
    cluster(
        &[("watch", plugin), ("job", "return { alive = print, down = print }")],
        json!({"plugins": ["watch"], "cluster": {"system": {"items": {"alive": "job", "down": "job", "data": ["x"]}}}}),
    )
}

#[test]
fn a_plugin_is_told_of_the_facts_and_moves_of_other_servers() {
    let (dir, local) = cluster_with_plugin(
        "flip.on('view', function(members, facts, items)
          print(`sees {#members} {facts.a.zone} {flip.json.encode(items.items[1].holders):gsub('%p', '')}.`)
        end)
        if flip.node == 'a' then
          flip.every(50, function()
            if pcall(flip.read, '@/zone') then flip.set_fact('zone', 'north') end
            if pcall(flip.read, '@/unfit') then flip.active(false, 'file') end
          end)
        end",
    );
    let arbiter_sees = |state: &str| {
        let last_view = || local.log(2).lines().rfind(|line| line.contains("sees 3")).map(str::to_owned);
        wait(state, || last_view().is_some_and(|line| line.contains(state)));
    };

    arbiter_sees("nil aactive.");
    std::fs::write(dir.path().join("zone"), "").unwrap();
    arbiter_sees("north aactive.");
    std::fs::write(dir.path().join("unfit"), "").unwrap();
    arbiter_sees("north bactive.");
}

#[test]
fn a_plugin_that_fails_shows_on_other_servers_until_it_works() {
    let (dir, local) = cluster_with_plugin(
        "if flip.node ~= 'a' then return end
        assert(pcall(flip.read, '@/start') == true, 'no start')
        flip.every(50, function() assert(pcall(flip.read, '@/timer') == true, 'no timer') end)
        flip.on('view', function() assert(pcall(flip.read, '@/view') == true, 'no view') end)",
    );
    let watch = local.watch(1).unwrap();
    let fails_with = |error: &str| {
        let is_reported =
            |status: &Status| status.members[0].troubles.values().any(|why| why.ends_with(error));
        let status = watch.until(TIMEOUT, is_reported).unwrap();
        assert!(status.problems().any(|problem| problem == "the plugin watch fails on a"));
    };
    let create = |name: &str| std::fs::write(dir.path().join(name), "").unwrap();

    fails_with("no start");
    create("timer");
    create("start");
    fails_with("no view");
    create("view");
    watch.until(TIMEOUT, Status::healthy).unwrap();

    std::fs::remove_file(dir.path().join("timer")).unwrap();
    fails_with("no timer");
}

#[test]
#[ignore = "system"]
fn hooks_by_hand_have_an_exit_code() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.json");
    let config = json!({
        "key": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
        "hook_timeout": 300,
        "servers": {"a": {"ip": "127.0.0.1", "systems": ["s", "native"]}},
        "cluster": {"system": {
            "s": {"alive": "s", "down": "s", "data": ["good", "bad", "slow", {"name": "table", "port": 7}]},
            "native": {"alive": "memory_up", "down": "memory_down", "data": ["m", {"name": "n", "checks": [
                {"type": "exec", "command": "/bin/true"}, {"type": "exec", "command": "/bin/false"}]}]}}},
    });
    std::fs::write(&file, config.to_string()).unwrap();
    std::fs::create_dir(dir.path().join("scripts")).unwrap();
    let script = "return { down = function() end, alive = function(item, config)
        flip.set_fact('port', config.port or 0)
        print(flip.get_facts('a').port, flip.members()[1].id)
        if item == 'slow' then while true do end end
        return item ~= 'bad', 'it is bad' end }";
    std::fs::write(dir.path().join("scripts/s.lua"), script).unwrap();
    let hook = |args: &[&str]| {
        run(&[&["hook", "run", "--id", "a", "--config", file.to_str().unwrap()], args].concat())
    };
    hook(&["s", "alive", "table"]).ok().says("fact  port = 7\ninfo  7 a\ns alive table: ok in ");
    hook(&["s", "alive", "bad"]).exits(1).says("s alive bad: failed in ").says("scripts/s.lua: it is bad\n");
    let said = hook(&["s", "alive", "slow"]).exits(1).text();
    // On a busy machine, the call may end before the script is asked for its line.
    let stopped =
        |place: &str| said.contains(&format!("scripts/s.lua{place}: took longer than 300ms and was stopped"));
    assert!(stopped(":4") || stopped(""), "{said}");
    for action in ["alive", "down"] {
        hook(&["native", action, "m"]).ok().says(&format!("native {action} m: ok in "));
    }
    hook(&["native", "check", "n"])
        .exits(1)
        .says("native check n: exec /bin/true: ok in ")
        .says("native check n: exec /bin/false: failed in ")
        .says("\n  /bin/false failed with exit code 1\n");
    for (args, expected) in [
        (["s", "check", "good"], "has no function `check`"),
        (["s", "alive", "none"], "has no item none"),
        (["t", "alive", "good"], "unknown system t; available: s, native"),
        (["native", "check", "m"], "m of system native has no `checks` in the config"),
    ] {
        hook(&args).exits(2).says(expected);
    }
}

#[test]
fn check_names_what_is_wrong_with_a_script() {
    let dir = tempfile::tempdir().unwrap();
    let scripts = dir.path().join("scripts");
    std::fs::create_dir(&scripts).unwrap();
    for (name, script) in [
        ("good", "return { alive = print, down = print }"),
        ("half", "return { alive = print }"),
        ("body", "return true"),
        ("syntax", "local a = 1\nlocal = 2"),
    ] {
        std::fs::write(scripts.join(format!("{name}.lua")), script).unwrap();
    }
    std::fs::write(dir.path().join("outside.lua"), "return true").unwrap();
    std::os::unix::fs::symlink("../outside.lua", scripts.join("link.lua")).unwrap();
    let file = dir.path().join("cluster.json");
    let check = |system: Value, extra: Value| {
        let mut config = json!({
            "key": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
            "servers": {"a": {"ip": "127.0.0.1", "systems": ["s"]}},
            "cluster": {"system": {"s": system}},
        });
        for (key, value) in extra.as_object().unwrap() {
            config[key] = value.clone();
        }
        std::fs::write(&file, serde_json::to_string_pretty(&config).unwrap()).unwrap();
        run(&["check", "--id", "a", "--config", file.to_str().unwrap()])
    };
    let pair = |alive: &str, down: &str| json!({"alive": alive, "down": down, "data": ["x"]});
    for (system, expected) in [(pair("good", "good"), "1 script"), (pair("half", "body"), "2 scripts")] {
        check(system, json!({})).ok().says(expected);
    }
    for (system, expected) in [
        (pair("syntax", "good"), "scripts/syntax.lua:2: Expected identifier"),
        (pair("../outside", "good"), "is not a valid script name"),
        (pair("/etc/passwd", "good"), "expected the path of a program, because `alive`"),
        (pair("link", "good"), "is a symlink that points outside"),
        (pair("half", "half"), "has no function `down`"),
        (pair("good", "ip_down"), "expected a script, because `alive`"),
        (pair("ip_up", "good"), "expected \"ip_down\""),
        (json!({"alive": "good", "data": ["x"]}), "add \"down\": \"good\""),
    ] {
        check(system.clone(), json!({})).exits(2).says(expected).says("cluster.json:");
    }
    // The daemon runs without them, and takes no item that needs them.
    for (system, expected) in [
        (pair("none", "good"), "create the script"),
        (pair("good", "none"), "expected a script, because `alive`"),
    ] {
        check(system.clone(), json!({})).ok().says("warning: ").says(expected);
    }
    for (extra, code, expected) in [
        (json!({"plugins": ["body"]}), 0, "2 scripts"),
        (json!({"plugins": ["nothing"]}), 2, "does not exist"),
        (json!({"plugins": ["body", "body"]}), 2, "listed twice"),
        (json!({"unsafe_lua": true}), 0, "the Lua sandbox is disabled"),
        (json!({"lua_memory": 1}), 2, "expected a number of MiB from 2 to 4096"),
        (json!({"scripts_dir": 5}), 2, "expected the path of a directory"),
    ] {
        check(pair("good", "good"), extra.clone()).exits(code).says(expected);
    }
}

/// A `post` script gets whole plans, and a `check` script decides whether a server is fit for an
/// item.
#[test]
#[ignore = "system"]
fn scripts_after_a_plan_and_for_health_checks() {
    let post = "return { post = function(told)
        local line = told.system
        for _, change in ipairs(told.changes) do
          line ..= ' ' .. change.item .. ' ' .. tostring(change.here) .. ' ' .. change.reason
        end
        flip.exec('tee', {'-a', '@/' .. flip.node .. '.posts'}, {stdin = line .. '\\n'})
      end }";
    let check = "return { check = function(item)
        if pcall(flip.read, '@/' .. flip.node .. '.sick') then return false, item .. ' is sick' end
        return true
      end }";
    let (dir, local) = cluster(
        &[
            ("job", "return { alive = function() end, down = function() end }"),
            ("tell", post),
            ("well", check),
        ],
        json!({"cluster": {"system": {"items": {
            "alive": "job", "down": "job", "post": "tell", "data": ["x"],
            "checks": [{"type": "lua", "script": "well", "interval": 100, "timeout": 5000, "fall": 1}]
        }}}}),
    );
    let on = |id: &'static str| move |status: &Status| matches!(status.items[0].holders.as_slice(), [one] if one.server == id && one.state == ItemState::Active);
    let watch = local.watch(1).unwrap();
    watch.until(TIMEOUT, on("a")).unwrap();
    std::fs::write(dir.path().join("a.sick"), "").unwrap();
    watch
        .until(TIMEOUT, |status| {
            let holders = &status.items[0].holders;
            holders.iter().any(|holder| holder.server == "b" && holder.state == ItemState::Active)
        })
        .unwrap();
    wait("a's log says why", || local.log(0).contains("items is sick"));
    std::fs::remove_file(dir.path().join("a.sick")).unwrap();
    watch.until(TIMEOUT, on("a")).unwrap();
    let posts =
        |id: &str| std::fs::read_to_string(dir.path().join(format!("{id}.posts"))).unwrap_or_default();
    wait("a is told of all three plans", || posts("a").lines().count() == 3);
    let told = posts("a");
    let told: Vec<_> = told.lines().collect();
    assert!(told[0].starts_with("items x true "), "{told:?}");
    assert_eq!(told[1..], ["items x false health_check", "items x true failback"]);
    wait("b of both of its own", || posts("b").lines().count() == 2);
}
