//! Imports wackamole.conf, the config of the failover tool wackamole. Its `VirtualInterfaces` lists
//! *groups* of addresses that move together.
//!
//! The file lists no hosts, because wackamole discovers them through the Spread toolkit. So each
//! imported file becomes one server, named after its path.

mod syntax;

use serde_json::json;

use self::syntax::{Setting, Token, next_setting, tokenize};
use super::address::{
    duration_to_millis, format_address, limit_notify_targets, parse_address, parse_notify_target,
};
use super::groups::{self, AddressGroup, GroupAddress};
use super::model::{ConfigSetting, IgnoredSetting, ImportedCluster, ImportedServer};
use super::source::SourceFile;
use super::write::comment_ignored_settings;
use super::{ImportMessages, PushUnique};

const NO_MODULES: &str = "loadable modules are not supported; use a `notify` program";

/// The file of one host.
#[derive(Clone, Default)]
struct WackamoleHost {
    groups: Vec<AddressGroup>,
    /// Addresses whose groups this host prefers.
    prefer: Vec<String>,
    /// Keys for the top level of flip's config.
    settings: Vec<ConfigSetting>,
    /// Keys for the `config` of the system of addresses.
    config: Vec<ConfigSetting>,
    ignored_settings: Vec<IgnoredSetting>,
}

/// Reads one file for each host. The addresses are merged; other settings come from the first file.
pub fn read(files: &[SourceFile], report: &mut ImportMessages) -> anyhow::Result<ImportedCluster> {
    let mut cluster = ImportedCluster::default();
    // The first host, to which the groups and preferences of the others are added.
    let mut merged: Option<WackamoleHost> = None;
    for file in files {
        let host = read_host(file, report)?;

        let mut id = file.guess_server_id();
        while cluster.servers.iter().any(|server| server.id == id) {
            id.push_str("-2");
        }

        let merged = merged.get_or_insert_with(|| host.clone());
        if !merged.groups.iter().flat_map(group_ips).eq(host.groups.iter().flat_map(group_ips)) {
            let one = files[0].path.display();
            let two = file.path.display();
            report.note(format!("{one} and {two} have different `VirtualInterfaces`; merging both lists"));
            add_missing_groups(&mut merged.groups, host.groups, file);
        }

        // A host prefers a group by naming the group's first address.
        for group in &mut merged.groups {
            if group_ips(group).next().is_some_and(|ip| host.prefer.iter().any(|prefer| prefer == ip)) {
                group.prefer.push(id.clone());
            }
        }
        cluster.servers.push(ImportedServer { id, ..ImportedServer::default() });
    }

    let host = merged.unwrap_or_default();
    if files.len() == 1 {
        let note =
            "wackamole discovers its servers through Spread: add the hosts in spread.conf to `servers`";
        report.note(note.to_owned());
        cluster.server_comments.push_unique(format!("{note}."));
    }

    comment_ignored_settings(&mut cluster.server_comments, &host.ignored_settings);
    cluster.settings = host.settings;
    let mut system = groups::build_system(host.groups, report);
    system.config.extend(host.config);
    cluster.systems.push(system);
    Ok(cluster)
}

fn read_host(file: &SourceFile, report: &mut ImportMessages) -> anyhow::Result<WackamoleHost> {
    let tokens = tokenize(file)?;
    let mut host = WackamoleHost::default();
    let mut rest = tokens.as_slice();
    while let Some(setting) = next_setting(rest) {
        rest = &rest[setting.tokens.len()..];
        read_setting(&setting, file, &mut host, report);
    }
    Ok(host)
}

/// Adds the addresses that only the groups `others` of another `file` have.
fn add_missing_groups(groups: &mut Vec<AddressGroup>, others: Vec<AddressGroup>, file: &SourceFile) {
    for mut group in others {
        group
            .addresses
            .retain(|address| !groups.iter().flat_map(group_ips).any(|ip| ip == ip_without_prefix(address)));
        if !group.addresses.is_empty() {
            group.comments.push_unique(format!("Only in {}.", file.path.display()));
            groups.push(group);
        }
    }
}

fn ip_without_prefix(address: &GroupAddress) -> &str {
    address.ip.split('/').next().unwrap_or_default()
}

fn group_ips(group: &AddressGroup) -> impl Iterator<Item = &str> {
    group.addresses.iter().map(ip_without_prefix)
}

fn read_setting(setting: &Setting, file: &SourceFile, host: &mut WackamoleHost, report: &mut ImportMessages) {
    let file_name = file.path.display();
    let Token { line, text: key } = setting.key;
    let lower = key.to_ascii_lowercase();
    let value = setting.value.map_or("", |token| token.text);

    match (lower.as_str(), setting.block) {
        ("virtualinterfaces" | "vifs" | "vips", Some(block)) => {
            host.groups.extend(read_groups(block, file, report))
        }
        ("prefer", Some(block)) => host.prefer.extend(block.iter().map(|token| preferred_ip(token.text))),
        ("prefer", None) if value.eq_ignore_ascii_case("none") => {}
        ("prefer", None) => host.prefer.push(preferred_ip(value)),
        ("notify", block) => {
            host.config.push(read_notify(block.unwrap_or(setting.value.as_slice()), report, file))
        }
        ("mature", _) => {
            if let Some(delay) = duration_to_millis(value, 0, 600_000) {
                host.settings.push(ConfigSetting::new("start_delay", delay));
            }
        }
        ("arp-cache", _) => {
            if let Some(millis) = duration_to_millis(value, 0, 86_400_000) {
                host.config.push(ConfigSetting::new("arp_cache", millis / 1000));
            }
        }
        ("rundynamic", _) => {
            report.note(format!("{file_name}:{line}: `{value}` is no longer called; use `notify` instead"));
            host.ignored_settings.push(IgnoredSetting { text: format!("{key} {value}"), reason: NO_MODULES });
        }
        _ => {
            host.ignored_settings.push(IgnoredSetting { text: key.to_owned(), reason: why_ignored(&lower) });

            for Token { line, text } in setting.tokens {
                if parse_address(split_interface(text).1).is_some() {
                    let why = "not inside `VirtualInterfaces`";
                    report.lost_address(format!("{file_name}:{line}: {text} is not imported: {why}"));
                }
            }
        }
    }
}

/// Returns why flip ignores a setting, whose key is given in lower case.
fn why_ignored(key: &str) -> &'static str {
    match key {
        "spread" | "spreadretryinterval" | "group" => "flip does not use Spread",
        "control" => "`flip status` finds the socket automatically",
        "balance" => {
            "flip distributes items evenly, and rebalances them as soon as a server returns (`failback`)"
        }
        "moduledir" | "perluse" | "perluselib" => NO_MODULES,
        "logfacility" => "flip logs to standard error, at the level set by `log_level`",
        _ => super::UNKNOWN_SETTING,
    }
}

/// Splits `eth0:10.0.0.9/24` into interface and address, and drops a network suffix such as `n24`.
fn split_interface(word: &str) -> (Option<&str>, &str) {
    let (interface, ip) = word.split_once(':').map_or((None, word), |(interface, ip)| (Some(interface), ip));
    (interface, ip.split('n').next().unwrap_or(ip))
}

fn preferred_ip(word: &str) -> String {
    split_interface(word).1.split('/').next().unwrap_or_default().to_owned()
}

/// Reads the tokens in `VirtualInterfaces`. Addresses in braces form one group, and every other
/// address is a group of its own.
fn read_groups(block: &[Token], file: &SourceFile, report: &mut ImportMessages) -> Vec<AddressGroup> {
    let mut groups = Vec::new();
    let mut group: Option<AddressGroup> = None;
    for Token { line, text } in block {
        match *text {
            "{" => group = Some(AddressGroup::default()),
            "}" => {
                if let Some(group) = group.take() {
                    groups.push(group);
                }
            }
            word => {
                let location = format!("{}:{line}", file.path.display());
                let (interface, ip) = split_interface(word);
                let interface = interface.map(str::to_owned);
                let mut comments = Vec::new();
                let ip = match parse_address(ip) {
                    Some(address) => format_address(address),
                    None => {
                        report.invalid_address(word, &location, "eth0:10.0.0.9/24", &mut comments);
                        word.to_owned()
                    }
                };

                let addresses = vec![GroupAddress { ip, interface, location }];
                match &mut group {
                    Some(group) => {
                        group.addresses.extend(addresses);
                        group.comments.extend(comments);
                    }
                    None => groups.push(AddressGroup { comments, prefer: Vec::new(), addresses }),
                }
            }
        }
    }

    if let Some(group) = group {
        groups.push(group);
    }
    groups
}

/// Reads `notify`: the hosts and networks that get ARP announcements when an address moves.
fn read_notify(words: &[Token], report: &mut ImportMessages, file: &SourceFile) -> ConfigSetting {
    let mut targets = Vec::new();
    let mut comments = Vec::new();
    let mut words = words.iter();
    while let Some(Token { line, text: word }) = words.next() {
        match word.to_ascii_lowercase().as_str() {
            "arp-cache" => targets.push(json!("arp-cache")),
            "none" => {}
            "throttle" => {
                let rate = words.next().map_or("", |token| token.text);
                comments
                    .push_unique(format!("throttle {rate}: use the global setting `announce_rate` instead."));
            }
            "ping" => comments
                .push_unique("ping: announcing addresses with ICMP echo requests is not supported.".into()),
            _ => match parse_notify_target(split_interface(word).1) {
                Some(net) => targets.push(json!(net)),
                None => {
                    report.note(format!("{}:{line}: flip cannot notify `{word}`", file.path.display()));
                    comments
                        .push_unique(format!("{word} is omitted: expected a network of up to 4096 hosts."));
                }
            },
        }
    }

    if let Some(omitted) = limit_notify_targets(&mut targets) {
        report.note(format!("{}: {omitted}", file.path.display()));
        comments.push_unique(format!("{omitted}."));
    }
    ConfigSetting { comments, key: "notify", value: targets.into() }
}
