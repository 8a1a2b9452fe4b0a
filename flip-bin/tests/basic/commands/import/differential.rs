//! keepalived judges `flip import`. A seed gives a config for two hosts. keepalived's dump and the
//! imported config are each reduced to a set of facts for each host. The sets must be equal, apart
//! from facts that a remark names. `FLIP_SEEDS` is the number of configs.
//!
//! Checks and notify scripts are compared by running them: each prints its arguments.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::run::{Outcome, Run};

const HOSTS: [&str; 2] = ["s1", "s2"];

/// Arguments of a command, as they stand between its double quotes.
const ARGUMENTS: [&str; 16] = [
    "",
    "plain two",
    "http://h/?a=1&b=2",
    "-pab$cd",
    "'a b'  c",
    r#"\"a b\" c"#,
    r#"\\\"a"#,
    r"a\\ b a\.b \x41\102",
    "a | grep b",
    "a; b && c &",
    ">/dev/null 2>&1",
    "* ~ `id` $(id)",
    "a#b !c",
    "'' {x}",
    "it's",
    "--opt='x y'z",
];

/// Writes configs from keepalived's grammar.
struct Grammar {
    state: u64,
    folder: String,
    /// Makes names and arguments distinct.
    counter: usize,
}

impl Grammar {
    fn below(&mut self, end: usize) -> usize {
        self.state =
            self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) as usize % end
    }

    fn pick(&mut self, choices: &[&str]) -> String {
        choices[self.below(choices.len())].to_owned()
    }

    /// Returns up to `max` lines, some of them for one host only.
    fn some(&mut self, max: usize, mut line: impl FnMut(&mut Self) -> String) -> Vec<String> {
        let count = self.below(max + 1);
        (0..count).map(|_| self.pick(&["", "", "", "", "@s1 ", "@s2 ", "@^s1 "]) + &line(self)).collect()
    }

    fn some_of(&mut self, max: usize, choices: &[&str]) -> Vec<String> {
        self.some(max, |grammar| grammar.pick(choices))
    }

    fn shuffled(&mut self, mut lines: Vec<String>) -> Vec<String> {
        for at in 1..lines.len() {
            lines.swap(at, self.below(at + 1));
        }
        lines
    }

    fn block(&mut self, head: &str, lines: &[String]) -> String {
        let open = self.pick(&[" {", " { # comment", "\n{", "{"]);
        format!("{head}{open}\n{}\n}}", lines.join("\n"))
    }

    /// Returns the text itself, or the lines that include it.
    fn maybe_included(&mut self, text: String) -> String {
        if self.below(4) > 0 {
            return text;
        }
        self.counter += 1;
        let name = format!("part{}.inc", self.counter);
        fs::write(format!("{}/{name}", self.folder), text + "\n").unwrap();
        let forms = ["include F", "include F*", "@s1 include F\n@^s1 include F", "$PART=F\ninclude ${PART}"];
        self.pick(&forms).replace('F', &name)
    }

    fn command(&mut self) -> String {
        self.counter += 1;
        let n = self.counter;
        let program = self.pick(&["${BIN}/say", "say"]);
        match self.below(8) {
            0 => format!("'{program} n{n} \"a b\"'"),
            _ => format!("\"{program} n{n} {}\"", self.pick(&ARGUMENTS)),
        }
    }

    fn script(&mut self, name: &str) -> String {
        let unquoted = self.pick(&["", "unquoted"]);
        let mut lines = vec![format!("script ${{BIN}}/say-{name} {unquoted}")];
        lines.extend(self.some(2, |grammar| format!("script {}", grammar.command())));
        lines.extend(self.some_of(2, &["weight 5", "weight -20", "weight 0", "weight 7 reverse"]));
        let timing = ["interval 2", "interval 3s", "interval 0", "timeout 4", "rise 2", "fall 3", "fall 0"];
        lines.extend((0..self.below(4)).map(|_| self.pick(&timing)).collect::<Vec<_>>());
        self.block(&format!("vrrp_script {name}"), &lines)
    }

    fn tracks_and_notifies(&mut self) -> Vec<String> {
        let kinds =
            ["notify", "notify_master", "notify_master", "notify_backup", "notify_fault", "notify_stop"];
        let mut lines = self.some(4, |grammar| format!("{} {}", grammar.pick(&kinds), grammar.command()));
        let scripts =
            ["a", "b", "a weight 0", "b weight 3", "a weight 2 reverse", "b weight 2 noreverse", "a b"];
        for (head, choices) in [
            ("track_script", &scripts[..]),
            ("track_process", &["a", "a weight 4", "b"]),
            ("track_interface", &["watched0", "watched1 weight -5", "watched0 watched1"]),
        ] {
            let tracked = self.some_of(2, choices);
            lines.push(self.block(head, &tracked));
        }
        lines
    }

    /// The first address of the instance `n` is 10.9.n.100.
    fn instance(&mut self, n: usize) -> String {
        let mut lines = vec!["interface eth0".to_owned(), format!("virtual_router_id {n}")];
        lines.extend(self.some_of(1, &["interface eth1", "strict_mode", "strict_mode off"]));
        lines.extend(self.some_of(3, &["priority 90", "priority 150", "priority 255", "priority 300"]));
        lines.extend(self.some_of(2, &["state MASTER", "state BACKUP", "state master"]));
        lines.extend(self.some_of(3, &["nopreempt", "preempt", "preempt_delay 300", "preempt_delay 0"]));
        lines.extend(self.tracks_and_notifies());
        let mut addresses = vec![format!("10.9.{n}.100/24")];
        let more =
            ["10.8.N.1", "10.8.N.2/24 dev eth1", "10.8.N.3 10.8.N.4", "10.8.N.5/255.255.0.0", "fd00:N::6"];
        addresses.extend(self.some_of(2, &more));
        lines.push(self.block("virtual_ipaddress", &addresses));
        let excluded = self.some_of(1, &["fd00:N::9/64", "~SEQ(I, 2) 10.7.N.${I}"]);
        let routes = [
            "default via 10.9.N.253 table 7",
            "10.50.N.0/24 via 10.9.N.254 dev eth0 metric 5",
            "src 10.9.N.100 to 10.51.N.0/24 gw 10.9.N.254",
            "10.52.N.0/24 dev eth1",
            "blackhole 10.53.N.0/24",
            "::/0 dev eth0 table 8",
            "0.0.0.0 via 10.9.N.252",
        ];
        let routes = self.some_of(2, &routes);
        let rules = self.some_of(1, &["from 10.9.N.0/24 table 7", "to 10.50.N.0/24 lookup 8", "table 9"]);
        let peers = vec![self.pick(&["10.0.0.3", "10.0.0.3/24", "10.0.0.3 min_ttl 2"])];
        lines.push(self.block("virtual_ipaddress_excluded", &excluded));
        lines.push(self.block("virtual_routes", &routes));
        lines.push(self.block("virtual_rules", &rules));
        let mut lines: Vec<_> =
            lines.into_iter().map(|line| line.replace(".N.", &format!(".{n}."))).collect();
        lines = lines.into_iter().map(|line| line.replace(":N:", &format!(":{n}:"))).collect();
        lines = self.shuffled(lines);
        // The source address comes first, and so makes this an instance of IPv4.
        lines.insert(
            0,
            "@s1 unicast_src_ip 10.0.0.9\n@s1 unicast_src_ip 10.0.0.1/24\n@s2 unicast_src_ip 10.0.0.2".into(),
        );
        lines.push(self.block("unicast_peer", &peers));
        self.block(&format!("vrrp_instance i{n}"), &lines)
    }

    fn group(&mut self) -> String {
        let mut lines = self.tracks_and_notifies();
        lines.extend(self.some_of(1, &["sync_group_tracking_weight"]));
        lines.push(self.pick(&[
            "group {\ni1\ni2\n}",
            "group { i2 i1 }",
            "group { i1 }\ngroup { i2 }",
            "i1\ni2",
        ]));
        self.block("vrrp_sync_group g", &lines)
    }

    fn config(&mut self) -> String {
        let process = self.pick(&["process java", "process java -jar shop.jar", "process a b\nprocess c"]);
        let mut scripts =
            vec![self.script("a"), self.script("b"), self.block("vrrp_track_process a", &[process])];
        let mut blocks = vec![self.instance(1), self.instance(2)];
        match self.below(6) {
            0 | 1 => blocks.push(self.group()),
            2 => blocks.extend(scripts.drain(1..)),
            _ => {}
        }
        let mut global = self.some_of(1, &["vrrp_strict", "router_id x"]);
        global.push("script_user root".into());
        blocks.push(self.block("global_defs", &global));
        scripts.extend(self.shuffled(blocks));
        let blocks: Vec<_> = scripts.into_iter().map(|block| self.maybe_included(block)).collect();
        let repeated = "vrrp_instance i1 {\ninterface eth1\nvirtual_ipaddress {\n10.6.0.1\n}\n}\n";
        let end = self.pick(&["", "", "", repeated]);
        format!("$BIN={}\n{}\n{end}", self.folder, blocks.join("\n"))
    }
}

/// A line of keepalived's dump, with the lines that are indented below it.
#[derive(Default)]
struct DumpNode {
    line: String,
    children: Vec<DumpNode>,
}

impl DumpNode {
    fn parse(lines: &[String]) -> Vec<Self> {
        let indent = |line: &String| line.len() - line.trim_start().len();
        let mut nodes = Vec::new();
        let mut rest = lines;
        while let [first, after @ ..] = rest {
            let below = after.iter().take_while(|line| indent(line) > indent(first)).count();
            nodes.push(Self { line: first.trim().to_owned(), children: Self::parse(&after[..below]) });
            rest = &after[below..];
        }
        nodes
    }

    fn all(&self, start: &str) -> Vec<&Self> {
        self.children.iter().filter(|node| node.line.starts_with(start)).collect()
    }

    fn own_value(&self) -> &str {
        self.line.split_once(" = ").map_or("", |(_, value)| value)
    }

    fn value(&self, key: &str) -> Option<&str> {
        self.all(&format!("{key} = ")).first().map(|node| node.own_value())
    }

    fn list(&self, start: &str) -> Vec<&str> {
        self.all(start).into_iter().flat_map(|node| &node.children).map(|node| node.line.as_str()).collect()
    }

    fn named(&self, key: &str, name: &str) -> &Self {
        self.all(key).into_iter().find(|node| node.own_value().split(',').next() == Some(name)).unwrap()
    }
}

fn search_path(folder: &Path) -> String {
    format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", folder.display())
}

/// Returns keepalived's reading of the config. Its links are down, so it sends nothing.
fn dump(folder: &Path, host: &str) -> DumpNode {
    let script = "printf 'link add %s0 type veth peer name %s1\\n' eth eth watched watched | ip -batch - && \
        exec keepalived -nlGPd -i $0 -f $PWD/k.conf -p $PWD/$0.pid -r $PWD/$0-vrrp.pid";
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--kill-child", "sh", "-c", script, host]).current_dir(folder);
    command
        .env("PATH", search_path(folder))
        .env("TMPDIR", folder)
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    // Each line begins with the time.
    let lines = lines.filter_map(|line| Some(line.split_once(": ")?.1.to_owned()));
    let mut lines: Vec<_> =
        lines.take_while(|line| !line.contains("< Interfaces >") && !line.contains("Stopp")).collect();
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(lines.iter().any(|line| line.contains("VRRP Topology")), "{lines:#?}");
    // The parent process logs while its child writes the dump.
    lines.retain(|line| line.starts_with([' ', '-']));
    let sections = DumpNode::parse(&lines).into_iter();
    DumpNode { children: sections.flat_map(|section| section.children).collect(), ..DumpNode::default() }
}

/// Returns the word after `key`.
fn after<'a>(line: &'a str, key: &str) -> &'a str {
    line.split(' ').skip_while(|word| *word != key).nth(1).unwrap_or_default()
}

/// Returns a command of the dump as `say` prints it.
fn said(command: &str) -> &str {
    let command = command.split(", uid:gid").next().unwrap();
    &command[command.find("/say").unwrap() + 1..]
}

/// The instances that move together, and their sync group if they have one.
fn unit(dump: &DumpNode, n: usize) -> (Vec<&DumpNode>, Option<&DumpNode>) {
    let instance = dump.named("VRRP Instance", &format!("i{n}"));
    let Some(group) = instance.value("Sync group") else { return (vec![instance], None) };
    let group = dump.named("VRRP Sync Group", group);
    let members = group.list("VRRP member instances").into_iter();
    (members.map(|name| dump.named("VRRP Instance", name)).collect(), Some(group))
}

/// Returns the facts about the item of the instance `n`, as keepalived sees them.
fn expected_facts(dump: &DumpNode, n: usize) -> BTreeSet<String> {
    let (instances, group) = unit(dump, n);
    let mut facts = BTreeSet::new();
    for node in instances.into_iter().chain(group) {
        for line in node.list("Virtual IP") {
            facts.insert(format!("address {} {}", line.split(' ').next().unwrap(), after(line, "dev")));
        }
        for line in node.list("Virtual Routes") {
            let to = line.split(' ').find(|word| word.contains(['.', ':'])).unwrap();
            let [via, src, table, metric] = ["inet", "src", "table", "metric"].map(|key| after(line, key));
            facts
                .insert(format!("route {} {via},{src},{table},{metric}", to.replace("0.0.0.0/0", "default")));
        }
        for line in node.list("Virtual Rules") {
            let from = after(line, "from").replace("all", "");
            facts.insert(format!("rule {} {from},{}", after(line, "lookup"), after(line, "to")));
        }
        facts.extend(
            node.list("Unicast Peer").iter().map(|line| format!("peer {}", line.split(' ').next().unwrap())),
        );
        facts.extend(node.value("Using src_ip").map(|ip| format!("own {}", ip.split(' ').next().unwrap())));
        for line in node.list("Tracked scripts") {
            let script = dump.named("VRRP Script", line.split(' ').next().unwrap());
            let number = |key| script.value(key).unwrap().trim_end_matches(" sec");
            let timeout = if number("Timeout") == "0" { number("Interval") } else { number("Timeout") };
            let timing =
                format!("{}000 {timeout}000 {} {}", number("Interval"), number("Rise"), number("Fall"));
            let passes = !line.ends_with("reverse");
            facts.insert(format!("check {} {passes} {timing}", said(script.value("Command").unwrap())));
        }
        // The dump of a sync group does not list its processes.
        let tracker = format!("{},", node.own_value());
        let is_tracked = |process: &&DumpNode| {
            process.list("Tracking instances").iter().any(|line| line.starts_with(&tracker))
        };
        for process in dump.all("VRRP Track process").into_iter().filter(is_tracked) {
            let name = process.value("Process").unwrap();
            facts.insert(match process.value("Parameters") {
                Some(parameters) => format!("process -f ^{name} {parameters}$"),
                None => format!("process -x {name}"),
            });
        }
        facts.extend(node.list("Tracked interfaces").iter().map(|line| format!("link {}", &line[..8])));
        let kind = if node.line.contains("Group") { "GROUP" } else { "INSTANCE" };
        let name = node.own_value().split(',').next().unwrap();
        let priority = node.value("Priority").unwrap_or("0");
        for state in ["Master", "Backup", "Fault", "Stop"] {
            let script = |state| node.value(&format!("{state} state transition script")).map(said);
            facts.extend(script(state).map(|script| format!("{state} {script}")));
            let word = state.to_uppercase();
            facts.extend(
                script("Generic")
                    .map(|script| format!("{state} {script} '{kind}' '{name}' '{word}' '{priority}'")),
            );
        }
    }
    facts
}

/// The config that `flip import` wrote, and all that it remarked.
struct Import {
    config: Value,
    remarks: String,
    code: Option<i32>,
}

impl Import {
    fn new(folder: &Path) -> Self {
        let Outcome { code, stdout: text, stderr: notes, .. } = super::import(folder, &["k.conf"]);
        let (comments, lines): (Vec<_>, Vec<_>) =
            text.lines().map(str::trim).partition(|line| line.starts_with("//"));
        let json = lines.join("\n").replace(",\n}", "}").replace(",\n]", "]");
        let config = serde_json::from_str(&json).unwrap_or_else(|error| panic!("{error}: {text}{notes}"));
        Self { config, remarks: notes + &comments.concat().replace("//", ""), code }
    }

    fn system(&self) -> &Value {
        &self.config["cluster"]["system"]["ip"]
    }

    fn item(&self, n: usize) -> &Value {
        let address = format!("\"10.9.{n}.100/24\"");
        list(&self.system()["data"]).iter().find(|item| item.to_string().contains(&address)).unwrap()
    }

    fn setting(&self, n: usize, key: &str) -> &Value {
        self.item(n).get(key).unwrap_or(&self.system()[key])
    }

    fn facts(&self, folder: &Path, host: &str, n: usize) -> BTreeSet<String> {
        let mut facts = BTreeSet::new();
        let (item, server) = (self.item(n), &self.config["servers"][host]);
        for address in item["ip"].as_array().map_or(std::slice::from_ref(item), Vec::as_slice) {
            let places = [address, &server["config"], &self.system()["config"]];
            let interface = places.into_iter().find_map(|keys| keys["interface"].as_str()).unwrap();
            facts.insert(format!("address {} {interface}", word(address.get("ip").unwrap_or(address))));
            for route in list(&address["routes"]) {
                let [to, via, src, table, metric] =
                    ["to", "via", "src", "table", "metric"].map(|key| word(&route[key]));
                facts.insert(format!("route {to} {via},{src},{table},{metric}"));
            }
            for rule in list(&address["rules"]) {
                let [table, from, to] = ["table", "from", "to"].map(|key| word(&rule[key]));
                let from = if from.is_empty() && to.is_empty() { "its address" } else { &from };
                facts.insert(format!("rule {table} {},{to}", from.replace("default", "")));
            }
        }
        facts.insert(format!("own {}", word(&server["ip"])));
        let others = self.config["servers"]
            .as_object()
            .unwrap()
            .iter()
            .filter(|(id, _)| !HOSTS.contains(&id.as_str()));
        facts.extend(others.map(|(_, server)| format!("peer {}", word(&server["ip"]))));
        let run = |program: &Value, args: &[Value], event: &str, reason: &str| {
            let mut command = Command::new(word(program));
            command.args(args.iter().map(word)).current_dir(folder).env("PATH", search_path(folder));
            command.envs([("FLIP_NODE", host), ("FLIP_EVENT", event), ("FLIP_REASON", reason)]).run()
        };
        for check in list(self.setting(n, "checks")) {
            let output = run(&check["command"], list(&check["args"]), "", "");
            let (printed, errors) = (&output.stdout, &output.stderr);
            if let Some(at) = errors.find("watched") {
                facts.insert(format!("link {}", &errors[at..at + 8]));
            } else if printed.starts_with("process") {
                facts.insert(printed.trim().to_owned());
            } else if !printed.is_empty() {
                let number = |key| check[key].as_u64().unwrap_or(1).to_string();
                let timing = ["interval", "timeout", "rise", "fall"].map(number).join(" ");
                facts.insert(format!("check {} {} {timing}", printed.trim(), output.is_ok()));
            }
        }
        let [program, args @ ..] = list(self.setting(n, "notify")) else { return facts };
        assert!(self.system()["timeout"].as_u64() > Some(60_000) && self.remarks.contains("timeout"));
        let mut last = String::new();
        for (state, event, reason) in [
            ("Master", "acquired", "start"),
            ("Fault", "failing", "health_check"),
            ("Backup", "standby", "start"),
            ("Stop", "released", "shutdown"),
        ] {
            let printed = run(program, args, event, reason).stdout;
            // Without a script for the stop, that for the backup state runs, and a comment says so.
            if std::mem::replace(&mut last, printed.clone()) != printed {
                facts.extend(printed.lines().map(|line| format!("{state} {line}")));
            }
        }
        facts
    }

    /// Returns whether a remark names a fact that only one side has.
    fn names(&self, fact: &str, is_lost: bool) -> bool {
        let mut words = fact.split(' ');
        let (kind, subject) = (words.next().unwrap(), words.next().unwrap());
        let has = |words: &str| self.remarks.contains(words);
        let is_inherited = !is_lost && has("now gets those of the others");
        let hosts_differ = is_inherited || has("has other routes or options") || has("is defined in");
        match kind {
            "address" => {
                let ip = subject.split('/').next().unwrap();
                let is_imported = self.config.to_string().contains(&format!("\"{ip}"));
                let is_named = has(ip) || ip.contains(':') && has("mixes IPv4 and IPv6");
                is_named && (is_imported || self.code == Some(1))
            }
            "route" => {
                hosts_differ
                    || is_lost
                        && (has(&format!("{subject} ")) || has(&format!("{subject}`")) || has("`default via"))
            }
            "rule" => hosts_differ,
            // With priority 255, keepalived ignores an interface that has a weight.
            "link" => !is_lost && has(&format!("{subject} (-5)")),
            _ => false,
        }
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn word(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Returns the differences that no remark names.
fn silent_differences(folder: &Path) -> Vec<String> {
    let import = Import::new(folder);
    let dumps = HOSTS.map(|host| dump(folder, host));
    let mut found = Vec::new();
    for n in [1, 2] {
        for (host, dump) in HOSTS.into_iter().zip(&dumps) {
            let (expected, actual) = (expected_facts(dump, n), import.facts(folder, host, n));
            for fact in expected.symmetric_difference(&actual) {
                let is_lost = expected.contains(fact);
                if !import.names(fact, is_lost) {
                    found.push(format!(
                        "{host}, i{n}, only in {}: {fact}",
                        if is_lost { "keepalived" } else { "flip" }
                    ));
                }
            }
        }
        let units = [0, 1].map(|host| unit(&dumps[host], n).0);
        let priorities = [0, 1].map(|host| units[host][0].value("Priority").unwrap().parse::<u8>().unwrap());
        if priorities[0] == priorities[1] {
            continue;
        }
        let best = usize::from(priorities[1] > priorities[0]);
        if import.item(n)["prefer"][0] != HOSTS[best] {
            found.push(format!("i{n}: {} is not preferred", HOSTS[best]));
        }
        let failback = units[best].iter().find_map(|instance| match instance.value("Preempt") {
            Some("disabled") => Some("never".to_owned()),
            _ => instance.value("Preempt delay").map(|delay| delay.replace(" secs", "000")),
        });
        if word(import.setting(n, "failback")) != failback.clone().unwrap_or_default() {
            found.push(format!("i{n}: failback is not {failback:?}"));
        }
    }
    let is_lost = fs::read_to_string(folder.join("k.conf")).unwrap().contains("10.6.0.1");
    if import.code != Some(is_lost.into()) {
        found.push(format!("exit code {:?}", import.code));
    }
    found
}

#[test]
#[ignore = "interop"]
fn an_import_means_what_keepalived_reads_or_says_so() {
    let seeds = std::env::var("FLIP_SEEDS").map_or(24, |seeds| seeds.parse().unwrap());
    let mut failures = Vec::new();
    for seed in 0..seeds {
        let dir = tempfile::tempdir().unwrap();
        let say = "#!/bin/sh\nline=\"${0##*/}'\"\nfor word; do line=\"$line '$word'\"; done\n\
                   printf '%s\\n' \"$line\"\n";
        let pgrep = "#!/bin/sh\necho process \"$@\"\n";
        for (name, script) in [("say", say), ("say-a", say), ("say-b", say), ("pgrep", pgrep)] {
            fs::write(dir.path().join(name), script).unwrap();
            fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let mut grammar = Grammar { state: seed, folder: dir.path().display().to_string(), counter: 0 };
        fs::write(dir.path().join("k.conf"), grammar.config()).unwrap();
        let found = silent_differences(dir.path());
        if !found.is_empty() {
            failures.push(format!("seed {seed}, in {}:\n{}", dir.keep().display(), found.join("\n")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
