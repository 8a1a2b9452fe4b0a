//! Reads which interfaces the host's firewall names, from nftables.
//!
//! `iptables` writes such rules as well, unless it is the legacy one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::linux::nftables::{Nftables, attributes};

/// Messages of nf_tables.h.
const NFT_MSG_GETCHAIN: u16 = 4;
const NFT_MSG_GETRULE: u16 = 7;
const NFT_MSG_GETSETELEM: u16 = 13;
/// The hook of packets for this host, and the policy that drops them (netfilter.h).
const NF_INET_LOCAL_IN: [u8; 4] = 1u32.to_be_bytes();
const NF_DROP: [u8; 4] = 0u32.to_be_bytes();
/// The key of `meta iifname`.
const NFT_META_IIFNAME: [u8; 4] = 6u32.to_be_bytes();

/// A table: its protocol family and its name.
type NftTableId = (u8, Vec<u8>);

/// Returns the names of interfaces in the rules of a firewall that drops all other packets for this
/// host. A name that ends with `*` stands for all that begin so. Needs CAP_NET_ADMIN.
///
/// # Errors
/// When the kernel has no nftables, or refuses.
pub(crate) fn named_interfaces() -> io::Result<BTreeSet<String>> {
    let mut kernel = Nftables::open()?;
    let mut strict = BTreeSet::new();
    kernel.dump(NFT_MSG_GETCHAIN, None, |family, chain| {
        let of = |kind| attributes(chain).find(|(found, _)| *found == kind).map(|(_, value)| value);
        let at = of(4).and_then(|hook| attributes(hook).find(|(kind, _)| *kind == 1));
        if at.map(|(_, hook)| hook) == Some(&NF_INET_LOCAL_IN) && of(5) == Some(&NF_DROP) {
            strict.extend(of(1).map(|table| (family, table.to_vec())));
        }
    })?;
    if strict.is_empty() {
        return Ok(BTreeSet::new());
    }
    let (mut names, mut sets) = (BTreeSet::new(), BTreeSet::new());
    kernel.dump(NFT_MSG_GETRULE, None, |family, rule| {
        let parts: BTreeMap<_, _> = attributes(rule).collect();
        let (Some(table), Some(steps)) = (parts.get(&1), parts.get(&4)) else { return };
        let table: NftTableId = (family, table.to_vec());
        if strict.contains(&table) {
            read_rule(steps, &table, &mut names, &mut sets);
        }
    })?;
    for (table, set) in sets {
        kernel.dump(NFT_MSG_GETSETELEM, Some((table.0, &table.1, &set)), |_, elements| {
            let lists = attributes(elements).filter(|(kind, _)| *kind == 3);
            for (_, element) in lists.flat_map(|(_, list)| attributes(list)) {
                let key = attributes(element).find(|(kind, _)| *kind == 1);
                names.extend(key.and_then(|(_, key)| Some(interface_name(attributes(key).next()?.1))));
            }
        })?;
    }
    Ok(names)
}

/// Finds the names with which a rule compares the interface of a packet, and the sets of such
/// names.
fn read_rule(
    steps: &[u8],
    table: &NftTableId,
    names: &mut BTreeSet<String>,
    sets: &mut BTreeSet<(NftTableId, Vec<u8>)>,
) {
    let mut has_name = false;
    for (_, step) in attributes(steps) {
        let parts: BTreeMap<_, _> = attributes(step).collect();
        let (Some(kind), Some(data)) = (parts.get(&1), parts.get(&2)) else { continue };
        let data: BTreeMap<_, _> = attributes(data).collect();
        match *kind {
            b"meta\0" => has_name = data.get(&2) == Some(&NFT_META_IIFNAME.as_slice()),
            b"cmp\0" if has_name => {
                let value = data.get(&3).and_then(|value| attributes(value).next());
                names.extend(value.map(|(_, value)| interface_name(value)));
            }
            b"lookup\0" if has_name => sets.extend(data.get(&1).map(|set| (table.clone(), set.to_vec()))),
            _ => {}
        }
    }
}

/// Returns the name in a value. One without an end stands for all that begin so.
fn interface_name(value: &[u8]) -> String {
    let end = value.iter().position(|byte| *byte == 0);
    let text = String::from_utf8_lossy(&value[..end.unwrap_or(value.len())]).into_owned();
    if end.is_some() { text } else { text + "*" }
}
