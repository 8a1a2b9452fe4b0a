//! Values of arguments.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use flip_core::config::is_host_name;
use flip_core::plan::WhatIf;
use flip_core::time::{self, format_duration};
use serde_json::Value;

use crate::shared::api::NewSite;

/// Parses a duration on the command line: `90s`, `30m`, `1h`, or a bare number of seconds.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = text.parse().ok().map(Duration::from_secs).or_else(|| time::parse_duration(text));
    duration.ok_or_else(|| "expected a duration such as 90s, 30m, 1h or 2d".to_owned())
}

/// Returns a parser like [`parse_duration`] for the durations in a range.
pub(super) fn duration_in(
    range: RangeInclusive<Duration>,
) -> impl Fn(&str) -> Result<Duration, String> + Clone {
    move |text| {
        let duration = parse_duration(text)?;
        let (least, most) = (format_duration(*range.start()), format_duration(*range.end()));
        range.contains(&duration).then_some(duration).ok_or(format!("expected {least} to {most}"))
    }
}

/// Like [`parse_duration`], for a period that has a length.
pub(super) fn parse_period(text: &str) -> Result<Duration, String> {
    // The limit keeps the period's end within what a clock of milliseconds can count.
    duration_in(Duration::from_millis(1)..=Duration::from_secs(u64::from(u32::MAX) * 86_400))(text)
        .map_err(|_| "expected a duration above zero, such as 90s, 30m, 1h or 2d".to_owned())
}

/// The port of a site, unless another one is given.
const DEFAULT_SITE_PORT: u16 = 9610;

/// A site on the command line: `dc-1,192.168.0.99,9610`.
impl FromStr for NewSite {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_site(text).ok_or_else(|| "expected NAME,IP,PORT, as in dc-1,192.168.0.99,9610".to_owned())
    }
}

fn parse_site(text: &str) -> Option<NewSite> {
    let parts: Vec<_> = text.split(',').map(str::trim).collect();
    let (name, ip, port) = match parts[..] {
        [name, ip] => (name, ip, DEFAULT_SITE_PORT),
        [name, ip, port] => (name, ip, port.parse().ok()?),
        _ => return None,
    };
    if name.is_empty() {
        return None;
    }

    let ip: IpAddr = ip.trim_matches(['[', ']']).parse().ok()?;
    Some(NewSite { name: name.to_owned(), ip: ip.to_string(), port })
}

/// A tool whose configuration can be imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ImportSource {
    /// The file keepalived.conf.
    Keepalived,
    /// The file vippy.conf.
    Vippy,
    /// The file yaim.yml or yaim.yaml.
    Yaim,
    /// The file wackamole.conf.
    Wackamole,
    /// The environment of LINK: lines of KEY=value.
    Link,
}

impl fmt::Display for ImportSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Keepalived => "keepalived",
            Self::Vippy => "vippy",
            Self::Yaim => "yaim",
            Self::Wackamole => "wackamole",
            Self::Link => "LINK",
        })
    }
}

/// Parses a system and an item to add to it.
pub(super) fn parse_new_item(text: &str) -> Result<WhatIf, String> {
    let names = text.split_once('/').filter(|(system, item)| !system.is_empty() && !item.is_empty());
    let (system, item) = names.ok_or("expected SYSTEM/ITEM, as in ip/192.0.2.7")?;
    Ok(WhatIf::AddItem { system: system.to_owned(), name: item.to_owned() })
}

/// A key of an entry and its value.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyValueArg(pub String, pub Value);

impl FromStr for KeyValueArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => {
                let value = serde_json::from_str(value).unwrap_or_else(|_| value.into());
                Ok(Self(key.to_owned(), value))
            }
            _ => Err("expected KEY=VALUE, as in priority=2 or isolated=drop".to_owned()),
        }
    }
}

/// The address or host name of a server, and its port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPortArg(pub String, pub Option<u16>);

impl FromStr for HostPortArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bare = text.trim_start_matches('[').trim_end_matches(']');
        if let Ok(ip) = bare.parse::<IpAddr>() {
            return Ok(Self(ip.to_string(), None));
        }
        if let Ok(at) = text.parse::<SocketAddr>() {
            return Ok(Self(at.ip().to_string(), Some(at.port())));
        }

        let (host, port) = text.rsplit_once(':').map_or((text, None), |(host, port)| (host, Some(port)));
        match port.map(str::parse).transpose() {
            Ok(port) if is_host_name(host) => Ok(Self(host.to_owned(), port)),
            _ => Err("expected HOST or HOST:PORT, as in 10.0.0.4, web4.example.net or [fd00::4]:2201".into()),
        }
    }
}

/// Parses an item from the command line.
pub(super) fn parse_item_value(text: &str) -> Result<Value, String> {
    if !text.starts_with(['{', '[']) {
        return Ok(text.into());
    }
    serde_json::from_str(text)
        .map_err(|error| format!("{error}: expected JSON, because the item begins with {{ or ["))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_json_where_they_are_and_else_a_text() {
        let setting =
            |text: &str| text.parse::<KeyValueArg>().map(|KeyValueArg(key, value)| (key, value.to_string()));
        for (text, key, value) in [
            ("priority=2", "priority", "2"),
            ("isolated=drop", "isolated", "\"drop\""),
            ("isolated=null", "isolated", "null"),
            ("ip=10.0.0.9/24@eth0", "ip", "\"10.0.0.9/24@eth0\""),
            ("data=[1, \"a=b\"]", "data", "[1,\"a=b\"]"),
            ("alive=", "alive", "\"\""),
        ] {
            assert_eq!(setting(text), Ok((key.to_owned(), value.to_owned())), "{text}");
        }
        assert!(setting("isolated").is_err() && setting("=drop").is_err());
        assert_eq!(parse_item_value("10.0.0.9/24@eth0"), Ok("10.0.0.9/24@eth0".into()));
        assert_eq!(parse_item_value("true"), Ok("true".into()), "a name like any other");
        assert_eq!(parse_item_value("[\"a\"]"), Ok(serde_json::json!(["a"])));
        assert!(parse_item_value("{name").is_err_and(|why| why.contains("expected JSON")));
        for (text, address) in [
            ("10.0.0.4", HostPortArg("10.0.0.4".to_owned(), None)),
            ("10.0.0.4:2201", HostPortArg("10.0.0.4".to_owned(), Some(2201))),
            ("fd00::4", HostPortArg("fd00::4".to_owned(), None)),
            ("[fd00::4]:2201", HostPortArg("fd00::4".to_owned(), Some(2201))),
            ("web4.example.net", HostPortArg("web4.example.net".to_owned(), None)),
            ("web4:2201", HostPortArg("web4".to_owned(), Some(2201))),
        ] {
            assert_eq!(text.parse(), Ok(address), "{text}");
        }
        assert!("web,4:2201".parse::<HostPortArg>().is_err() && "10.0.0.4:x".parse::<HostPortArg>().is_err());
    }

    #[test]
    fn a_duration_has_a_unit_or_is_in_seconds() {
        for (text, ms) in [("90", 90_000), ("500ms", 500), ("1.5h", 5_400_000), ("2d", 172_800_000)] {
            assert_eq!(parse_period(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for wrong in ["", "h", "0", "0m", "-1h", "5M", "1.5", "18446744073709551615"] {
            assert!(parse_period(wrong).is_err_and(|why| why.contains("30m")), "{wrong}");
        }

        assert_eq!(parse_duration("0"), Ok(Duration::ZERO));
        let parse = duration_in(Duration::from_secs(1)..=Duration::from_secs(60));
        assert_eq!(parse("2m"), Err("expected 1 s to 1 min".to_owned()));
    }

    #[test]
    fn a_site_is_a_name_an_address_and_a_port() {
        let site = |name: &str, ip: &str, port| Ok(NewSite { name: name.into(), ip: ip.into(), port });
        assert_eq!("dc-1,192.168.0.99,9610".parse(), site("dc-1", "192.168.0.99", 9610));
        assert_eq!("dc-1, fd00::9".parse(), site("dc-1", "fd00::9", DEFAULT_SITE_PORT));
        for wrong in ["", "dc-1", "dc-1,9610", ",10.0.0.1,1", "dc-1,10.0.0.1,x", "dc-1,10.0.0.1,1,2"] {
            assert!(wrong.parse::<NewSite>().is_err_and(|why| why.contains("NAME,IP,PORT")), "{wrong}");
        }
    }
}
