//! The arguments of `flip init`. Each value prints as it is typed, for the other servers' command.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use flip_core::config::is_host_name;

use super::DEFAULT_CONFIG_PATH;
use super::values::KeyValueArg;
use crate::shared::service::is_unit_name;

#[derive(Debug, Args)]
pub struct InitArgs {
    /// The servers that may hold the items: NAME=IP, or a host name that all of them resolve.
    /// Default with --script: a, b and c on this machine, with `cluster.json` in the current
    /// folder.
    #[arg(value_name = "SERVER", required_unless_present = "script", value_delimiter = ',')]
    pub servers: Vec<NewServerArg>,
    /// A server that only votes, such as a third one beside two.
    #[arg(long = "arbiter", value_name = "SERVER", value_delimiter = ',', requires = "servers")]
    pub arbiters: Vec<NewServerArg>,
    /// An unused address that moves between the servers. May be repeated.
    #[arg(long = "address", value_name = "IP[/PREFIX]", value_delimiter = ',', requires = "servers",
        required_unless_present_any = ["script", "join", "units"])]
    pub addresses: Vec<String>,
    /// A unit of systemd that runs on one server, together with the addresses. May be repeated: the
    /// units start in this order. The service gets the name of the last one.
    #[arg(long = "unit", value_name = "UNIT", value_delimiter = ',', requires = "servers", value_parser = parse_unit)]
    pub units: Vec<String>,
    /// A Lua script that starts and stops an item. It goes into the folder `scripts` beside the
    /// config. If there is no such file, you get a script to begin with.
    #[arg(long, value_name = "FILE")]
    pub script: Option<ScriptArg>,
    /// A health check that runs every second: a URL, tcp:PORT, or the absolute path of a program.
    /// May be repeated.
    #[arg(long = "check", value_name = "CHECK")]
    pub checks: Vec<CheckArg>,
    /// The interface for the addresses. Default: on each server, the one in their network (`auto`).
    #[arg(long, value_name = "NAME")]
    pub interface: Option<String>,
    /// With only two servers: the address that each pings to test its own network, or `none`.
    /// Default: the gateway, if it answers.
    #[arg(long, value_name = "IP")]
    pub witness: Option<WitnessArg>,
    /// Takes the cluster's key from this file, or from standard input for `-`. Default: the key
    /// beside the config, or a new one.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// The config to write. The key goes into the file `key` beside it.
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_CONFIG_PATH)]
    pub config: PathBuf,
    /// Writes the short file with which SERVER joins the cluster of these servers. `flip server
    /// add` prints the whole command.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',',
        conflicts_with_all = ["arbiters", "addresses", "units", "script", "checks", "witness"])]
    pub join: Vec<String>,
    /// With --join: the systems whose items the server may hold.
    #[arg(long, value_name = "LIST", value_delimiter = ',', requires = "join")]
    pub systems: Vec<String>,
    /// With --join: another key of the file, such as cluster_id=office.
    #[arg(long = "set", value_name = "KEY=VALUE", requires = "join")]
    pub settings: Vec<KeyValueArg>,
}

impl InitArgs {
    /// Returns whether the cluster is for trying a script on this machine.
    pub const fn is_on_loopback(&self) -> bool {
        self.servers.is_empty()
    }

    /// Returns the servers that may hold items.
    pub fn holders(&self) -> Vec<NewServerArg> {
        if !self.is_on_loopback() {
            return self.servers.clone();
        }

        let on_loopback = |(id, n): (&str, u8)| NewServerArg { id: id.into(), host: format!("127.0.0.{n}") };
        ["a", "b", "c"].into_iter().zip(1..).map(on_loopback).collect()
    }
}

fn parse_unit(text: &str) -> Result<String, String> {
    if !is_unit_name(text) {
        return Err("expected the name of one unit, such as nginx or srv-db.mount".to_owned());
    }
    Ok(text.to_owned())
}

/// The script of a new cluster.
#[derive(Clone, Debug)]
pub struct ScriptArg {
    /// The file as it was typed, which need not exist.
    pub path: PathBuf,
    /// Its name without `.lua`, which is also that of its system.
    pub name: String,
}

impl FromStr for ScriptArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let file = text.rsplit('/').next().unwrap_or(text);
        let name = file.strip_suffix(".lua").unwrap_or(file);

        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "_-".contains(letter);
        if name.is_empty() || !name.chars().all(is_plain) {
            return Err(
                "expected a file such as job.lua, with letters, digits, _ and - in its name".to_owned()
            );
        }
        Ok(Self { path: text.into(), name: name.to_owned() })
    }
}

/// A server of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewServerArg {
    pub id: String,
    /// An IP address or a host name.
    pub host: String,
}

impl FromStr for NewServerArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (id, host) = match text.split_once('=') {
            Some(named) => named,
            None if is_host_name(text) => (text.split('.').next().unwrap_or(text), text),
            None => ("", text),
        };

        if id.is_empty() || !(host.parse::<IpAddr>().is_ok() || is_host_name(host)) {
            return Err("expected NAME=IP, as in web1=10.0.0.1, or a host name".to_owned());
        }
        Ok(Self { id: id.to_owned(), host: host.to_owned() })
    }
}

impl fmt::Display for NewServerArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.id, self.host)
    }
}

/// A health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckArg {
    Http(String),
    Tcp(u16),
    Exec(String),
}

impl FromStr for CheckArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.starts_with("http://") || text.starts_with("https://") {
            return Ok(Self::Http(text.to_owned()));
        }
        if text.starts_with('/') {
            return Ok(Self::Exec(text.to_owned()));
        }

        let port = text.strip_prefix("tcp:").and_then(|port| port.parse().ok());
        port.map(Self::Tcp).ok_or_else(|| {
            "expected a URL such as http://127.0.0.1/, a port such as tcp:443, or the absolute path of a program"
                .to_owned()
        })
    }
}

impl fmt::Display for CheckArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(text) | Self::Exec(text) => f.write_str(text),
            Self::Tcp(port) => write!(f, "tcp:{port}"),
        }
    }
}

/// The witness of two servers, or the choice to have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WitnessArg(pub Option<IpAddr>);

impl FromStr for WitnessArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self(None));
        }
        text.parse().map(|ip| Self(Some(ip))).map_err(|_| "expected an IP address, or none".to_owned())
    }
}

impl fmt::Display for WitnessArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(ip) => ip.fmt(f),
            None => f.write_str("none"),
        }
    }
}
