//! Reads from nftables which interfaces the host's firewall names.
//!
//! The host check (`host::findings`) uses the names to warn about items with a virtual MAC address.
//! Packets for such an item arrive on a macvlan link, so a firewall that drops by default and
//! admits only the parent interface would block them.
//!
//! This includes rules made with `iptables`, except with its legacy backend.

use std::collections::BTreeSet;
use std::io;

use libc::{NFNL_SUBSYS_NFTABLES, c_int};

use crate::linux::netfilter_attributes::*;
use crate::linux::netlink_socket::{attributes, find_attribute, put_attribute};
use crate::linux::nftables::{Nftables, message_type};

const GET_CHAINS: u16 = message_type(NFNL_SUBSYS_NFTABLES, libc::NFT_MSG_GETCHAIN);
const GET_RULES: u16 = message_type(NFNL_SUBSYS_NFTABLES, libc::NFT_MSG_GETRULE);
const GET_SET_ELEMENTS: u16 = message_type(NFNL_SUBSYS_NFTABLES, libc::NFT_MSG_GETSETELEM);

/// A table: its protocol family and its name.
type NftTableId = (u8, Vec<u8>);

/// The operand of an `iifname` match in a rule.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum InterfaceMatch {
    Name(String),
    Set(NftTableId, Vec<u8>),
}

/// Returns the interface names in the rules of all tables that have an input chain with policy
/// drop. A name that ends with `*` is a prefix. Needs CAP_NET_ADMIN.
///
/// # Errors
/// When the kernel has no nftables, or refuses.
pub(crate) fn named_interfaces() -> io::Result<BTreeSet<String>> {
    let mut kernel = Nftables::open()?;
    let mut names = BTreeSet::new();
    let dropping_tables = kernel.dump(GET_CHAINS, 0, |_| {}, table_if_dropping_input)?;
    if dropping_tables.is_empty() {
        return Ok(names);
    }

    let rules = kernel.dump(
        GET_RULES,
        0,
        |_| {},
        |family, rule| interface_matches(family, rule, &dropping_tables),
    )?;
    // Each set is read once, however many rules use it.
    let matches: BTreeSet<_> = rules.into_iter().flatten().collect();
    for found in matches {
        match found {
            InterfaceMatch::Name(name) => {
                names.insert(name);
            }
            InterfaceMatch::Set(table, set) => names.extend(read_set(&mut kernel, &table, &set)?),
        }
    }
    Ok(names)
}

/// Returns the interface names in a set.
fn read_set(kernel: &mut Nftables, table: &NftTableId, set: &[u8]) -> io::Result<Vec<String>> {
    let (family, table_name) = table;
    let lists = kernel.dump(
        GET_SET_ELEMENTS,
        *family,
        |request| {
            put_attribute(request, NFTA_SET_ELEM_LIST_TABLE, table_name);
            put_attribute(request, NFTA_SET_ELEM_LIST_SET, set);
        },
        |_, list| names_in_set(list),
    )?;
    Ok(lists.into_iter().flatten().collect())
}

/// Returns the table of a chain, if it is an input chain with policy drop.
fn table_if_dropping_input(family: u8, chain: &[u8]) -> Option<NftTableId> {
    let hook = find_attribute(chain, NFTA_CHAIN_HOOK)?;
    let table = find_attribute(chain, NFTA_CHAIN_TABLE)?;
    let is_input = has_int(hook, NFTA_HOOK_HOOKNUM, libc::NF_INET_LOCAL_IN);
    let drops = has_int(chain, NFTA_CHAIN_POLICY, libc::NF_DROP);
    (is_input && drops).then(|| (family, table.to_vec()))
}

/// Returns what a rule compares `iifname` with; `None` if the rule is in none of these tables.
fn interface_matches(family: u8, rule: &[u8], tables: &[NftTableId]) -> Option<Vec<InterfaceMatch>> {
    let table = (family, find_attribute(rule, NFTA_RULE_TABLE)?.to_vec());
    if !tables.contains(&table) {
        return None;
    }

    // A `meta` expression loads a value, and the expressions after it compare that value.
    let mut matches = Vec::new();
    let mut is_iifname = false;
    for (_, expression) in attributes(find_attribute(rule, NFTA_RULE_EXPRESSIONS)?) {
        let Some(data) = find_attribute(expression, NFTA_EXPR_DATA) else { continue };
        match find_attribute(expression, NFTA_EXPR_NAME) {
            Some(b"meta\0") => is_iifname = has_int(data, NFTA_META_KEY, libc::NFT_META_IIFNAME),
            Some(b"cmp\0") if is_iifname => {
                if let Some(name) = interface_name(data, NFTA_CMP_DATA) {
                    matches.push(InterfaceMatch::Name(name));
                }
            }
            Some(b"lookup\0") if is_iifname => {
                if let Some(set) = find_attribute(data, NFTA_LOOKUP_SET) {
                    matches.push(InterfaceMatch::Set(table.clone(), set.to_vec()));
                }
            }
            _ => {}
        }
    }
    Some(matches)
}

fn names_in_set(list: &[u8]) -> Option<Vec<String>> {
    let elements = attributes(find_attribute(list, NFTA_SET_ELEM_LIST_ELEMENTS)?);
    Some(elements.filter_map(|(_, element)| interface_name(element, NFTA_SET_ELEM_KEY)).collect())
}

fn has_int(attributes: &[u8], kind: u16, value: c_int) -> bool {
    find_attribute(attributes, kind) == Some(&value.to_be_bytes())
}

/// Returns the interface name in an attribute. A name without a terminating zero byte is a prefix
/// match, and is returned with a trailing `*`.
fn interface_name(attributes: &[u8], kind: u16) -> Option<String> {
    let value = find_attribute(find_attribute(attributes, kind)?, NFTA_DATA_VALUE)?;
    Some(match value.iter().position(|byte| *byte == 0) {
        Some(end) => String::from_utf8_lossy(&value[..end]).into_owned(),
        None => format!("{}*", String::from_utf8_lossy(value)),
    })
}
