//! The arguments of `flip init`. Each value prints as it is typed, for the other servers' command.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use flip_core::config::is_host_name;

use super::DEFAULT_CONFIG_PATH;

#[derive(Debug, Args)]
pub struct InitArgs {
    /// The servers that may hold the addresses: NAME=IP, or a host name that all of them resolve.
    #[arg(value_name = "SERVER", required = true, value_delimiter = ',')]
    pub servers: Vec<NewServerArg>,
    /// A server that only votes, such as a third one beside two.
    #[arg(long = "arbiter", value_name = "SERVER", value_delimiter = ',')]
    pub arbiters: Vec<NewServerArg>,
    /// An unused address that moves between the servers. May be repeated.
    #[arg(long = "address", value_name = "IP[/PREFIX]", required = true, value_delimiter = ',')]
    pub addresses: Vec<String>,
    /// A health check that runs every second: a URL, tcp:PORT, or the absolute path of a program.
    #[arg(long, value_name = "CHECK")]
    pub check: Option<CheckArg>,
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
