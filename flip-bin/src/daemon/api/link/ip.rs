//! The JSON types for IPs in the API of LINK (Scalingo's virtual IP manager, which flip can
//! replace), and their conversion to and from flip's items.
//!
//! An item that this API creates has its LINK id (`vip-` and a UUID) as its name. That is how
//! `is_link_id` tells such items from those of the config, whose checks this API may not change.

use std::net::IpAddr;
use std::time::Duration;

use flip_core::config::checks::{CheckEndpoint, DEFAULT_CHECK_INTERVAL};
use flip_core::config::{CheckKind, Config, Item};
use flip_core::internal::link_compat::LinkCompatState;
use flip_core::status::Status;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;
use uuid::Uuid;

use super::LinkApiError;

/// LINK's ids are this prefix and a UUID.
const ID_PREFIX: &str = "vip-";

/// All IPs.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Ips)]
pub struct LinkIpList {
    pub ips: Vec<LinkIp>,
}

/// An IP.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Ip)]
pub struct LinkIp {
    /// `vip-` and a UUID. If the item was not added by this API, the UUID is made from its name.
    pub id: String,
    /// The address with its prefix; of a group, the first.
    pub ip: String,
    /// Its state on this server.
    pub status: LinkCompatState,
    /// Its own checks, except those of a kind that LINK does not know.
    pub checks: Vec<LinkHealthCheck>,
    /// Seconds between two runs of its checks, if not 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck_interval: Option<u64>,
}

/// LINK's wrapper around a single IP.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct LinkIpEnvelope {
    pub ip: LinkIp,
}

/// A health check in LINK's format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Check)]
pub struct LinkHealthCheck {
    /// `TCP`.
    #[serde(rename = "type")]
    pub kind: String,
    pub host: String,
    pub port: u16,
}

/// An IP to be added.
#[derive(Debug, PartialEq, Eq, ToSchema)]
#[schema(as = NewIp)]
pub struct NewLinkIp {
    /// The address with its prefix: `10.0.0.1/32`.
    #[schema(rename = "ip", value_type = String)]
    pub net: IpNet,
    #[schema(required = false)]
    pub checks: Vec<LinkHealthCheck>,
    /// Seconds between two runs of its checks: 1 to 3600. The default is 5, also for 0.
    #[schema(rename = "healthcheck_interval", required = false, value_type = u64)]
    pub interval: LinkCheckInterval,
}

/// An IP that was added.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Added)]
pub struct AddIpResponse {
    pub id: String,
    pub ip: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<LinkHealthCheck>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck_interval: Option<u64>,
}

/// The checks of an IP.
#[derive(Debug, PartialEq, Eq, ToSchema)]
#[schema(as = Checks)]
pub struct UpdateChecksRequest {
    #[schema(rename = "healthchecks")]
    pub checks: Vec<LinkHealthCheck>,
    /// As for a new IP, but without a value, or with 0, the interval stays as it is.
    #[schema(rename = "healthcheck_interval", required = false, value_type = u64)]
    pub interval: LinkCheckInterval,
}

/// The check interval of an IP; `None` for the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkCheckInterval(Option<Duration>);

impl LinkCheckInterval {
    const MAX_SECS: i64 = 3600;

    /// Parses `seconds` from LINK for an IP that has `checks`.
    fn parse(seconds: Option<i64>, checks: &[LinkHealthCheck]) -> Result<Self, LinkApiError> {
        match seconds {
            None | Some(0) => Ok(Self(None)),
            // LINK accepts an interval without checks, where it has no effect.
            Some(1..=Self::MAX_SECS) if checks.is_empty() => Ok(Self(None)),
            Some(seconds @ 1..=Self::MAX_SECS) => Ok(Self(Some(Duration::from_secs(seconds.unsigned_abs())))),
            Some(_) => {
                Err(LinkApiError::bad_request("invalid healthcheck_interval: expected 0 to 3600 seconds"))
            }
        }
    }

    /// Returns the interval of an item's checks.
    fn of(item: &Item) -> Self {
        let interval = item.checks.first().map(|check| check.interval);
        Self(interval.filter(|interval| *interval != DEFAULT_CHECK_INTERVAL))
    }

    /// Returns the seconds that LINK shows.
    pub fn seconds(self) -> Option<u64> {
        self.0.map(|interval| interval.as_secs()).filter(|seconds| *seconds > 0)
    }
}

pub fn new_id() -> String {
    format!("{ID_PREFIX}{}", Uuid::new_v4())
}

/// Returns whether a text has the form of an id.
pub fn is_link_id(text: &str) -> bool {
    let uuid = text.strip_prefix(ID_PREFIX).filter(|uuid| uuid.len() == 36);
    uuid.is_some_and(|uuid| Uuid::try_parse(uuid).is_ok())
}

/// Returns the id of an item: its name if it was added by this API, else an id made from its name.
pub fn id_of(system: &str, item: &str) -> String {
    if is_link_id(item) {
        return item.to_owned();
    }
    let name = format!("flip:{system}/{item}");
    format!("{ID_PREFIX}{}", Uuid::new_v5(&Uuid::NAMESPACE_URL, name.as_bytes()))
}

/// Returns the position of the item with this id.
pub fn find_by_id(config: &Config, system: usize, id: &str) -> Option<usize> {
    let system = &config.systems[system];
    system.items.iter().position(|item| id_of(&system.name, &item.name) == id)
}

/// Returns the item with this address, if it was added through this API.
pub fn find_api_item(config: &Config, system: usize, address: IpAddr) -> Option<&Item> {
    let mut items = config.systems[system].items.iter();
    items.find(|item| is_link_id(&item.name) && item.ip.as_ref().is_some_and(|ip| ip.has(address)))
}

/// Returns the servers to which an item is restricted; `None` if it is not.
pub fn allowed_servers(config: &Config, item: &Item) -> Option<Vec<String>> {
    let servers = item.placing.as_ref()?.servers.as_ref()?;
    Some(servers.iter().map(|server| config.servers[*server].id.clone()).collect())
}

/// Returns whether an address belongs to an item of the cluster.
pub fn is_item_address(config: &Config, address: IpAddr) -> bool {
    let items = config.systems.iter().flat_map(|system| &system.items);
    items.filter_map(|item| item.ip.as_ref()).any(|ip| ip.has(address))
}

impl LinkIpList {
    pub fn of(config: &Config, system: usize, status: &Status) -> Self {
        let items = 0..config.systems[system].items.len();
        Self { ips: items.map(|item| LinkIp::of(config, system, item, status)).collect() }
    }
}

/// Returns the checks of an item that LINK knows.
pub fn tcp_checks(item: &Item) -> Vec<LinkHealthCheck> {
    item.checks
        .iter()
        .filter_map(|check| match &check.kind {
            CheckKind::Tcp(CheckEndpoint { host, port }) => {
                Some(LinkHealthCheck { kind: "TCP".to_owned(), host: host.clone(), port: *port })
            }
            _ => None,
        })
        .collect()
}

impl LinkIp {
    pub fn of(config: &Config, system: usize, item: usize, status: &Status) -> Self {
        let system = &config.systems[system];
        let item = &system.items[item];
        let found = status.items.iter().find(|found| found.system == system.name && found.item == item.name);
        Self {
            id: id_of(&system.name, &item.name),
            ip: first_address(item),
            // Without a state from any server, the item is still to be placed.
            status: found.and_then(|found| found.link).unwrap_or(LinkCompatState::Booting),
            checks: tcp_checks(item),
            healthcheck_interval: LinkCheckInterval::of(item).seconds(),
        }
    }
}

/// Returns the first address of an item.
fn first_address(item: &Item) -> String {
    let part = item.ip.as_ref().and_then(|ip| ip.parts.first());
    part.map_or_else(|| item.name.clone(), |part| part.net.to_string())
}

/// Parses a body as LINK does: unknown keys are ignored.
pub fn parse_body<T: serde::de::DeserializeOwned>(body: &[u8]) -> Result<T, LinkApiError> {
    serde_json::from_slice(body).map_err(|_| LinkApiError::bad_request("invalid json"))
}

/// Returns the checks in the form of flip's config.
fn checks_to_config(checks: &[LinkHealthCheck], interval: LinkCheckInterval) -> Value {
    let config = checks.iter().map(|check| {
        let mut config = json!({ "type": "tcp", "host": check.host, "port": check.port });
        if let Some(interval) = interval.0 {
            config["interval"] = json!(interval.as_millis());
        }
        config
    });
    config.collect()
}

fn validate_checks(checks: Option<Vec<LinkHealthCheck>>) -> Result<Vec<LinkHealthCheck>, LinkApiError> {
    let checks = checks.unwrap_or_default();
    let are_valid = checks.iter().all(|check| check.kind.eq_ignore_ascii_case("tcp") && check.port > 0);
    if !are_valid {
        return Err(LinkApiError::bad_request("invalid check: expected type TCP and a port of 1 to 65535"));
    }
    Ok(checks)
}

impl NewLinkIp {
    pub fn parse(body: &[u8]) -> Result<Self, LinkApiError> {
        #[derive(Deserialize)]
        struct RawBody {
            #[serde(default)]
            ip: String,
            checks: Option<Vec<LinkHealthCheck>>,
            healthcheck_interval: Option<i64>,
        }
        let RawBody { ip, checks, healthcheck_interval } = parse_body(body)?;
        Self::new(&ip, checks, healthcheck_interval)
    }

    /// Validates the fields of a request.
    pub fn new(
        ip: &str,
        checks: Option<Vec<LinkHealthCheck>>,
        seconds: Option<i64>,
    ) -> Result<Self, LinkApiError> {
        let net = ip.parse().map_err(|_| LinkApiError::bad_request("invalid IP"))?;
        let checks = validate_checks(checks)?;
        let interval = LinkCheckInterval::parse(seconds, &checks)?;
        Ok(Self { net, checks, interval })
    }

    /// Returns the item in the form of flip's config.
    pub fn to_item(&self, id: &str) -> Value {
        let mut item = json!({ "name": id, "ip": self.net.to_string() });
        if !self.checks.is_empty() {
            item["checks"] = checks_to_config(&self.checks, self.interval);
        }
        item
    }

    pub fn to_response(&self, id: &str) -> AddIpResponse {
        AddIpResponse {
            id: id.to_owned(),
            ip: self.net.to_string(),
            checks: self.checks.clone(),
            healthcheck_interval: self.interval.seconds(),
        }
    }
}

impl UpdateChecksRequest {
    pub fn parse(body: &[u8]) -> Result<Self, LinkApiError> {
        #[derive(Deserialize)]
        struct RawBody {
            // LINK's client of version 2 sends `null` for no checks. A missing key is an error.
            #[serde(alias = "checks", deserialize_with = "Option::deserialize")]
            healthchecks: Option<Vec<LinkHealthCheck>>,
            healthcheck_interval: Option<i64>,
        }
        let RawBody { healthchecks, healthcheck_interval } = parse_body(body)?;
        let checks = validate_checks(healthchecks)?;
        let interval = LinkCheckInterval::parse(healthcheck_interval, &checks)?;
        Ok(Self { checks, interval })
    }

    /// Returns the change that gives an item these checks instead of its own; `None` if it was not
    /// added by this API, or has several addresses.
    pub fn to_item_change(&self, item: &Item) -> Option<Map<String, Value>> {
        let parts = &item.ip.as_ref()?.parts;
        let is_editable = is_link_id(&item.name) && parts.len() == 1;
        if !is_editable {
            return None;
        }

        let interval = LinkCheckInterval(self.interval.0.or(LinkCheckInterval::of(item).0));
        let checks = checks_to_config(&self.checks, interval);
        Some(Map::from_iter([("checks".to_owned(), checks)]))
    }
}

#[cfg(test)]
mod tests {
    use flip_core::config::{ConfigOverrides, ConfigSource, load};
    use flip_core::{Node, Start, Time};

    use super::*;

    const ID: &str = "vip-8f14e45f-ceea-467f-a8d1-0242ac120002";

    fn config() -> Config {
        let text = format!(
            r#"{{"key": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
            "servers": {{"a": {{"ip": "10.0.0.1", "systems": ["ip"]}}}},
            "cluster": {{"system": {{"ip": {{"config": {{"interface": "eth0"}}, "data": [
                "10.0.0.8/24",
                {{"name": "{ID}", "ip": "10.0.0.9/32", "checks": [{{"type": "tcp", "host": "h", "port": 80}}]}}
            ]}}}}}}}}"#
        );
        let overrides = ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() };
        load(&ConfigSource { file: "test", text: &text }, &overrides).unwrap().config
    }

    fn status(config: &Config) -> Status {
        let start = Start { generation: 1, seed: [1; 32], keys: None };
        Node::new(config.clone().into(), start, Time::ZERO).status(Time::ZERO)
    }

    #[test]
    fn ips_are_listed_with_their_four_keys() {
        let config = config();
        let line = serde_json::to_string(&LinkIpList::of(&config, 0, &status(&config))).unwrap();
        let derived = id_of("ip", "10.0.0.8/24");
        assert_eq!(
            line,
            format!(
                r#"{{"ips":[{{"id":"{derived}","ip":"10.0.0.8/24","status":"BOOTING","checks":[]}},{{"id":"{ID}","ip":"10.0.0.9/32","status":"BOOTING","checks":[{{"type":"TCP","host":"h","port":80}}]}}]}}"#
            )
        );
        assert!(is_link_id(&derived));
        assert_eq!((find_by_id(&config, 0, &derived), find_by_id(&config, 0, ID)), (Some(0), Some(1)));
        assert_eq!(find_by_id(&config, 0, "10.0.0.8/24"), None);
    }

    #[test]
    fn a_posted_ip_becomes_an_item_or_gets_links_error() {
        let body = br#"{"ip":"10.0.0.1/32","checks":[{"type":"TCP","host":"h","port":80}],"more":1}"#;
        let new = NewLinkIp::parse(body).unwrap();
        let item =
            json!({"name": ID, "ip": "10.0.0.1/32", "checks": [{"type": "tcp", "host": "h", "port": 80}]});
        assert_eq!(new.to_item(ID), item);
        let plain = NewLinkIp::parse(br#"{"ip":"10.0.0.1/32"}"#).unwrap();
        assert_eq!(
            serde_json::to_string(&plain.to_response(ID)).unwrap(),
            format!(r#"{{"id":"{ID}","ip":"10.0.0.1/32"}}"#)
        );
        for (body, msg) in [
            ("", "invalid json"),
            ("{", "invalid json"),
            ("[]", "invalid json"),
            (r#"{"ip":1}"#, "invalid json"),
            ("{}", "invalid IP"),
            (r#"{"ip":"10.0.0.1"}"#, "invalid IP"),
            (r#"{"ip":"10.0.0.1/33"}"#, "invalid IP"),
            (r#"{"ip":"nonsense"}"#, "invalid IP"),
        ] {
            let refused = NewLinkIp::parse(body.as_bytes()).unwrap_err();
            let LinkApiError::Msg(code, message) = refused else { panic!("{body}: {refused:?}") };
            assert_eq!((code.as_u16(), message.as_str()), (400, msg), "{body}");
        }
        let wrong = br#"{"ip":"10.0.0.1/32","checks":[{"type":"HTTP","host":"h","port":80}]}"#;
        assert!(matches!(NewLinkIp::parse(wrong), Err(LinkApiError::Msg(code, _)) if code == 400));
    }

    #[test]
    fn the_interval_of_checks_is_used_or_refused() {
        let read = |seconds: i64, checks: &str| {
            let body =
                format!(r#"{{"ip":"10.0.0.1/32","healthcheck_interval":{seconds},"checks":[{checks}]}}"#);
            NewLinkIp::parse(body.as_bytes())
        };
        let check = r#"{"type":"TCP","host":"h","port":80}"#;
        // LINK's client sends 0 if no interval is given.
        for (seconds, config, found) in
            [(0, Value::Null, None), (7, json!(7000), Some(7)), (3600, json!(3_600_000), Some(3600))]
        {
            let new = read(seconds, check).unwrap();
            assert_eq!(new.to_item(ID)["checks"][0]["interval"], config, "{seconds}");
            assert_eq!(new.to_response(ID).healthcheck_interval, found, "{seconds}");
        }
        assert!(read(0, "").is_ok());
        assert!(read(7, "").is_ok(), "without checks, as LINK has it");
        for (seconds, checks) in [(-1, check), (3601, check)] {
            let refused = read(seconds, checks).unwrap_err();
            let LinkApiError::Msg(code, message) = refused else { panic!("{seconds}: {refused:?}") };
            assert!(
                code == 400 && message.starts_with("invalid healthcheck_interval"),
                "{seconds}: {message}"
            );
        }
        // New checks run as often as the old ones.
        let text = r#"{"healthchecks":[{"type":"TCP","host":"x","port":1}]}"#;
        let mut item = config().systems[0].items[1].clone();
        item.checks[0].interval = Duration::from_secs(7);
        let value = UpdateChecksRequest::parse(text.as_bytes()).unwrap().to_item_change(&item).unwrap();
        assert_eq!(value["checks"][0]["interval"], 7000);
    }

    #[test]
    fn addresses_of_the_cluster_are_assigned() {
        let config = config();
        for (address, assigned) in [("10.0.0.8", true), ("10.0.0.9", true), ("10.0.0.10", false)] {
            assert_eq!(is_item_address(&config, address.parse().unwrap()), assigned, "{address}");
        }
    }

    #[test]
    fn checks_are_replaced_as_a_whole_and_only_of_what_was_added_here() {
        let config = config();
        let [of_file, of_api] = Vec::from_iter(&config.systems[0].items)[..] else { panic!("two items") };
        let checks =
            UpdateChecksRequest::parse(br#"{"healthchecks":[{"type":"TCP","host":"x","port":1}]}"#).unwrap();
        assert_eq!(checks.to_item_change(of_file), None);
        let change = json!({"checks": [{"type": "tcp", "host": "x", "port": 1}]});
        assert_eq!(checks.to_item_change(of_api).map(Value::Object), Some(change));
        assert_eq!(UpdateChecksRequest::parse(br#"{"checks":[]}"#).unwrap().checks, []);
        for body in ["", "{}", r#"{"healthchecks":{}}"#] {
            assert!(
                matches!(UpdateChecksRequest::parse(body.as_bytes()), Err(LinkApiError::Msg(..))),
                "{body}"
            );
        }
    }

    #[test]
    fn ids_have_the_form_of_link() {
        for (text, is) in [
            (ID, true),
            ("vip-8f14e45fceea467fa8d10242ac120002", false),
            ("8f14e45f-ceea-467f-a8d1-0242ac120002", false),
            ("vip-", false),
            ("vip-zzzzzzzz-ceea-467f-a8d1-0242ac120002", false),
        ] {
            assert_eq!(is_link_id(text), is, "{text}");
        }
        let new = new_id();
        assert!(is_link_id(&new) && new.as_bytes()[18] == b'4', "a random one: {new}");
        assert_ne!(new, new_id());
        assert_ne!(id_of("ip", "10.0.0.8"), id_of("ip2", "10.0.0.8"));
    }
}
