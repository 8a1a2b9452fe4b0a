//! Reads wackamole.conf. The file lists no hosts, because wackamole discovers them through the
//! Spread toolkit. So each imported file becomes one server, named after its path.

use anyhow::bail;
use serde_json::json;

use super::address::{duration_to_millis, format_address, parse, parse_notify_target};
use super::groups::{self, AddressGroup, GroupAddress};
use super::model::{ConfigSetting, ImportedCluster, ImportedServer};
use super::source::SourceFile;
use super::write::comment_ignored_settings;
use super::{ImportMessages, PushUnique};

const NO_CODE: &str = "loadable modules are not supported; use a `notify` program";

/// A word, brace or `=`, and its line.
type WackamoleToken<'a> = (usize, &'a str);

/// The file of one host.
#[derive(Clone, Default)]
struct WackamoleHost {
    groups: Vec<AddressGroup>,
    /// Addresses whose groups this host prefers.
    prefer: Vec<String>,
    settings: Vec<ConfigSetting>,
    config: Vec<ConfigSetting>,
    ignored_settings: Vec<(String, &'static str)>,
}

/// Reads one file for each host. The addresses are merged; other settings come from the first file.
pub fn read(files: &[SourceFile], report: &mut ImportMessages) -> anyhow::Result<ImportedCluster> {
    let mut cluster = ImportedCluster::default();
    let mut first: Option<WackamoleHost> = None;
    for file in files {
        let host = read_host(file, report)?;

        let mut id = file.guess_server_id();
        while cluster.servers.iter().any(|server| server.id == id) {
            id.push_str("-2");
        }

        let first = first.get_or_insert_with(|| host.clone());
        if !first.groups.iter().flat_map(group_ips).eq(host.groups.iter().flat_map(group_ips)) {
            let one = files[0].path.display();
            let two = file.path.display();
            report.note(format!("{one} and {two} have different `VirtualInterfaces`; merging both lists"));
            add_missing_groups(&mut first.groups, host.groups, file);
        }

        // A host prefers a group by naming the group's first address.
        for group in &mut first.groups {
            if group_ips(group).next().is_some_and(|ip| host.prefer.iter().any(|prefer| prefer == ip)) {
                group.prefer.push(id.clone());
            }
        }
        cluster.servers.push(ImportedServer { id, ..ImportedServer::default() });
    }

    let host = first.unwrap_or_default();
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
    let words = tokenize(file)?;
    let mut host = WackamoleHost::default();
    let mut at = 0;
    while at < words.len() {
        at = read_setting(&words, at, file, &mut host, report);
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

/// Splits a file. Braces and `=` need no spaces around them; braces and quotes have to match.
fn tokenize(file: &SourceFile) -> anyhow::Result<Vec<WackamoleToken<'_>>> {
    let name = file.path.display();
    let mut words = Vec::new();
    let mut open = Vec::new();
    for (line, number) in file.text.lines().zip(1..) {
        let mut rest = line.split('#').next().unwrap_or_default().trim_start();
        while let Some(first) = rest.chars().next() {
            let end = match first {
                '{' | '}' | '=' => 1,
                '"' | '\'' => match rest[1..].find(first) {
                    Some(end) => end + 2,
                    None => bail!("{name}:{number}: found `{rest}`, expected a closing quote"),
                },
                _ => rest.find(|c: char| c.is_whitespace() || "{}=".contains(c)).unwrap_or(rest.len()),
            };
            match first {
                '{' => open.push(number),
                '}' if open.pop().is_none() => bail!("{name}:{number}: unmatched `}}`"),
                _ => {}
            }
            words.push((number, rest[..end].trim_matches(['"', '\''])));
            rest = rest[end..].trim_start();
        }
    }

    if let Some(number) = open.pop() {
        bail!("{name}:{number}: this `{{` is never closed");
    }
    Ok(words)
}

/// Reads the setting at token `at`, and returns the index after it.
fn read_setting(
    words: &[WackamoleToken],
    at: usize,
    file: &SourceFile,
    host: &mut WackamoleHost,
    report: &mut ImportMessages,
) -> usize {
    let key = words[at].1;
    let lower = key.to_ascii_lowercase();

    // A setting is `key { block }`, `key = value` or `key value`. `block` has the tokens between
    // the braces, and is empty without braces. `value` and `next` are indexes of tokens.
    let open = words.get(at + 1).is_some_and(|(_, word)| *word == "{");
    let end = if open { closing_brace(words, at + 1) } else { at };
    let block = &words[(at + 2).min(end)..end];
    let value = if words.get(at + 1).is_some_and(|(_, word)| *word == "=") { at + 2 } else { at + 1 };
    let next = if open { end + 1 } else { value + 1 };
    let file_name = file.path.display();
    let text = words.get(value).map_or("", |(_, word)| word);

    match lower.as_str() {
        "virtualinterfaces" | "vifs" | "vips" if open => host.groups.extend(read_groups(block, file, report)),
        "prefer" if open => host.prefer.extend(block.iter().map(|(_, word)| preferred_ip(word))),
        "prefer" if text.eq_ignore_ascii_case("none") => {}
        "prefer" => host.prefer.push(preferred_ip(text)),
        "notify" if open => host.config.push(read_notify(block, report, file)),
        "notify" => host.config.push(read_notify(words.get(value..next).unwrap_or_default(), report, file)),
        "mature" => {
            if let Some(delay) = duration_to_millis(text, 0, 600_000) {
                host.settings.push(ConfigSetting::new("start_delay", delay));
            }
        }
        "arp-cache" => {
            if let Some(millis) = duration_to_millis(text, 0, 86_400_000) {
                host.config.push(ConfigSetting::new("arp_cache", millis / 1000));
            }
        }
        "rundynamic" => {
            let line = words[at].0;
            report.note(format!("{file_name}:{line}: `{text}` is no longer called; use `notify` instead"));
            host.ignored_settings.push((format!("{key} {text}"), NO_CODE));
            // Skip the event, which is two words, such as `on up`.
            return (value + 3).min(words.len());
        }
        _ => {
            host.ignored_settings.push((key.to_owned(), why_ignored(&lower)));

            for (line, word) in &words[at..next.min(words.len())] {
                if parse(split_interface(word).1).is_some() {
                    let why = "not inside `VirtualInterfaces`";
                    report.lost_address(format!("{file_name}:{line}: {word} is not imported: {why}"));
                }
            }
        }
    }
    next
}

/// Returns why flip ignores a setting, whose key is given in lower case.
fn why_ignored(key: &str) -> &'static str {
    match key {
        "spread" | "spreadretryinterval" | "group" => "flip does not use Spread",
        "control" => "`flip status` finds the socket automatically",
        "balance" => {
            "flip distributes items evenly, and rebalances them as soon as a server returns (`failback`)"
        }
        "moduledir" | "perluse" | "perluselib" => NO_CODE,
        "logfacility" => "flip logs to standard error, at the level set by `log_level`",
        _ => super::UNKNOWN_SETTING,
    }
}

/// Returns the index of the brace that closes the one at `open`, or the end.
fn closing_brace(words: &[WackamoleToken], open: usize) -> usize {
    let mut depth = 0;
    for (at, (_, word)) in words.iter().enumerate().skip(open) {
        match *word {
            "{" => depth += 1,
            "}" if depth == 1 => return at,
            "}" => depth -= 1,
            _ => {}
        }
    }
    words.len()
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
fn read_groups(
    block: &[WackamoleToken],
    file: &SourceFile,
    report: &mut ImportMessages,
) -> Vec<AddressGroup> {
    let mut groups = Vec::new();
    let mut group: Option<AddressGroup> = None;
    for (line, word) in block {
        match *word {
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
                let ip = match parse(ip) {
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

fn read_notify(words: &[WackamoleToken], report: &mut ImportMessages, file: &SourceFile) -> ConfigSetting {
    let mut all = Vec::new();
    let mut comments = Vec::new();
    let mut words = words.iter();
    while let Some((line, word)) = words.next() {
        match word.to_ascii_lowercase().as_str() {
            "arp-cache" => all.push(json!("arp-cache")),
            "none" => {}
            "throttle" => {
                let rate = words.next().map_or("", |(_, rate)| rate);
                comments
                    .push_unique(format!("throttle {rate}: use the global setting `announce_rate` instead."));
            }
            "ping" => comments
                .push_unique("ping: announcing addresses with ICMP echo requests is not supported.".into()),
            _ => match parse_notify_target(split_interface(word).1) {
                Some(net) => all.push(json!(net)),
                None => {
                    report.note(format!("{}:{line}: flip cannot notify `{word}`", file.path.display()));
                    comments
                        .push_unique(format!("{word} is omitted: expected a network of up to 4096 hosts."));
                }
            },
        }
    }

    // flip's `notify` takes at most 16 targets.
    all.truncate(16);
    ConfigSetting { comments, key: "notify", value: all.into() }
}
