//! Writes an [`ImportedCluster`] as JSON with comments, and reports what is missing in it.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::model::{
    ConfigSetting, ImportedCluster, ImportedItem, ImportedKey, ImportedServer, ImportedSystem,
};
use super::source::SourceFile;
use super::{ImportMessages, PushUnique};
use crate::cli::ImportSource;

/// Lines are as long as in the documentation.
const MAX_LINE_WIDTH: usize = 100;

/// A value with comments at its parts.
enum CommentedJson {
    Plain(Value),
    Object(Vec<CommentedEntry>),
    List(Vec<CommentedEntry>),
}

/// A part of an object or list; in a list its key is empty.
struct CommentedEntry {
    comments: Vec<String>,
    key: String,
    tree: CommentedJson,
}

impl CommentedEntry {
    fn new(key: &str, tree: CommentedJson) -> Self {
        Self { comments: Vec::new(), key: key.to_owned(), tree }
    }
}

impl From<ConfigSetting> for CommentedEntry {
    fn from(ConfigSetting { comments, key, value }: ConfigSetting) -> Self {
        Self { comments, key: key.to_owned(), tree: CommentedJson::Plain(value) }
    }
}

/// Returns the config of a cluster.
pub fn render_config(
    mut cluster: ImportedCluster,
    tool: ImportSource,
    files: &[SourceFile],
    report: &mut ImportMessages,
) -> String {
    let small_cluster_advice = handle_small_cluster(&mut cluster, tool, report);

    let mut parts = vec![ConfigSetting::new("edition", flip_core::config::EDITION).into()];
    match cluster.key {
        ImportedKey::New => {
            let comment = "The key that all servers share. Create it with `flip keygen --out /etc/flip/key`.";
            parts.push(ConfigSetting::new("key_file", "/etc/flip/key").with_comment(comment).into());
        }
        ImportedKey::Existing(Some(key)) => parts.push(ConfigSetting::new("key", key).into()),
        ImportedKey::Existing(None) => {}
    }

    parts.extend(cluster.settings.into_iter().map(CommentedEntry::from));

    let names: Vec<_> = cluster.systems.iter().map(|system| system.name.clone()).collect();
    let servers = cluster.servers.into_iter().map(|found| server_entry(found, &names, report)).collect();
    let mut servers = CommentedEntry::new("servers", CommentedJson::Object(servers));
    servers.comments = cluster.server_comments;
    servers.comments.extend(small_cluster_advice);
    parts.push(servers);

    let systems = CommentedJson::Object(cluster.systems.into_iter().map(system_entry).collect());
    let section = CommentedJson::Object(vec![CommentedEntry::new("system", systems)]);
    parts.push(CommentedEntry::new("cluster", section));

    let files: Vec<_> = files.iter().map(|file| file.path.display().to_string()).collect();
    let mut text = String::new();
    let header =
        format!("Imported from {} ({tool}). Read the comments, then run `flip check`.", files.join(", "));
    write_comment(&mut text, 0, &header);
    write_value(&mut text, 0, &CommentedJson::Object(parts));
    text.push('\n');
    text
}

/// Decides what happens in a network partition, and returns the comment for `servers`, if any.
///
/// flip normally takes over an item only with a majority; `"isolated": "take"` lifts that rule. One
/// or two servers have no majority after a failure, so they always get this setting. Larger
/// clusters get it only if they come from vippy.
fn handle_small_cluster(
    cluster: &mut ImportedCluster,
    tool: ImportSource,
    report: &mut ImportMessages,
) -> Vec<String> {
    if cluster.servers.len() > 2 {
        if tool == ImportSource::Vippy {
            let comment = "As in vippy, each server takes over the addresses of unreachable servers, even \
                during a network partition. Remove this line to require a majority for takeover.";
            set_isolated_take(cluster, comment);
        } else if tool != ImportSource::Yaim {
            let comment = format!(
                "In a network partition, {tool} holds an address on both sides. flip keeps the address on \
                 its current server only, unless `isolated` is set."
            );
            if let Some(system) = cluster.systems.first_mut() {
                system.comments.push_unique(comment);
            }
        }
        return Vec::new();
    }

    let as_before = if tool == ImportSource::Yaim { String::new() } else { format!(", as with {tool}") };
    let comment = format!(
        "With fewer than three servers, a failure leaves no majority, so each server takes over the items \
         of an unreachable peer{as_before}. Remove this line after adding a third server or a witness."
    );
    set_isolated_take(cluster, &comment);
    let note = "fewer than three servers: in a network partition, both servers hold the same addresses. See \
                the comment at `servers` for alternatives";
    report.note(note.to_owned());
    vec![
        "Two servers cannot distinguish a dead peer from a partition, so both hold the items in a partition. \
         To avoid this, add a third server that only votes: \"vote\": { \"ip\": \"10.0.0.3\" }. \
         Alternatively, use your gateway as a `witness`: \"quorum\": 1, \"witness\": { \"ping\": \
         \"10.0.0.254\" }. See docs/failover.md, \"Two servers\"."
            .to_owned(),
    ]
}

/// Lets servers take items without a majority, where the files do not say otherwise.
fn set_isolated_take(cluster: &mut ImportedCluster, comment: &str) {
    for system in &mut cluster.systems {
        if !system.settings.iter().any(|setting| setting.key == "isolated") {
            system.settings.insert(0, ConfigSetting::new("isolated", "take").with_comment(comment));
        }
    }
}

/// Returns the setting for a tool that leaves an address with the server that took it.
pub fn failback_never(tool: ImportSource) -> ConfigSetting {
    let comment = format!("As with {tool}, addresses do not fail back when a server recovers.");
    ConfigSetting::new("failback", "never").with_comment(comment)
}

fn server_entry(server: ImportedServer, systems: &[String], report: &mut ImportMessages) -> CommentedEntry {
    let ip = match server.ip {
        Some(ip) => json!(ip.to_string()),
        None => {
            let id = &server.id;
            report.note(format!(
                "fill in servers.{id}.ip: the imported files do not contain the address at which the other \
                 servers reach {id}"
            ));
            json!(format!("FILL IN the address of {id}"))
        }
    };

    let mut keys = json!({ "ip": ip, "systems": systems });
    if let Some(interface) = server.interface {
        keys["config"] = json!({ "interface": interface });
    }
    CommentedEntry { comments: server.comments, key: server.id, tree: CommentedJson::Plain(keys) }
}

fn system_entry(system: ImportedSystem) -> CommentedEntry {
    let ImportedSystem { comments, name, config, settings, items } = system;
    let mut parts = Vec::new();
    if !config.is_empty() {
        let config = config.into_iter().map(CommentedEntry::from).collect();
        parts.push(CommentedEntry::new("config", CommentedJson::Object(config)));
    }
    parts.extend(settings.into_iter().map(CommentedEntry::from));
    parts.push(CommentedEntry::new("data", CommentedJson::List(items.into_iter().map(item_entry).collect())));
    CommentedEntry { comments, key: name, tree: CommentedJson::Object(parts) }
}

fn item_entry(ImportedItem { comments, value }: ImportedItem) -> CommentedEntry {
    CommentedEntry { comments, key: String::new(), tree: CommentedJson::Plain(value) }
}

/// Writes a value whose first line is already indented.
fn write_value(text: &mut String, depth: usize, tree: &CommentedJson) {
    let (open, parts, close) = match tree {
        CommentedJson::Plain(plain) => return write_plain(text, depth, plain),
        CommentedJson::Object(parts) => ('{', parts, '}'),
        CommentedJson::List(parts) => ('[', parts, ']'),
    };

    text.push(open);
    if parts.is_empty() {
        return text.push(close);
    }
    text.push('\n');

    for part in parts {
        for line in &part.comments {
            write_comment(text, depth + 1, line);
        }
        // An entry with the value `Null` exists only for its comments.
        if matches!(part.tree, CommentedJson::Plain(Value::Null)) {
            continue;
        }
        write_indent(text, depth + 1);
        if open == '{' {
            text.push_str(&format!("{}: ", json!(part.key)));
        }
        write_value(text, depth + 1, &part.tree);
        text.push_str(",\n");
    }
    write_indent(text, depth);
    text.push(close);
}

/// Writes a value without comments: on one line if it fits there.
fn write_plain(text: &mut String, depth: usize, plain: &Value) {
    let column = text.len() - text.rfind('\n').map_or(0, |end| end + 1);
    let short = format_inline(plain);
    let is_too_long = column + short.len() >= MAX_LINE_WIDTH;

    let parts: Vec<(Option<&String>, &Value)> = match plain {
        Value::Object(object) if is_too_long && !object.is_empty() => {
            object.iter().map(|(key, value)| (Some(key), value)).collect()
        }
        Value::Array(array)
            if is_too_long && array.iter().any(|part| array.len() > 1 || part.is_object()) =>
        {
            array.iter().map(|value| (None, value)).collect()
        }
        _ => return text.push_str(&short),
    };

    text.push_str(if plain.is_object() { "{\n" } else { "[\n" });
    for (key, part) in parts {
        write_indent(text, depth + 1);
        if let Some(key) = key {
            text.push_str(&format!("{}: ", json!(key)));
        }
        write_plain(text, depth + 1, part);
        text.push_str(",\n");
    }
    write_indent(text, depth);
    text.push(if plain.is_object() { '}' } else { ']' });
}

fn format_inline(value: &Value) -> String {
    match value {
        Value::Object(object) if !object.is_empty() => {
            let parts = object.iter().map(|(key, value)| format!("{}: {}", json!(key), format_inline(value)));
            format!("{{ {} }}", parts.collect::<Vec<_>>().join(", "))
        }
        Value::Array(array) => {
            format!("[{}]", array.iter().map(format_inline).collect::<Vec<_>>().join(", "))
        }
        other => other.to_string(),
    }
}

fn write_indent(text: &mut String, depth: usize) {
    text.push_str(&"    ".repeat(depth));
}

/// Writes a comment, wrapped. A line that begins with a tab is to be copied, and stays whole.
fn write_comment(text: &mut String, depth: usize, words: &str) {
    if let Some(line) = words.strip_prefix('\t') {
        write_indent(text, depth);
        let line: String = line.chars().filter(|c| !c.is_control()).collect();
        return text.push_str(&format!("//     {line}\n"));
    }

    // Start as if a line were full, so that the first word opens a new one.
    let mut column = MAX_LINE_WIDTH;
    for word in words.split_whitespace() {
        let length = word.chars().count();
        if column + 1 + length > MAX_LINE_WIDTH {
            if !text.is_empty() && !text.ends_with('\n') {
                text.push('\n');
            }
            write_indent(text, depth);
            text.push_str("//");
            column = depth * 4 + 2;
        }
        text.push(' ');
        text.push_str(word);
        column += 1 + length;
    }
    text.push('\n');
}

/// Adds one comment for each reason, which lists the settings that flip ignores for it.
pub fn comment_ignored_settings(comments: &mut Vec<String>, settings: &[(String, &'static str)]) {
    let mut reasons: Vec<&str> = Vec::new();
    reasons.extend_unique(settings.iter().map(|(_, reason)| *reason));
    for reason in reasons {
        let mut seen = HashSet::new();
        let mut named = Vec::new();
        for (setting, other) in settings {
            if *other == reason && seen.insert(setting) {
                named.push(setting.as_str());
            }
        }
        comments.push_unique(format!("{}: {reason}", named.join(", ")));
    }
}
