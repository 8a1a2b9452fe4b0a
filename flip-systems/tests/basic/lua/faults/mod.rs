//! Each script of a provider, with one fault at each of its requests.
//!
//! A takeover without a fault counts the requests. It is then repeated for each request and each
//! kind of fault. A temporary fault must fail no hook, and any other at most one call. No hook may
//! report a success that the provider has not seen.

mod providers;

use std::io::Write as _;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::status::Status;
use flip_systems::lua::host::HostFuture;
use flip_systems::lua::{Engine, EngineSetup, Host, ScriptCall, ScriptHook, ScriptOutcome, Scripts, script};
use serde_json::{Value, json};

use self::providers::{ADDRESS, Holder, OWN_ADDRESS, Provider};
use crate::support::cloud;

/// Calls the function that `flip.reason` names, because an engine has no call for `preflight`. A
/// pool takes its address by listing and watching until nothing is left to publish.
const DRIVER: &str = r#"
-- The variables of the user could name real keys and endpoints.
flip = setmetatable({ env = function() return nil end }, { __index = flip })
local script = require("provider")

local function publish(config)
    local items, version = script.items(config)
    assert(items[1].ip[1] == config.ip)
    script.items(config, version)
    if flip.state.get("kubernetes: rounds of s") then
        flip.later(1000)
    end
end

return { alive = function(item, config)
    -- Other sources of keys would be asked outside the mock.
    assert(require("aws_api").source(config) == "instance")

    if script.items and flip.reason ~= "preflight" then
        return publish(config)
    end
    return script[flip.reason](item, config)
end }
"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Status(u16),
    LostRequest,
    /// The provider carries the request out, and then the connection closes.
    LostAnswer,
}

const TEMPORARY_FAULTS: [Fault; 4] =
    [Fault::Status(429), Fault::Status(503), Fault::LostRequest, Fault::LostAnswer];
const OTHER_FAULTS: [Fault; 2] = [Fault::Status(403), Fault::Status(500)];

/// A fault, and the position of the request that meets it.
#[derive(Clone, Copy, Debug)]
struct Injection {
    at: usize,
    fault: Fault,
}

#[derive(Debug, Default)]
struct MockState {
    holder: Holder,
    requests: Vec<String>,
}

fn serve(provider: Provider, injection: Option<Injection>, state: Arc<Mutex<MockState>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let request = cloud::request(&mut stream);
            // A watch may be cancelled before it is sent.
            let Some(line) = request.lines().next() else { continue };

            let mut state = state.lock().unwrap();
            let due = injection.filter(|injection| injection.at == state.requests.len());
            state.requests.push(line.to_owned());
            let (status, body) = match due.map(|injection| injection.fault) {
                None => provider(&request, &mut state.holder),
                Some(Fault::Status(status)) => (status, "<html>Error</html>".to_owned()),
                Some(Fault::LostRequest) => continue,
                Some(Fault::LostAnswer) => {
                    provider(&request, &mut state.holder);
                    continue;
                }
            };
            let _ = write!(stream, "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        }
    });
    url
}

/// A cluster that serves the address.
struct Cluster;

impl Host for Cluster {
    fn status(&self) -> HostFuture<Arc<Status>> {
        let item = json!({"system": "s", "item": "shop.test", "isolated": "keep", "addresses": [ADDRESS],
            "wanted": ["a"], "holders": [{"server": "a", "state": "active", "since_ms": 0}]});
        let status = json!({"node": "a", "generation": 1, "view": "", "quorum": 1, "live": 1, "has_quorum": true,
            "members": [], "items": [item], "refused": {}, "sent_datagrams": 0, "sent_bytes": 0});
        Box::pin(std::future::ready(Ok(Arc::new(serde_json::from_value(status).unwrap()))))
    }

    fn set_fact(&self, _: String, _: Option<String>) -> HostFuture<()> {
        panic!("a provider's script publishes no fact")
    }

    fn set_active(&self, _: bool, _: String) -> HostFuture<()> {
        panic!("a provider's script leaves its server active")
    }
}

struct Takeover {
    scripts: Scripts,
    provider: Provider,
    settings: Value,
}

impl Takeover {
    /// Runs the hooks in a new engine, and returns the number of their requests.
    fn run(&self, injection: Option<Injection>) -> usize {
        let state = Arc::<Mutex<MockState>>::default();
        let url = serve(self.provider, injection, Arc::clone(&state));
        let mut config = self.settings.as_object().unwrap().clone();
        config.insert("ip".to_owned(), json!(ADDRESS));
        for key in ["endpoint", "metadata", "api_server"] {
            config.insert(key.to_owned(), json!(url));
        }

        let setup =
            EngineSetup { scripts: self.scripts.clone(), host: Arc::new(Cluster), ..EngineSetup::new("a") };
        let engine = Engine::new(setup).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut may_fail = injection.is_some_and(|injection| OTHER_FAULTS.contains(&injection.fault));

        for hook in ["preflight", "alive", "observe"] {
            let call = ScriptCall {
                config: Arc::new(config.clone()),
                reason: hook.to_owned(),
                // The least that `hetzner_failover` accepts.
                timeout: Duration::from_secs(60),
                ..ScriptCall::new(&engine.script("driver").unwrap(), ScriptHook::Alive, "s", "shop.test")
            };
            let mut result = runtime.block_on(engine.call(call.clone())).result;

            // A "no" of `observe` is no failure, but a wrong answer.
            let has_failed = result.is_err() || (hook != "observe" && result != Ok(ScriptOutcome::Yes));
            if has_failed && std::mem::take(&mut may_fail) {
                result = runtime.block_on(engine.call(call)).result;
            }

            let state = state.lock().unwrap();
            let expected = if hook == "preflight" { Holder::Other } else { Holder::This };
            assert_eq!(
                (result, state.holder),
                (Ok(ScriptOutcome::Yes), expected),
                "{hook} with {injection:?}: {state:#?}"
            );
        }
        state.lock().unwrap().requests.len()
    }
}

fn assert_survives_each_fault(name: &str, provider: Provider, settings: Value) {
    let dir = tempfile::tempdir().unwrap();
    let shipped = format!("{}/../scripts/{name}.lua", env!("CARGO_MANIFEST_DIR"));
    std::fs::write(dir.path().join("provider.lua"), std::fs::read(shipped).unwrap()).unwrap();
    std::fs::write(dir.path().join("driver.lua"), DRIVER).unwrap();
    let mut scripts = Scripts::default();
    scripts.add(script::find(dir.path(), "driver").unwrap().unwrap());

    let takeover = &Takeover { scripts, provider, settings };
    let requests = takeover.run(None);
    println!("{name}: {requests} requests");

    // The runs mostly wait.
    std::thread::scope(|scope| {
        for at in 0..requests {
            scope.spawn(move || {
                for fault in TEMPORARY_FAULTS.into_iter().chain(OTHER_FAULTS) {
                    takeover.run(Some(Injection { at, fault }));
                }
            });
        }
    });
}

#[test]
#[ignore = "system"]
fn a_secondary_address_survives_each_fault() {
    assert_survives_each_fault("aws", providers::ec2, json!({}));
}

#[test]
#[ignore = "system"]
fn a_route_survives_each_fault() {
    assert_survives_each_fault("aws", providers::ec2, json!({"route_tables": ["rtb-1"]}));
}

#[test]
#[ignore = "system"]
fn an_elastic_ip_survives_each_fault() {
    assert_survives_each_fault("aws", providers::ec2, json!({"allocation": "eipalloc-1"}));
}

#[test]
#[ignore = "system"]
fn a_dns_name_survives_each_fault() {
    assert_survives_each_fault(
        "route53",
        providers::route53,
        json!({"zone": "Z1", "address": OWN_ADDRESS, "ttl": 0}),
    );
}

#[test]
#[ignore = "system"]
fn a_floating_ip_survives_each_fault() {
    assert_survives_each_fault("hetzner_cloud", providers::hetzner_cloud, json!({"token": "t"}));
}

#[test]
#[ignore = "system"]
fn an_alias_ip_survives_each_fault() {
    assert_survives_each_fault(
        "hetzner_cloud",
        providers::hetzner_cloud,
        json!({"token": "t", "network": 5}),
    );
}

#[test]
#[ignore = "system"]
fn a_failover_subnet_survives_each_fault() {
    assert_survives_each_fault(
        "hetzner_failover",
        providers::robot,
        json!({"server_ip": OWN_ADDRESS, "user": "u", "password": "p", "pause": 100}),
    );
}

#[test]
#[ignore = "system"]
fn a_service_survives_each_fault() {
    assert_survives_each_fault(
        "kubernetes",
        providers::kubernetes,
        json!({"range": ADDRESS, "cert_file": "unused", "key_file": "unused"}),
    );
}
