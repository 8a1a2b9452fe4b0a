//! Parses the key `join`, which lists the seeds.

use std::net::IpAddr;
use std::str::FromStr;

use crate::config::DEFAULT_PORT;
use crate::config::problem::Problems;
use crate::config::raw::JsonNode;

/// The address of a member, as written in a config: `web1`, `10.0.0.1:2201` or `[fd00::4]:2201`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeedAddress {
    /// A host name or an address.
    pub host: String,
    /// Its port; 2200 unless it is given.
    pub port: u16,
}

impl FromStr for SeedAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(ip) = without_brackets(text).parse::<IpAddr>() {
            return Ok(Self { host: ip.to_string(), port: DEFAULT_PORT });
        }

        let (host, port) = match text.rsplit_once(':') {
            Some((host, digits)) => {
                let Ok(port) = digits.parse() else {
                    return Err(format!("`{digits}` is not a valid port; expected HOST or HOST:PORT"));
                };
                (host, port)
            }
            None => (text, DEFAULT_PORT),
        };

        let host = without_brackets(host);
        if host.is_empty() {
            return Err("expected HOST or HOST:PORT".to_owned());
        }
        Ok(Self { host: host.to_owned(), port })
    }
}

fn without_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

pub(in crate::config) fn read_seeds(node: &JsonNode, problems: &mut Problems) -> Option<Vec<SeedAddress>> {
    let elements = match node.value {
        jsonc_parser::ast::Value::StringLit(_) => vec![node.clone()],
        _ => node.elements("a list of servers, such as [\"10.0.0.1\"]", problems)?,
    };

    let mut seeds = Vec::new();
    for element in elements {
        let Some(text) = element.text("a server's address (HOST or HOST:PORT)", problems) else { continue };
        match text.value.parse() {
            Ok(seed) => seeds.push(seed),
            Err(why) => problems.error_without_help(&text.at, &why),
        }
    }
    Some(seeds)
}
