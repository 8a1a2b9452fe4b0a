//! The scripts `ocf` and `systemd`, by `flip hook run`, with an agent and a `systemctl` that record
//! their calls and fail on request.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::flip;
use crate::support::run::Run;

/// Begins both programs. The file `fault` has the number of the call that fails, and one such as
/// `start-disk` has lines to run first.
const PRELUDE: &str = r#"
cd "$OCF_ROOT"
echo "$action $name" >>calls
[ "$(wc -l <calls)" != "$(cat fault 2>/dev/null)" ] || exit 1
[ ! -e "$action-$name" ] || . "./$action-$name"
case $action in
    start) touch "up-$name" ;;
    stop) rm -f "up-$name" ;;
    monitor) [ -e "up-$name" ] || exit 7 ;;
    show) [ -e "up-$name" ] && echo ActiveState=active || echo ActiveState=inactive ;;
esac
"#;

const AGENT: &str =
    r#"action=$1 name=$OCF_RESOURCE_INSTANCE; [ $1 != meta-data ] || exec cat "$OCF_ROOT/meta""#;
const SYSTEMCTL: &str = "action=$2; for name; do :; done";

const METADATA: &str = r#"<parameter name="port"><content type="integer"/></parameter> <parameter name="password"/>
    <!-- <action name="promote"/> --> <action timeout='2m' name='start'/> <action name="stop" timeout="90"/>
    <action name="validate-all" timeout="60s"/>"#;

struct Host(tempfile::TempDir);

impl Host {
    fn new(item: &Value) -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        fs::create_dir_all(host.0.path().join("resource.d/heartbeat")).unwrap();
        for (path, head) in
            [("resource.d/heartbeat/Fake", AGENT), ("systemctl", SYSTEMCTL), ("mkdir", "exit")]
        {
            host.write(path, &format!("#!/bin/sh\n{head}{PRELUDE}"));
            fs::set_permissions(host.0.path().join(path), fs::Permissions::from_mode(0o755)).unwrap();
        }
        host.write("meta", METADATA);

        let system = json!({ "alive": "ocf", "down": "ocf", "isolated": "drop", "data": [item] });
        let servers = json!({ "a": { "ip": "127.0.0.1", "systems": ["db"] } });
        let config = json!({ "id": "a", "servers": servers, "cluster": { "system": { "db": system } } });
        host.write("cluster.json", &config.to_string());
        host
    }

    fn with_group() -> Self {
        let group = json!([{ "agent": "Fake", "id": "disk" }, { "agent": "ocf:heartbeat:Fake", "id": "db" }, { "unit": "web" }]);
        Self::new(&json!({ "name": "x", "group": group }))
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    fn running(&self) -> [bool; 3] {
        ["up-disk", "up-db", "up-web"].map(|name| self.0.path().join(name).exists())
    }

    /// Returns the starts and stops of a command, or its output if it fails.
    fn flip(&self, words: &[&str]) -> Result<String, String> {
        let dir = self.0.path();
        self.write("calls", "");
        let mut command = Command::new(flip());
        command.args(words).arg("--config").arg(dir.join("cluster.json"));
        command.env("OCF_ROOT", dir).env("PATH", format!("{}:/usr/bin:/bin", dir.display()));
        command.run().result()?;
        Ok(self.read("calls").lines().filter(|call| call.starts_with("st")).collect::<Vec<_>>().join(", "))
    }

    fn hook(&self, hook: &str) -> Result<String, String> {
        self.flip(&["hook", "run", "db", hook, "x"])
    }

    fn assert_fails(&self, hook: &str, expected: &str) {
        let error = self.hook(hook).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_group_starts_in_order_is_repaired_from_its_fault_on_and_stops_in_reverse() {
    let host = Host::with_group();
    assert_eq!(host.hook("alive").unwrap(), "start disk, start db, start web");
    assert_eq!(host.hook("alive").unwrap(), "");

    host.write("monitor-db", "echo ocf-exit-reason:it hangs >&2; echo more >&2; exit 1");
    host.assert_fails("observe", "Fake monitor: error: it hangs");
    assert_eq!(host.hook("alive").unwrap(), "stop web, stop db, start db, start web");
    assert_eq!(host.hook("down").unwrap(), "stop web, stop db, stop disk");
}

#[test]
#[ignore = "system"]
fn a_fault_at_any_call_keeps_the_order_and_is_never_taken_for_success() {
    let host = Host::with_group();
    for fault in 1..=10 {
        for (hook, wanted) in [("alive", [true; 3]), ("down", [false; 3])] {
            host.write("fault", &fault.to_string());
            let result = host.hook(hook);
            assert!(host.read("calls").lines().count() <= 10, "the loop misses calls");
            assert!(result.is_err() || host.running() == wanted, "{hook}, call {fault}");
            assert!(host.running().is_sorted_by(|earlier, later| earlier >= later), "{hook}, call {fault}");

            host.write("fault", "");
            host.hook(hook).unwrap();
            assert_eq!(host.running(), wanted);
        }
    }
}

#[test]
fn an_agent_gets_its_parameters_and_the_timeouts_of_its_metadata() {
    let params = json!({ "port": 5432, "password": { "file": "secret" } });
    let host = Host::new(&json!({ "name": "x", "agent": "Fake", "params": params }));
    host.write("secret", "open sesame\n");
    for (hook, action, timeout) in [("alive", "start-x", 120_000), ("down", "stop-x", 90_000)] {
        host.write(
            action,
            "echo $OCF_RESKEY_port $OCF_RESKEY_password $OCF_RESKEY_CRM_meta_timeout >seen; seq 300000",
        );
        host.hook(hook).unwrap();
        assert_eq!(host.read("seen"), format!("5432 open sesame {timeout}\n"));
    }
}

#[test]
#[ignore = "system"]
fn an_agent_that_times_out_leaves_its_last_line() {
    let host = Host::new(&json!({ "name": "x", "agent": "Fake", "timeouts": { "start": "1s" } }));
    host.write("start-x", "echo ERROR: it is busy >&2; sleep 600");
    host.assert_fails("alive", "Fake start timed out after 1 s: it is busy");
}

#[test]
fn preflight_says_why_an_agent_cannot_run() {
    let host = Host::new(&json!({ "name": "x", "agent": "Fake", "params": { "port": 1 } }));
    host.write("validate-all-x", "exit 5");
    for (metadata, expected) in [
        (METADATA.to_owned(), "validate-all: not installed"),
        (METADATA.replace("<!--", ""), "Fake has roles"),
        (METADATA.replace("port", "sport"), "has no parameter `port`"),
        (METADATA.replace(r#""password""#, r#""password" required="1""#), "needs the parameter `password`"),
    ] {
        host.write("meta", &metadata);
        host.assert_fails("preflight", expected);
    }

    let host = Host::new(&json!({ "name": "x", "agent": "Fake", "validate": false }));
    host.write("validate-all-x", "exit 5");
    host.hook("preflight").unwrap();
}

#[test]
fn an_agent_that_is_missing_does_not_leave_its_item_unclean() {
    let host = Host::new(&json!({ "name": "x", "agent": "Absent" }));
    host.assert_fails("alive", "heartbeat/Absent is missing");
    assert_eq!(host.hook("down").unwrap(), "");
}

#[test]
fn check_finds_the_mistakes_in_a_group() {
    for (resource, expected) in [
        (json!({ "agent": "../../bin/sh" }), "`agent` must be a name"),
        (json!({ "agent": "Fake", "port": 1 }), "unknown key `port`"),
        (json!({ "agent": "Fake", "timeouts": { "start": 120 } }), "a time such as"),
        (json!({ "unit": "*" }), "the name of one unit"),
        (json!({ "ip": "10.0.0.256" }), "expected an IP address"),
    ] {
        let error = Host::new(&json!({ "name": "x", "group": [resource] })).flip(&["check"]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }

    Host::with_group().flip(&["check"]).unwrap();
}

#[test]
fn check_finds_the_mistakes_in_services() {
    let host = Host::with_group();
    for (data, expected) in [
        (json!(["web", { "name": "shop", "group": [{ "unit": "web.service" }] }]), "would run twice"),
        (json!([{ "name": "x", "group": [{ "start": "true" }] }]), "`stop` must be a line for a shell"),
        (json!([{ "name": "x", "stop_timeout": "1h" }]), "stop_timeout"),
        (
            json!([{ "name": "x", "ip": "192.0.2.8", "group": [{ "ip": "192.0.2.7" }, { "unit": "x" }] }]),
            "follow",
        ),
    ] {
        let servers = json!({ "a": { "ip": "127.0.0.1", "systems": ["services"] } });
        let cluster = json!({ "system": { "services": { "data": data } } });
        host.write("cluster.json", &json!({ "id": "a", "servers": servers, "cluster": cluster }).to_string());

        let error = host.flip(&["check"]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
