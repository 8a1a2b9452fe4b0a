//! The text of the first config. It depends on the arguments alone, and not on the host.

use std::net::IpAddr;

use flip_core::config::AUTO;
use serde_json::{Value, json};

use super::KEY_FILE;
use super::script::SCRIPTS_DIR;
use crate::cli::{CheckArg, InitArgs, KeyValueArg, ScriptArg, WitnessArg};
use crate::shared::commented_json::{CommentedEntry, CommentedJson, write_comment, write_value};

/// With the default of 5 s, a dead service would keep its address for up to 15 s.
const CHECK_INTERVAL_MS: u64 = 1000;
/// Enough for most Java programs and containers to listen.
const START_PERIOD: &str = "1m";

/// The item of a script's system.
pub(super) const FIRST_ITEM: &str = "example";

/// Returns the config. `witness` is set for a cluster of two servers.
pub(super) fn config(args: &InitArgs, witness: Option<WitnessArg>) -> String {
    let mut top = vec![plain(
        "key_file",
        json!(KEY_FILE),
        "The key that encrypts the cluster's traffic, beside this file.",
    )];
    if let Some(WitnessArg(witness)) = witness {
        let why = "One of two servers is no majority, so one vote has to be enough. If the two lose each \
            other, both may hold the addresses. A third server prevents that, and overrules this key.";
        top.push(plain("quorum", json!(1), why));

        let why = "A server takes over only while this address answers its pings.";
        top.extend(witness.map(|ip| plain("witness", json!({ "ping": ip }), why)));
    }

    let why = "A server finds its entry by its host name, or else by its address. One without `systems` only votes.";
    let systems = systems(args);
    top.push(commented("servers", servers(args, &systems), why));
    let systems = CommentedEntry::new("system", CommentedJson::Object(systems));
    top.push(CommentedEntry::new("cluster", CommentedJson::Object(vec![systems])));

    let header = "The config of flip, the same on every server. After an edit on any of them, run `flip check` \
        and `flip reload` there. `man flip` has all keys.";
    render(header, top)
}

/// Returns the config of a server that joins a running cluster.
pub(super) fn join_config(args: &InitArgs, id: &str, bind: IpAddr) -> String {
    let mut top = vec![
        plain("id", json!(id), "The name of this server."),
        plain("key_file", json!(KEY_FILE), "The key that encrypts the cluster's traffic, beside this file."),
        plain("bind", json!(bind), "The address at which the others reach this server."),
        plain("join", json!(args.join), "Servers of the cluster. Any of them lets this server in."),
    ];
    if !args.systems.is_empty() {
        let why = "Used only if the cluster does not know this server. `flip server set` changes them.";
        top.push(plain("systems", json!(args.systems), why));
    }

    let interface = args.interface.as_ref().map(|name| ("interface", json!(name)));
    let settings = args.settings.iter().map(|KeyValueArg(key, value)| (key.as_str(), value.clone()));
    for (key, value) in interface.into_iter().chain(settings) {
        top.retain(|entry| entry.key != key);
        top.push(CommentedEntry::new(key, CommentedJson::Plain(value)));
    }

    let header = "This server gets the config from its cluster. `flip export` prints that config, and commands \
        such as `flip item add` change it.";
    render(header, top)
}

fn render(header: &str, top: Vec<CommentedEntry>) -> String {
    let mut text = String::new();
    write_comment(&mut text, 0, header);
    write_value(&mut text, 0, &CommentedJson::Object(top));
    text + "\n"
}

fn servers(args: &InitArgs, systems: &[CommentedEntry]) -> CommentedJson {
    let systems: Vec<_> = systems.iter().map(|system| &system.key).collect();
    let holders = args.holders();
    let holders = holders.iter().map(|server| (server, json!({ "ip": server.host, "systems": systems })));
    let arbiters = args.arbiters.iter().map(|server| (server, json!({ "ip": server.host })));

    let entries = holders.chain(arbiters);
    let entries = entries.map(|(server, value)| CommentedEntry::new(&server.id, CommentedJson::Plain(value)));
    CommentedJson::Object(entries.collect())
}

fn systems(args: &InitArgs) -> Vec<CommentedEntry> {
    let addresses = (!args.addresses.is_empty()).then(|| CommentedEntry::new("ip", address_system(args)));
    // The addresses belong to the service, if there is one.
    let service = args.units.last().map(|last| CommentedEntry::new("services", service_system(args, last)));
    let script =
        args.script.as_ref().map(|script| CommentedEntry::new(&script.name, script_system(args, script)));
    service.or(addresses).into_iter().chain(script).collect()
}

fn service_system(args: &InitArgs, last_unit: &str) -> CommentedJson {
    let name = last_unit.split(['@', '.']).find(|part| !part.is_empty()).unwrap_or(last_unit);
    let group: Vec<_> = args.units.iter().map(|unit| json!({ "unit": unit })).collect();
    let mut item = json!({ "name": name, "group": group });
    match &args.addresses[..] {
        [] => {}
        [address] => item["ip"] = json!(address),
        addresses => item["ip"] = json!(addresses),
    }
    if !args.checks.is_empty() {
        let with_start_period = args.checks.iter().map(check_keys).map(|mut check| {
            check["start_period"] = START_PERIOD.into();
            check
        });
        item["checks"] = with_start_period.collect();
    }

    let why = "Each service runs on one server, and never on two. Its `group` starts in order, and then it gets its `ip`.";
    let mut keys = vec![plain("data", json!([item]), why)];
    if let Some(interface) = args.interface.as_ref().filter(|name| *name != AUTO) {
        keys.push(plain("config", json!({ "interface": interface }), "The interface for the addresses."));
    }
    CommentedJson::Object(keys)
}

fn script_system(args: &InitArgs, script: &ScriptArg) -> CommentedJson {
    let name = &script.name;
    let mut keys = vec![
        plain("alive", json!(name), &format!("The script {SCRIPTS_DIR}/{name}.lua starts an item,")),
        plain("down", json!(name), "and stops it."),
        plain("data", json!([FIRST_ITEM]), "The items. Each runs on one server."),
        plain(
            "isolated",
            json!("keep"),
            "A server that is cut off keeps its items, and in a planned move the next one starts first. If an \
             item must never run twice, choose \"drop\", which needs three servers.",
        ),
    ];
    if !args.checks.is_empty() {
        keys.push(plain(
            "checks",
            checks(args),
            "A server that fails a check gives its items to one that passes.",
        ));
    }
    CommentedJson::Object(keys)
}

fn address_system(args: &InitArgs) -> CommentedJson {
    let interface = args.interface.as_deref().unwrap_or(AUTO);
    let about_checks = if args.checks.is_empty() {
        "Without checks, an address moves only if its server or its link fails. For a web server, add \
         { \"type\": \"http\", \"url\": \"http://127.0.0.1/\", \"interval\": 1000 }."
    } else {
        "A server that fails a check gives its addresses to one that passes."
    };

    CommentedJson::Object(vec![
        plain("data", json!(args.addresses), "The addresses that move. flip spreads them over the servers."),
        plain(
            "config",
            json!({ "interface": interface }),
            "With \"auto\", each server uses its interface in the network of the address.",
        ),
        plain("checks", checks(args), about_checks),
        plain(
            "isolated",
            json!("keep"),
            "A server that is cut off keeps its addresses. With \"drop\" it releases them, which suits a \
             database, and needs three servers.",
        ),
    ])
}

fn checks(args: &InitArgs) -> Value {
    args.checks.iter().map(check_keys).collect()
}

fn check_keys(check: &CheckArg) -> Value {
    match check {
        CheckArg::Http(url) => json!({ "type": "http", "url": url, "interval": CHECK_INTERVAL_MS }),
        CheckArg::Tcp(port) => json!({ "type": "tcp", "port": port, "interval": CHECK_INTERVAL_MS }),
        CheckArg::Exec(command) => {
            json!({ "type": "exec", "command": command, "interval": CHECK_INTERVAL_MS })
        }
    }
}

fn plain(key: &str, value: Value, comment: &str) -> CommentedEntry {
    commented(key, CommentedJson::Plain(value), comment)
}

fn commented(key: &str, tree: CommentedJson, comment: &str) -> CommentedEntry {
    CommentedEntry { comments: vec![comment.to_owned()], ..CommentedEntry::new(key, tree) }
}
