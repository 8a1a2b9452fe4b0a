//! Derives the `servers` of the cluster from the keepalived hosts.
//!
//! A host's address comes from its `unicast_src_ip` or `mcast_src_ip`, or else from the
//! `unicast_peer` lists of the other hosts. A peer without a file of its own becomes a server too.

use std::collections::HashSet;
use std::net::IpAddr;

use super::host::KeepalivedHost;
use crate::import::model::ImportedServer;
use crate::import::source::{SourceFile, sanitize_id};
use crate::import::{ImportMessages, PushUnique};

/// Gives each host an id of its own. Files that were copied from a sample share a `router_id`.
pub fn assign_unique_ids(hosts: &mut [KeepalivedHost], report: &mut ImportMessages) {
    let ids: Vec<_> = hosts.iter().map(|host| host.id.clone()).collect();
    let mut used: Vec<String> = Vec::new();
    for (at, host) in hosts.iter_mut().enumerate() {
        let duplicate = ids.iter().enumerate().find(|(other, id)| *other != at && **id == ids[at]);
        if let Some((other, id)) = duplicate {
            // Only the first host with this id reports the duplicate.
            if other > at {
                report.note(format!("duplicate router_id {id}; using the config file names as server names"));
            }
            host.id = SourceFile { path: host.file.clone().into(), text: String::new() }.guess_server_id();
        }

        let base = host.id.clone();
        let mut number = 2;
        while used.contains(&host.id) {
            host.id = sanitize_id(&format!("{base}-{number}"));
            number += 1;
        }
        used.push(host.id.clone());
    }
}

/// The addresses that the files of all hosts name.
struct KnownAddresses {
    virtual_ips: HashSet<IpAddr>,
    own_ips: HashSet<IpAddr>,
}

impl KnownAddresses {
    /// Returns whether the other servers could reach a server at this address.
    fn is_usable_server_ip(&self, ip: IpAddr) -> bool {
        let link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        !link_local && !ip.is_loopback() && !self.virtual_ips.contains(&ip)
    }
}

/// Returns the servers in the order of the files, and then those that are only named as peers.
pub fn build_servers(hosts: &[KeepalivedHost], report: &mut ImportMessages) -> Vec<ImportedServer> {
    let mut known = KnownAddresses {
        virtual_ips: hosts.iter().flat_map(|host| &host.virtual_ips).copied().collect(),
        own_ips: hosts.iter().flat_map(|host| &host.own_ips).copied().collect(),
    };

    let mut servers: Vec<ImportedServer> = Vec::new();
    for host in hosts {
        let server = server_for_host(host, &known, &servers);
        servers.push(server);
    }

    for (at, server) in servers.iter_mut().enumerate() {
        if server.ip.is_none()
            && let Some(ip) = infer_address(hosts, at, &known)
        {
            server.ip = Some(ip);
            known.own_ips.insert(ip);
        }
    }

    add_peer_only_servers(hosts, &known, &mut servers, report);
    servers
}

/// Infers the address of the host at index `at`. A host does not list itself as a peer, so its
/// address is a peer that other hosts list and this host does not. Returns `None` unless exactly
/// one address fits.
fn infer_address(hosts: &[KeepalivedHost], at: usize, known: &KnownAddresses) -> Option<IpAddr> {
    let candidates: HashSet<IpAddr> = hosts
        .iter()
        .enumerate()
        .filter(|(other, _)| *other != at)
        .flat_map(|(_, other)| other.peers.iter().copied())
        .filter(|ip| known.is_usable_server_ip(*ip) && !known.own_ips.contains(ip))
        .filter(|ip| !hosts[at].peers.contains(ip))
        .collect();
    if candidates.len() == 1 { candidates.into_iter().next() } else { None }
}

/// Returns the server for a host, with the first usable source address as its `ip`. `before` are
/// the servers of the earlier hosts.
fn server_for_host(
    host: &KeepalivedHost,
    known: &KnownAddresses,
    before: &[ImportedServer],
) -> ImportedServer {
    let mut server = ImportedServer { id: host.id.clone(), ..ImportedServer::default() };
    for &ip in &host.own_ips {
        let file = &host.file;
        if let Some(other) = before.iter().find(|server| server.ip == Some(ip)) {
            server.comments.push_unique(format!("{ip} in {file} is already the address of {}.", other.id));
        } else if !known.is_usable_server_ip(ip) {
            let why = "cannot be the `ip` of a server";
            server.comments.push_unique(format!("The source address {ip} in {file} {why}."));
        } else if server.ip.is_none() {
            server.ip = Some(ip);
        } else {
            server.comments.push_unique(format!("Ignoring the additional source address {ip} in {file}."));
        }
    }
    server
}

/// Adds the servers that are only known as peers.
fn add_peer_only_servers(
    hosts: &[KeepalivedHost],
    known: &KnownAddresses,
    servers: &mut Vec<ImportedServer>,
    report: &mut ImportMessages,
) {
    let mut seen = known.own_ips.clone();
    let mut added_ids: Vec<String> = Vec::new();
    for unit in hosts.iter().flat_map(|host| &host.units) {
        let mut peers = Vec::new();
        for &ip in &unit.peers {
            if seen.insert(ip) {
                peers.push(ip);
            }
        }

        if !added_ids.is_empty() && added_ids.len() == peers.len() {
            // This instance has as many new peers as servers were added so far. Assume that these
            // are the same servers, with their addresses in another network.
            for (ip, id) in peers.iter().zip(&added_ids) {
                if let Some(server) = servers.iter_mut().find(|server| server.id == *id) {
                    let instance = &unit.name;
                    let comment =
                        format!("Peer {ip} of {instance} is assumed to be another address of this server.");
                    server.comments.push_unique(comment);
                }
            }
            continue;
        }

        for ip in &peers {
            let id = sanitize_id(&ip.to_string());
            report.note(format!(
                "replace the id {id} with the host name: the imported files list this server only as a peer"
            ));
            let comments = vec![
                "The imported files list this server only as a peer. Replace its id with its host name, here \
                 and in the items.".into(),
            ];
            let ip = known.is_usable_server_ip(*ip).then_some(*ip);
            servers.push(ImportedServer { comments, id: id.clone(), ip, interface: None });
            added_ids.push(id);
        }
    }
}
