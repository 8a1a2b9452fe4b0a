//! Imports keepalived.conf, of one host or of several. keepalived has one file for each host, while
//! flip has one config for all servers. So each host is read alone, and the results are merged:
//!
//! 1. `lines` preprocesses a file as one host would. A line that begins with `@NAME` applies only
//!    to that host, so one file may describe several hosts.
//! 2. `blocks` parses the lines into a tree.
//! 3. `host` reads the tree into a `KeepalivedHost`, with its VRRP instances and scripts.
//! 4. `merge` combines all hosts into an `ImportedCluster`.

mod address;
mod blocks;
mod checks;
mod drafts;
mod garp;
mod host;
mod include;
mod instance;
mod items;
mod lines;
mod merge;
mod missing_values;
mod notify;
mod repeat;
mod routing;
mod scripts;
mod servers;
mod settings;
mod strays;
mod sync_group;
mod tokens;
mod tracking;
mod union;
mod unit;
mod unsupported;

use anyhow::Result;

use super::ImportMessages;
use super::model::ImportedCluster;
use super::source::{SourceFile, sanitize_id};
use host::KeepalivedHost;

/// Reads the files of all hosts.
pub fn read(files: &[SourceFile], report: &mut ImportMessages) -> Result<ImportedCluster> {
    let mut hosts: Vec<KeepalivedHost> = Vec::new();
    for (at, file) in files.iter().enumerate() {
        // A first pass, for no host in particular, finds the names in the `@host` lines.
        let named = lines::read(file, "")?.hosts;
        if files[..at].iter().any(|other| other.text == file.text) && !named.is_empty() {
            continue; // The same file for all hosts, with `@host` lines.
        }

        for name in hosts_of_file(file, named, files.len()) {
            hosts.push(read_host(file, name, report)?);
        }
    }

    for host in hosts.iter().filter(|host| host.units.is_empty()) {
        report.note(format!("{} has no vrrp_instance: no addresses to import", host.file));
    }
    servers::assign_unique_ids(&mut hosts, report);
    Ok(merge::merge(hosts, report))
}

/// Returns the hosts that a file describes, given the names in its `@host` lines.
fn hosts_of_file(file: &SourceFile, named: Vec<String>, file_count: usize) -> Vec<Option<String>> {
    // With several files, a file whose path names one of those hosts describes only that host.
    // Any other file describes all the hosts that it names.
    let named_by_path = named.iter().find(|name| **name == file.guess_server_id()).cloned();
    let mut names: Vec<Option<String>> = match named_by_path {
        Some(name) if file_count > 1 => vec![Some(name)],
        _ => named.into_iter().map(Some).collect(),
    };

    // `None` is a host that no `@host` line matches. It exists if the file has no such lines,
    // or if the only file names a single host, which then must have a peer.
    if names.is_empty() || (names.len() == 1 && file_count == 1) {
        names.push(None);
    }
    names
}

/// Reads a file as the host with this name does.
fn read_host(file: &SourceFile, name: Option<String>, report: &mut ImportMessages) -> Result<KeepalivedHost> {
    let mut lines = lines::read(file, name.as_deref().unwrap_or_default())?;
    let mut blocks = blocks::parse(&lines.lines, &mut lines.problems);
    missing_values::remove(&mut blocks, report);
    let mut host = host::read(&blocks, file.path.display().to_string(), report);
    strays::report_stray_addresses(&blocks, &mut host, report);

    for missing in lines.missing_includes {
        host.comments.push(format!("{missing}. Addresses in those files are not imported."));
        report.lost_address(missing);
    }
    for problem in lines.problems {
        host.comments.push(problem.clone());
        report.note(problem);
    }

    let given_id = name.as_deref().or(host.router_id.as_deref());
    host.id = given_id.map_or_else(|| file.guess_server_id(), sanitize_id);
    Ok(host)
}
