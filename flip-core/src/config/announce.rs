//! The settings for announcements of addresses in `ip` systems: `announce`, `announce_rate`,
//! `arp_cache` and `notify` in a `config`, and `announce` of one item. An announcement is a
//! gratuitous ARP or an unsolicited neighbour advertisement.
//!
//! These keys are read twice:
//!
//! 1. When the config is loaded, the rows of `settings!` (see `rows.rs`) check each value, and
//!    report errors at its location in the file.
//! 2. The daemon gets the merged settings of cluster, system and server as plain JSON, and reads
//!    them with [`AnnounceSchedule::read`] and [`NotifySettings::read`]. These functions report no
//!    errors, because the first step has rejected invalid values.

use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Map, Value};

use super::bounds;
use super::duration::DurationForm;
use super::forms::{Custom, ValueForm, WholeNumber};
use super::nearest::nearest;
use super::problem::Problems;
use super::raw::{JsonNode, format_names};
use super::reference::{self, ValueKind, Values};
use super::rows::{Settings, settings};

/// The word in `notify` for the neighbours that the servers know.
const ARP_CACHE_KEYWORD: &str = "arp-cache";

const INTERVAL: DurationForm = DurationForm::millis(bounds::ANNOUNCE_INTERVAL);
const AGAIN_AFTER: DurationForm = DurationForm::millis(bounds::ANNOUNCE_AFTER).warn_below(100);
const REFRESH: DurationForm = DurationForm::millis(bounds::ANNOUNCE_REFRESH).or_zero();
const ARP_CACHE: DurationForm = DurationForm::seconds(bounds::ARP_CACHE);

settings! {
    /// The schedule for announcing an address, counted from its arrival (`announce`).
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AnnounceSchedule {
        /// The number of announcements when the address is added.
        count: u32 = "count", WholeNumber("a whole number", bounds::ANNOUNCE_COUNT), "5", default 3;
        /// The time between them.
        interval: Duration = "interval", INTERVAL, r#""200ms""#,
            default Duration::from_millis(100);
        /// Delays of repeat announcements, counted from the first, for switch ports that were not
        /// ready.
        again_after: Vec<Duration> = "again_after", AgainAfterForm, r#"["1s", "5s", "20s"]"#,
            default vec![Duration::from_secs(1), Duration::from_secs(5)];
        /// The interval of periodic announcements after that. 0 disables them.
        refresh: Duration = "refresh", REFRESH, r#""30s""#, default Duration::from_secs(60);
    }
}

impl Default for AnnounceSchedule {
    fn default() -> Self {
        Self::defaults()
    }
}

impl AnnounceSchedule {
    /// Returns the `announce` of these settings. Everything that they leave out comes from `base`.
    #[must_use]
    pub fn read(settings: &Map<String, Value>, base: &Self) -> Self {
        let mut schedule = base.clone();
        let Some(Value::Object(given)) = settings.get("announce") else { return schedule };

        if let Some(count) = number_at(given, "count") {
            schedule.count = count;
        }
        if let Some(interval) = given.get("interval").and_then(|value| INTERVAL.of_json(value)) {
            schedule.interval = interval;
        }
        if let Some(refresh) = given.get("refresh").and_then(|value| REFRESH.of_json(value)) {
            schedule.refresh = refresh;
        }
        if let Some(value) = given.get("again_after") {
            let times = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            schedule.again_after = times.iter().filter_map(|time| AGAIN_AFTER.of_json(time)).collect();
        }
        schedule
    }

    /// Returns the due time of announcement number `n` (from 0), counted from the first; none if
    /// there is no such announcement.
    #[must_use]
    pub fn due(&self, n: u32) -> Option<Duration> {
        // The burst of `count` announcements comes first, then the repeats of `again_after`, then
        // the refreshes. With the defaults: 0, 100 ms, 200 ms; 1 s, 5 s; 65 s, 125 s, and so on.
        let burst_end = self.interval * (self.count - 1);
        if n < self.count {
            return Some(self.interval * n);
        }

        // A repeat that is due within the burst follows at its end.
        let repeat = (n - self.count) as usize;
        if let Some(again) = self.again_after.get(repeat) {
            return Some((*again).max(burst_end));
        }

        if self.refresh.is_zero() {
            return None;
        }
        let refreshes = u32::try_from(repeat - self.again_after.len()).unwrap_or(u32::MAX).saturating_add(1);
        let last_repeat = self.again_after.last().map_or(burst_end, |again| (*again).max(burst_end));
        Some(last_repeat + self.refresh * refreshes)
    }
}

settings! {
    /// The settings that all `ip` systems of a daemon share: the rate limit for announcements, and
    /// the hosts that get a unicast announcement.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NotifySettings {
        /// The maximum number of announcements per second. With several systems, the lowest value
        /// applies.
        rate: u32 = "announce_rate", WholeNumber("a number of frames per second", bounds::ANNOUNCE_RATE),
            "200", default 1000;
        /// How often servers exchange the neighbours in their ARP caches. 0 is never. With several
        /// systems, the lowest value above 0 applies.
        arp_cache: Duration = "arp_cache", ARP_CACHE, r#""5m""#, default Duration::from_secs(60);
        /// True if each known neighbour gets a unicast announcement (`"arp-cache"` in `notify`).
        known: bool, default true;
        /// Which hosts get a unicast announcement, in addition to the broadcast. `arp-cache` stands for
        /// the neighbours that the servers know. With several systems, the first list applies.
        nets: Vec<IpNet> = "notify",
            Custom(format_args!("an array of up to {} entries: `\"arp-cache\"` and networks of up to {} \
                hosts", bounds::NOTIFY, 1 << bounds::NOTIFY_BITS), read_networks),
            r#"["arp-cache", "10.0.0.0/26"]"#, default_json ["arp-cache"];
    }
}

impl Default for NotifySettings {
    fn default() -> Self {
        Self::defaults()
    }
}

impl NotifySettings {
    /// Returns the values of these settings.
    #[must_use]
    pub fn read(settings: &Map<String, Value>) -> Self {
        let mut notify = Self::default();
        if let Some(rate) = number_at(settings, "announce_rate") {
            notify.rate = rate;
        }
        if let Some(arp_cache) = settings.get("arp_cache").and_then(|value| ARP_CACHE.of_json(value)) {
            notify.arp_cache = arp_cache;
        }
        if let Some(Value::Array(entries)) = settings.get("notify") {
            notify.known = entries.iter().any(|entry| entry == ARP_CACHE_KEYWORD);
            notify.nets = entries.iter().filter_map(|entry| entry.as_str()?.parse().ok()).collect();
        }
        notify
    }

    /// Returns the common settings of several systems for their daemon: the lowest rate and the
    /// shortest interval.
    #[must_use]
    pub fn together(self, other: &Self) -> Self {
        // Zero means never, so the result is zero only if both systems have zero.
        let arp_cache = if self.arp_cache.is_zero() || other.arp_cache.is_zero() {
            self.arp_cache.max(other.arp_cache)
        } else {
            self.arp_cache.min(other.arp_cache)
        };
        // `known` and `nets` come from `self`, because the first system's `notify` applies.
        Self { rate: self.rate.min(other.rate), arp_cache, ..self }
    }
}

/// Returns the whole number under a key, if there is one that fits into `T`.
fn number_at<T: TryFrom<u64>>(object: &Map<String, Value>, key: &str) -> Option<T> {
    object.get(key)?.as_u64()?.try_into().ok()
}

/// Reads the value of `announce`, in a `config` or in an item.
pub(super) fn read_schedule(node: &JsonNode, problems: &mut Problems) -> Option<AnnounceSchedule> {
    let expected = format!("an object with {}", format_names(reference::keys_at(&["announce"])));
    let Some(fields) = node.fields(&expected, &["announce"], problems) else {
        problems.add_help(&node.at, r#"for example: {"count": 5, "interval": "200ms"}"#);
        return None;
    };
    AnnounceSchedule::parse_valid(&fields, problems)
}

/// One time, or several in ascending order.
struct AgainAfterForm;

impl ValueForm<Vec<Duration>> for AgainAfterForm {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<Vec<Duration>> {
        let elements = node.one_or_many(problems);
        node.require_at_most(elements.len(), bounds::ANNOUNCE_AGAIN_ENTRIES, "times", problems)?;

        let mut times = Vec::new();
        for element in &elements {
            times.push(AGAIN_AFTER.read(element, problems)?);
        }
        if !times.is_sorted() {
            problems.error_without_help(&node.at, "the times must be in ascending order");
        }
        Some(times)
    }

    fn write(&self, times: &Vec<Duration>) -> Value {
        times.iter().map(|time| time.as_millis() as u64).collect()
    }

    fn values(&self) -> Values {
        let time = AGAIN_AFTER.values();
        Values::Text(format!("up to {} ascending values of {time}", bounds::ANNOUNCE_AGAIN_ENTRIES).into())
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Duration
    }
}

/// Checks the value of `notify`, and returns the networks in it.
fn read_networks(node: &JsonNode, problems: &mut Problems) -> Option<Vec<IpNet>> {
    const EXPECTED: &str = "\"arp-cache\" or a network such as \"10.0.0.0/24\"";
    let elements = node
        .elements("an array whose entries are \"arp-cache\" or networks such as \"10.0.0.0/24\"", problems)?;
    node.require_at_most(elements.len(), bounds::NOTIFY, "entries", problems)?;

    let mut networks = Vec::new();
    for element in &elements {
        let text = element.value.as_string_lit().map_or("", |text| &*text.value);
        if text == ARP_CACHE_KEYWORD {
            continue;
        }
        let Ok(net) = text.parse::<IpNet>() else {
            element.reject(EXPECTED, problems);
            if nearest(text, [ARP_CACHE_KEYWORD]).is_some() {
                problems.add_help(&element.at, "did you mean \"arp-cache\"?");
            }
            continue;
        };

        let shortest = net.max_prefix_len() - bounds::NOTIFY_BITS;
        if net.prefix_len() < shortest {
            let message = format!("found {net}, expected a prefix length of at least {shortest}");
            let most = 1 << bounds::NOTIFY_BITS;
            let help =
                format!("each host gets a unicast announcement, so a network is limited to {most} hosts");
            problems.error(&element.at, message, help);
            continue;
        }
        networks.push(net);
    }
    Some(networks)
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
        for (given, expected) in cases {
            let announce = announce(given.clone());
            for (n, millis) in (0..).zip(expected) {
                assert_eq!(
                    announce.due(n),
                    Some(Duration::from_millis(*millis)),
                    "{given}: announcement {n}"
                );
            }
            let more = announce.due(u32::try_from(expected.len()).unwrap());
            assert_eq!(more.is_none(), announce.refresh.is_zero(), "{given}: and so on");
        }
        // Refreshes for a year, and for a hundred years.
        let default = AnnounceSchedule::default();
        assert_eq!(default.due(525_604), Some(Duration::from_secs(5 + 60 * 525_600)));
        assert_eq!(default.due(52_560_004), Some(Duration::from_secs(5 + 60 * 52_560_000)));
        assert!(default.due(u32::MAX).is_some());
    }

    #[test]
    fn an_item_overrides_only_the_keys_that_it_has() {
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
