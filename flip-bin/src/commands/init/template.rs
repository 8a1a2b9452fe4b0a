//! The text of the first config. It depends on the arguments alone, and not on the host.

use flip_core::config::{AUTO, EDITION};
use serde_json::{Value, json};

use super::KEY_FILE;
use crate::cli::{CheckArg, InitArgs, WitnessArg};
use crate::shared::commented_json::{CommentedEntry, CommentedJson, write_comment, write_value};

/// With the default of 5 s, a dead service would keep its address for up to 15 s.
const CHECK_INTERVAL_MS: u64 = 1000;

/// Returns the config. `witness` is set for a cluster of two servers.
pub(super) fn config(args: &InitArgs, witness: Option<WitnessArg>) -> String {
    let mut top = vec![
        plain("edition", json!(EDITION), "Selects the newest defaults."),
        plain("key_file", json!(KEY_FILE), "The key that encrypts the cluster's traffic, beside this file."),
    ];
    if let Some(WitnessArg(witness)) = witness {
        let why = "One of two servers is no majority, so one vote has to be enough. If the two lose each \
            other, both may hold the addresses. A third server prevents that, and overrules this key.";
        top.push(plain("quorum", json!(1), why));

        let why = "A server takes over only while this address answers its pings.";
        top.extend(witness.map(|ip| plain("witness", json!({ "ping": ip }), why)));
    }

    let why = "A server finds its entry by its host name, or else by its address. One without `systems` only votes.";
    top.push(commented("servers", servers(args), why));
    let systems = CommentedJson::Object(vec![CommentedEntry::new("ip", system(args))]);
    top.push(CommentedEntry::new(
        "cluster",
        CommentedJson::Object(vec![CommentedEntry::new("system", systems)]),
    ));

    let mut text = String::new();
    let header = "The config of flip, the same on every server. After an edit on any of them, run `flip check` \
        and `flip reload` there. `man flip` has all keys.";
    write_comment(&mut text, 0, header);
    write_value(&mut text, 0, &CommentedJson::Object(top));
    text + "\n"
}

fn servers(args: &InitArgs) -> CommentedJson {
    let holders = args.servers.iter().map(|server| (server, json!({ "ip": server.host, "systems": ["ip"] })));
    let arbiters = args.arbiters.iter().map(|server| (server, json!({ "ip": server.host })));

    let entries = holders.chain(arbiters);
    let entries = entries.map(|(server, value)| CommentedEntry::new(&server.id, CommentedJson::Plain(value)));
    CommentedJson::Object(entries.collect())
}

fn system(args: &InitArgs) -> CommentedJson {
    let interface = args.interface.as_deref().unwrap_or(AUTO);
    let (checks, about_checks) = match &args.check {
        Some(check) => (
            json!([check_keys(check)]),
            "A server that fails a check gives its addresses to one that passes.",
        ),
        None => (
            json!([]),
            "Without checks, an address moves only if its server or its link fails. For a web server, add \
             { \"type\": \"http\", \"url\": \"http://127.0.0.1/\", \"interval\": 1000 }.",
        ),
    };

    CommentedJson::Object(vec![
        plain("data", json!(args.addresses), "The addresses that move. flip spreads them over the servers."),
        plain(
            "config",
            json!({ "interface": interface }),
            "With \"auto\", each server uses its interface in the network of the address.",
        ),
        plain("checks", checks, about_checks),
        plain(
            "isolated",
            json!("keep"),
            "A server that is cut off keeps its addresses. With \"drop\" it releases them, which suits a \
             database, and needs three servers.",
        ),
    ])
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
