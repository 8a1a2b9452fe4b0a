//! The settings for announcements of addresses in `ip` systems: `announce`, `announce_rate`,
//! `arp_cache` and `notify` in a `config`, and `announce` of one item.
//!
//! Each value is checked at its place in the file ([`check`]), so reading the merged settings
//! afterwards cannot fail.

use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Map, Value};

use super::bounds;
use super::nearest::nearest;
use super::problem::Problems;
use super::raw::{abbreviate, format_names};
use super::reference;
use super::source::{LocatedValue, SourceLocation};

/// The word in `notify` for the neighbours that the servers know.
const ARP_CACHE_KEYWORD: &str = "arp-cache";

/// The times of announcements of an address, counted from its arrival (`announce`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnounceSchedule {
    /// Number of announcements at the beginning. There are several because frames get lost.
    pub count: u32,
    /// Time between two of these.
    pub interval: Duration,
    /// Times of further announcements, ascending, for switch ports that were not forwarding yet.
    pub again_after: Vec<Duration>,
    /// Time between two announcements from then on, as long as the address is held; zero for none.
    /// A neighbour that missed all others, or heard a former holder after them, is corrected within
    /// this time.
    pub refresh: Duration,
}

impl Default for AnnounceSchedule {
    fn default() -> Self {
        Self {
            count: 3,
            interval: Duration::from_millis(100),
            again_after: vec![Duration::from_secs(1), Duration::from_secs(5)],
            refresh: Duration::from_secs(60),
        }
    }
}

impl AnnounceSchedule {
    /// Returns the `announce` of these settings. Everything that they leave out comes from `base`.
    #[must_use]
    pub fn read(settings: &Map<String, Value>, base: &Self) -> Self {
        let mut read = base.clone();
        let Some(Value::Object(said)) = settings.get("announce") else { return read };
        let number = |key: &str| said.get(key).and_then(Value::as_u64);
        if let Some(count) = number("count") {
            read.count = u32::try_from(count).unwrap_or(base.count);
        }
        if let Some(interval) = number("interval") {
            read.interval = Duration::from_millis(interval);
        }
        match said.get("again_after") {
            Some(Value::Array(times)) => {
                read.again_after =
                    times.iter().filter_map(Value::as_u64).map(Duration::from_millis).collect();
            }
            Some(time) => {
                read.again_after = time.as_u64().map(Duration::from_millis).into_iter().collect();
            }
            None => {}
        }
        if let Some(refresh) = number("refresh") {
            read.refresh = Duration::from_millis(refresh);
        }
        read
    }

    /// Returns the due time of announcement number `n` (from 0), counted from the first; none if
    /// there is no such announcement.
    #[must_use]
    pub fn due(&self, n: u32) -> Option<Duration> {
        let burst_end = self.interval * (self.count - 1);
        if n < self.count {
            return Some(self.interval * n);
        }
        let after = (n - self.count) as usize;
        // An announcement that is due within the burst follows at its end.
        if let Some(again) = self.again_after.get(after) {
            return Some((*again).max(burst_end));
        }
        let refreshes = u32::try_from(after - self.again_after.len()).unwrap_or(u32::MAX).saturating_add(1);
        let last = self.again_after.last().map_or(burst_end, |again| (*again).max(burst_end));
        (!self.refresh.is_zero()).then(|| last + self.refresh * refreshes)
    }
}

/// The settings that all `ip` systems of a daemon share: the rate of announcements, and hosts that
/// get their own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotifySettings {
    /// Largest number of frames per second, and of frames at once, of the whole daemon
    /// (`announce_rate`).
    pub rate: u32,
    /// Time between two messages of a server about the neighbours that it knows; zero for no
    /// messages (`arp_cache`).
    pub arp_cache: Duration,
    /// True if each known neighbour gets its own announcement (`"arp-cache"` in `notify`).
    pub known: bool,
    /// Networks whose hosts get their own announcements, if they are in the subnet of the address
    /// (`notify`).
    pub nets: Vec<IpNet>,
}

impl Default for NotifySettings {
    fn default() -> Self {
        Self { rate: 1000, arp_cache: Duration::from_secs(60), known: true, nets: Vec::new() }
    }
}

impl NotifySettings {
    /// Returns the values of these settings.
    #[must_use]
    pub fn read(settings: &Map<String, Value>) -> Self {
        let mut read = Self::default();
        let number = |key: &str| settings.get(key).and_then(Value::as_u64);
        if let Some(rate) = number("announce_rate") {
            read.rate = u32::try_from(rate).unwrap_or(read.rate);
        }
        if let Some(seconds) = number("arp_cache") {
            read.arp_cache = Duration::from_secs(seconds);
        }
        if let Some(Value::Array(whom)) = settings.get("notify") {
            read.known = whom.iter().any(|one| one == ARP_CACHE_KEYWORD);
            read.nets = whom.iter().filter_map(Value::as_str).filter_map(|one| one.parse().ok()).collect();
        }
        read
    }

    /// Returns the common settings of several systems for their daemon: the lowest rate and the
    /// shortest interval.
    #[must_use]
    pub fn together(self, other: &Self) -> Self {
        let arp_cache = match (self.arp_cache.is_zero(), other.arp_cache.is_zero()) {
            (false, false) => self.arp_cache.min(other.arp_cache),
            _ => self.arp_cache.max(other.arp_cache),
        };
        Self { rate: self.rate.min(other.rate), arp_cache, ..self }
    }
}

/// Checks a setting, if it is one of those that this module reads.
pub(super) fn check(key: &str, value: &LocatedValue<Value>, problems: &mut Problems) {
    let whole = |what: &str, range, problems: &mut Problems| {
        check_number(key, &value.value, what, range, &value.at, problems);
    };
    match key {
        "announce" => check_announce(value, problems),
        "announce_rate" => whole(" of frames a second", bounds::ANNOUNCE_RATE, problems),
        "arp_cache" => whole(" of seconds", bounds::ARP_CACHE, problems),
        "notify" => check_notify(value, problems),
        _ => {}
    }
}

fn check_number(
    key: &str,
    value: &Value,
    what: &str,
    range: RangeInclusive<u64>,
    at: &SourceLocation,
    problems: &mut Problems,
) -> Option<u64> {
    let found = value.as_u64().filter(|number| range.contains(number));
    if found.is_none() {
        let (least, most) = (range.start(), range.end());
        let or = if key == "announce.refresh" { ", or 0 for none" } else { "" };
        problems.error(
            at,
            format!(
                "`{key}`: found {}, expected a whole number{what} from {least} to {most}{or}",
                describe_value(value)
            ),
        );
    }
    found
}

fn describe_value(value: &Value) -> String {
    match value {
        Value::String(text) => format!("\"{}\"", abbreviate(text)),
        Value::Number(number) => format!("the number {number}"),
        Value::Bool(truth) => format!("`{truth}`"),
        Value::Null => "`null`".into(),
        Value::Array(_) => "an array".into(),
        Value::Object(_) => "an object".into(),
    }
}

fn check_announce(value: &LocatedValue<Value>, problems: &mut Problems) {
    let known = reference::keys_at(&["announce"]);
    let Value::Object(said) = &value.value else {
        let message = format!(
            "found {}, expected an object with {}",
            describe_value(&value.value),
            format_names(known)
        );
        problems.error_with_help(&value.at, message, "for instance {\"count\": 5, \"interval\": 200}");
        return;
    };
    for (key, each) in said {
        let ms = |range, problems: &mut Problems| {
            check_number(&format!("announce.{key}"), each, " of milliseconds", range, &value.at, problems)
        };
        match key.as_str() {
            "count" => {
                check_number("announce.count", each, "", bounds::ANNOUNCE_COUNT, &value.at, problems);
            }
            "interval" => drop(ms(bounds::ANNOUNCE_INTERVAL, problems)),
            "refresh" if each == 0 => {}
            "refresh" => drop(ms(bounds::ANNOUNCE_REFRESH, problems)),
            "again_after" => {
                let times: Vec<_> = match each {
                    Value::Array(times) => times.iter().collect(),
                    time => vec![time],
                };
                if times.len() > bounds::ANNOUNCE_AGAIN_ENTRIES {
                    let most = bounds::ANNOUNCE_AGAIN_ENTRIES;
                    let message = format!(
                        "`announce.again_after`: found {} times, expected at most {most}",
                        times.len()
                    );
                    problems.error(&value.at, message);
                    continue;
                }
                let times: Option<Vec<_>> = times
                    .into_iter()
                    .map(|time| {
                        check_number(
                            "announce.again_after",
                            time,
                            " of milliseconds",
                            bounds::ANNOUNCE_AFTER,
                            &value.at,
                            problems,
                        )
                    })
                    .collect();
                if times.is_some_and(|times| !times.is_sorted()) {
                    let message = "`announce.again_after`: found a time that is earlier than the one before it, expected them in order";
                    problems.error(&value.at, message);
                }
            }
            _ => {
                let help = match nearest(key, known.iter().copied()) {
                    Some(near) => format!("did you mean `{near}`?"),
                    None => format!("the keys here are {}", format_names(known.iter().copied())),
                };
                problems.error_with_help(
                    &value.at,
                    format!("unknown key `{}` in `announce`", abbreviate(key)),
                    help,
                );
            }
        }
    }
}

fn check_notify(value: &LocatedValue<Value>, problems: &mut Problems) {
    let expected = "an array of \"arp-cache\" and networks such as \"10.0.0.0/24\"";
    let Value::Array(whom) = &value.value else {
        problems.error(
            &value.at,
            format!("`notify`: found {}, expected {expected}", describe_value(&value.value)),
        );
        return;
    };
    if whom.len() > bounds::NOTIFY {
        let message = format!("`notify`: found {} entries, expected at most {}", whom.len(), bounds::NOTIFY);
        problems.error(&value.at, message);
    }
    for one in whom.iter().filter(|one| *one != ARP_CACHE_KEYWORD) {
        let Some(net) = one.as_str().and_then(|text| text.parse::<IpNet>().ok()) else {
            let message = format!("`notify`: found {}, expected {expected}", describe_value(one));
            match one.as_str().and_then(|text| nearest(text, [ARP_CACHE_KEYWORD])) {
                Some(near) => {
                    problems.error_with_help(&value.at, message, format!("did you mean \"{near}\"?"))
                }
                None => problems.error(&value.at, message),
            }
            continue;
        };
        let bits = net.max_prefix_len() - net.prefix_len();
        if bits > bounds::NOTIFY_BITS {
            let shortest = net.max_prefix_len() - bounds::NOTIFY_BITS;
            let message = format!("`notify`: found {net}, expected a prefix length of at least {shortest}");
            let help = format!(
                "each host is told on its own, so a network may have at most {} of them",
                1 << bounds::NOTIFY_BITS
            );
            problems.error_with_help(&value.at, message, help);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(value: Value) -> Map<String, Value> {
        value.as_object().cloned().unwrap_or_default()
    }

    #[test]
    fn schedules() {
        let announce = |value: Value| {
            AnnounceSchedule::read(&map(serde_json::json!({"announce": value})), &AnnounceSchedule::default())
        };
        let refresh = 60_000;
        let cases: [(Value, &[u64]); 7] = [
            (serde_json::json!({}), &[0, 100, 200, 1000, 5000, 65_000, 125_000, 185_000]),
            (serde_json::json!({"count": 1, "again_after": []}), &[0, refresh, 2 * refresh]),
            (
                serde_json::json!({"count": 2, "interval": 500, "again_after": 3000, "refresh": 10_000}),
                &[0, 500, 3000, 13_000, 23_000],
            ),
            (serde_json::json!({"again_after": [], "refresh": 0}), &[0, 100, 200]),
            (serde_json::json!({"again_after": [7000], "refresh": 0}), &[0, 100, 200, 7000]),
            // An announcement that is due within the burst follows at its end.
            (
                serde_json::json!({"count": 4, "interval": 1000, "again_after": [500, 3500], "refresh": 0}),
                &[0, 1000, 2000, 3000, 3000, 3500],
            ),
            (serde_json::json!({"count": 1, "again_after": 0, "refresh": 0}), &[0, 0]),
        ];
        for (said, expected) in cases {
            let announce = announce(said.clone());
            for (n, millis) in (0..).zip(expected) {
                assert_eq!(announce.due(n), Some(Duration::from_millis(*millis)), "{said}: announcement {n}");
            }
            let more = announce.due(u32::try_from(expected.len()).unwrap());
            assert_eq!(more.is_none(), announce.refresh.is_zero(), "{said}: and so on");
        }
        // Refreshes for a year, and for a hundred years.
        let default = AnnounceSchedule::default();
        assert_eq!(default.due(525_604), Some(Duration::from_secs(5 + 60 * 525_600)));
        assert_eq!(default.due(52_560_004), Some(Duration::from_secs(5 + 60 * 52_560_000)));
        assert!(default.due(u32::MAX).is_some());
    }

    #[test]
    fn an_item_says_only_what_differs() {
        let system = AnnounceSchedule::read(
            &map(serde_json::json!({"announce": {"count": 5, "refresh": 0}})),
            &AnnounceSchedule::default(),
        );
        let item = AnnounceSchedule::read(&map(serde_json::json!({"announce": {"interval": 50}})), &system);
        assert_eq!(item, AnnounceSchedule { interval: Duration::from_millis(50), ..system.clone() });
        assert_eq!(AnnounceSchedule::read(&Map::new(), &system), system);
    }

    #[test]
    fn whom_to_notify() {
        let read = |value| NotifySettings::read(&map(value));
        assert_eq!(read(serde_json::json!({})), NotifySettings::default());
        let all = read(
            serde_json::json!({"notify": ["10.0.0.0/24", "arp-cache"], "arp_cache": 5, "announce_rate": 50}),
        );
        let expected = NotifySettings {
            rate: 50,
            arp_cache: Duration::from_secs(5),
            known: true,
            nets: vec!["10.0.0.0/24".parse().unwrap()],
        };
        assert_eq!(all, expected);
        assert!(!read(serde_json::json!({"notify": []})).known);
        let off = read(serde_json::json!({"arp_cache": 0, "announce_rate": 70}));
        assert_eq!(off.clone().together(&all).arp_cache, all.arp_cache);
        assert_eq!(all.clone().together(&off).rate, 50);
        assert_eq!(all.clone().together(&NotifySettings::default()).arp_cache, all.arp_cache);
    }
}
