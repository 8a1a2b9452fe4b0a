//! Finds the interface, the address and the witness for `flip init` in this host's network.

use std::fmt::Write as _;
use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use flip_core::config::{Config, Interface, IpItemAddress};
use flip_systems::internal::interfaces;
use flip_systems::internal::udp::is_local_address;
use flip_systems::internal::witness::Witness;

use crate::cli::WitnessArg;
use crate::shared::runtime;

const PING_COUNT: u16 = 3;
const PING_TIMEOUT: Duration = Duration::from_millis(500);

fn addresses(config: &Config) -> impl Iterator<Item = &IpItemAddress> {
    let items = config.systems.iter().flat_map(|system| &system.items);
    items.flat_map(|item| &item.ip).flat_map(|ip| &ip.parts)
}

/// Makes sure that `auto` finds an interface for each address, and returns a line about each.
pub(super) fn find_interfaces(config: &Config) -> Result<String> {
    let present =
        interfaces::interfaces().context("cannot list the interfaces; name one with --interface")?;

    let mut lines = String::new();
    for part in addresses(config).filter(|part| part.interface == Interface::Auto) {
        let ip = part.net.addr();
        match interfaces::with_network_of(&present, ip)[..] {
            [name] => writeln!(lines, "{ip} is in the network of {name}.")?,
            [] if present.iter().flat_map(|nic| &nic.addresses).any(|own| own.addr() == ip) => {
                bail!("{ip} is this host's own address, so nothing was written. Choose an unused one")
            }
            [] => {
                let of_family = |net: &&ipnet::IpNet| net.addr().is_ipv4() == ip.is_ipv4();
                let networks = present.iter().flat_map(|nic| {
                    nic.addresses.iter().filter(of_family).map(|net| format!("{net} on {}", nic.name))
                });
                bail!(
                    "{ip} is in no network of this host ({}), so nothing was written. Correct the address, or \
                     give it a prefix and name its interface with --interface",
                    networks.collect::<Vec<_>>().join(", ")
                );
            }
            ref names => bail!(
                "{ip} is in the network of {}, so nothing was written. Choose one with --interface",
                names.join(" and of ")
            ),
        }
    }
    Ok(lines)
}

/// Returns the address of this host that a server's IP address or host name means. A command that
/// is typed on the wrong host fails here.
pub(super) fn own_address(host: &str) -> Result<IpAddr> {
    let resolved = (host, 0).to_socket_addrs().with_context(|| format!("cannot resolve {host}"))?;
    let own = resolved.map(|addr| addr.ip()).filter(|ip| is_local_address(*ip));

    // Debian resolves a host's own name to 127.0.1.1, at which no other server reaches it.
    let is_name = host.parse::<IpAddr>().is_err();
    let mut usable = own.filter(|ip| !is_name || !ip.is_loopback());
    usable.next().with_context(|| {
        format!("{host} is no address of this host, so nothing was written. Type this on the new server")
    })
}

/// The witness of two servers, and what it means for the operator.
pub(super) struct WitnessChoice {
    pub(super) ip: Option<IpAddr>,
    pub(super) explanation: String,
}

/// Takes the given witness, or else the gateway. A gateway that ignores pings is no witness, because
/// neither server would ever take over.
pub(super) fn choose_witness(given: Option<WitnessArg>, config: &Config) -> WitnessChoice {
    let ip = match given {
        Some(WitnessArg(Some(ip))) => ip,
        Some(WitnessArg(None)) => return without_witness("There is no witness"),
        None => match outside_gateway(config) {
            Some(gateway) => gateway,
            None => return without_witness("There is no gateway that could be the witness"),
        },
    };

    let explanation = match ping(ip) {
        Ok(()) => format!(
            "It does so only while the witness {ip} answers its pings. If both servers reach the witness\n\
             but not each other, both hold the addresses."
        ),
        Err(error) if given.is_some() => format!(
            "It does so only while the witness {ip} answers its pings, and that has failed ({error}).\n\
             Until the witness answers, nothing fails over."
        ),
        Err(error) => return without_witness(&format!("The gateway {ip} cannot be the witness ({error})")),
    };
    WitnessChoice { ip: Some(ip), explanation }
}

fn without_witness(why: &str) -> WitnessChoice {
    let explanation = format!(
        "{why}, so both servers hold the addresses\n\
         whenever they lose each other. An address that always answers pings makes that rarer (--witness)."
    );
    WitnessChoice { ip: None, explanation }
}

/// Returns a default gateway that is neither a server nor one of the addresses that move.
fn outside_gateway(config: &Config) -> Option<IpAddr> {
    let servers = config.servers.iter().map(|server| server.addr.ip());
    let own: Vec<_> = servers.chain(addresses(config).map(|part| part.net.addr())).collect();
    interfaces::default_gateways().ok()?.into_iter().find(|gateway| !own.contains(gateway))
}

fn ping(ip: IpAddr) -> io::Result<()> {
    runtime()?.block_on(async {
        let socket = Witness::open(ip)?;
        for nonce in 0..PING_COUNT {
            socket.ping(nonce);
            if let Ok(answer) = tokio::time::timeout(PING_TIMEOUT, socket.answered()).await {
                return answer.map(drop);
            }
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "no answer to a ping"))
    })
}
