//! Renders an [`ImportedCluster`] as the text of a flip config, the last step of `flip import`. It
//! notes the values that the operator has to fill in.
//!
//! The last two functions make comments and settings that the readers of several tools need.

mod partition;

use std::collections::HashSet;

use serde_json::json;

use self::partition::choose_partition_policy;
use super::model::{
    ConfigSetting, IgnoredSetting, ImportedCluster, ImportedItem, ImportedKey, ImportedServer, ImportedSystem,
};
use super::source::SourceFile;
use super::{ImportMessages, PushUnique};
use crate::cli::ImportSource;
use crate::shared::commented_json::{CommentedEntry, CommentedJson, write_comment, write_value};

/// Returns the config of a cluster.
pub fn render_config(
    mut cluster: ImportedCluster,
    tool: ImportSource,
    files: &[SourceFile],
    report: &mut ImportMessages,
) -> String {
    choose_partition_policy(&mut cluster, tool, report);

    let mut parts = Vec::new();
    match cluster.key {
        ImportedKey::New => {
            let comment = "The key that all servers share. Create it with `flip keygen --out /etc/flip/key`.";
            parts.push(ConfigSetting::new("key_file", "/etc/flip/key").with_comment(comment).into());
        }
        ImportedKey::Existing(key) => parts.push(ConfigSetting::new("key", key).into()),
        ImportedKey::Absent => {}
    }

    parts.extend(cluster.settings.into_iter().map(CommentedEntry::from));

    let names: Vec<_> = cluster.systems.iter().map(|system| system.name.clone()).collect();
    let servers = cluster.servers.into_iter().map(|found| server_entry(found, &names, report)).collect();
    let mut servers = CommentedEntry::new("servers", CommentedJson::Object(servers));
    servers.comments = cluster.server_comments;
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

impl From<ConfigSetting> for CommentedEntry {
    fn from(ConfigSetting { comments, key, value }: ConfigSetting) -> Self {
        Self { comments, key: key.to_owned(), tree: CommentedJson::Plain(value) }
    }
}

/// Returns the setting for a tool that leaves an address with the server that took it.
pub fn failback_never(tool: ImportSource) -> ConfigSetting {
    let comment = format!("As with {tool}, addresses do not fail back when a server recovers.");
    ConfigSetting::new("failback", "never").with_comment(comment)
}

/// Adds one comment for each reason, which lists the settings that flip ignores for it.
pub fn comment_ignored_settings(comments: &mut Vec<String>, settings: &[IgnoredSetting]) {
    let mut reasons: Vec<&str> = Vec::new();
    reasons.extend_unique(settings.iter().map(|setting| setting.reason));
    for reason in reasons {
        let mut seen = HashSet::new();
        let mut named = Vec::new();
        for setting in settings {
            if setting.reason == reason && seen.insert(&setting.text) {
                named.push(setting.text.as_str());
            }
        }
        comments.push_unique(format!("{}: {reason}", named.join(", ")));
    }
}
