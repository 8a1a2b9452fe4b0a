//! Records: events in the form that the log, plugins, event streams and their clients get.
//!
//! The node emits an [`Event`], which refers to servers and items by their positions in its config.
//! The driver passes it to `Record::new`. The resulting record has names instead of positions,
//! numbers with their units, and a sentence for the operator, so it stays valid when the config
//! changes.
//!
//! Only this module turns an event into text. `docs/events.md` is generated from records.

mod causes;
mod describe;
mod names;
#[cfg(test)]
mod tests;

pub use causes::MoveCauses;
pub(crate) use describe::describe_clock_drift;

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::event::{Event, ItemState};
use crate::base::id::{CheckRef, ItemRef};
use crate::config::Config;

/// One event. Fields that its kind does not use are left out.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Record {
    /// Sequence number of the event since the daemon's start, from 1, without gaps.
    pub seq: u64,
    /// Time of the event by the host's clock, in milliseconds since 1970.
    pub wall_ms: u64,
    /// Kind of the event. Its name does not change between releases: `member_down`.
    pub kind: Cow<'static, str>,
    /// Importance for the operator: `debug`, `info`, `warning` or `error`.
    pub level: EventLevel,
    /// The event in plain words, without the names and numbers in the other fields.
    pub text: Cow<'static, str>,
    /// Id of the server to which the event refers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// Name of the system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system: Option<String>,
    /// Name of the item.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub item: Option<String>,
    /// The health check: its kind and target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<String>,
    /// The item's previous state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<ItemState>,
    /// The item's new state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<ItemState>,
    /// The reason, as one word.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Cow<'static, str>>,
    /// Why an item was acquired or released. It is set when the hook has finished, because `reason`
    /// is then only `hook_done`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cow<'static, str>>,
    /// The generation of `server`; in `declared_down`, its new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
    /// The generation that ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_generation: Option<u64>,
    /// Ids of the servers whose ballots made a verdict.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub voters: Vec<String>,
    /// Number of ballots that count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ballots: Option<u64>,
    /// Number of ballots or live servers that are needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quorum: Option<u64>,
    /// A duration or delay that belongs to the event, ms. After a failover: how long no server had
    /// the item.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_ms: Option<f64>,
    /// The delay of this process, or the length of the machine's suspend, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late_ms: Option<f64>,
    /// Time until the next try, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_ms: Option<f64>,
    /// Source address of a datagram or a request, `ip:port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// In `duplicate_id`: the address that the config has for this server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<String>,
    /// The hook: `alive`, `down`, `announce` or `post`. Or the request: `POST /v1/drain/a`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<Cow<'static, str>>,
    /// The error message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Number of failures in a row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failures: Option<u64>,
    /// Number of failures in a row that make the check unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fall: Option<u64>,
    /// Id of the server that observed it; or the client that requested it: a token, or a user and a
    /// process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// MAC address of the other host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// In `drift`: how many times in a row it has happened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub times: Option<u64>,
    /// Which of its two outcomes the event reports, such as true if a check became healthy and
    /// false if it became unhealthy. The meaning depends on `kind`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<bool>,
    /// Version of a config file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// In `catalog_file`: the entries, such as items, whose earlier edits the new file has
    /// replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended: Vec<String>,
    /// Ids of the keys, starting with the one that encrypts outgoing messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
}

/// The importance of an event for the operator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Level))]
#[serde(rename_all = "snake_case")]
pub enum EventLevel {
    /// Useful when looking for the cause of a problem.
    Debug,
    /// A change that matters to a user.
    #[default]
    Info,
    /// A problem that an operator should look into.
    Warning,
    /// A failure.
    Error,
}

impl Record {
    /// Creates the record of `event`, with the sequence number `seq` and the time `wall_ms`.
    /// `config` is the config that the server ran when the event happened.
    #[must_use]
    pub fn new(event: &Event, config: &Config, seq: u64, wall_ms: u64) -> Self {
        Self { seq, wall_ms, ..describe::event_record(event, config) }
    }

    fn with_server(mut self, config: &Config, server: usize) -> Self {
        self.server = Some(config.servers[server].id.clone());
        self
    }

    fn with_item(mut self, config: &Config, at: ItemRef) -> Self {
        let system = &config.systems[at.system];
        self.system = Some(system.name.clone());
        self.item = system.items.get(at.item).map(|item| item.name.to_owned());
        self
    }

    /// Adds a check, with its system and its item. A check of a whole system has no item.
    fn with_check(mut self, config: &Config, at: CheckRef) -> Self {
        let system = &config.systems[at.system];
        self.system = Some(system.name.clone());
        self.item = at.item.and_then(|item| system.items.get(item)).map(|item| item.name.to_owned());
        self.check = config.check(at).map(|check| check.kind.to_string());
        self
    }

    /// Returns the memory that the record takes with its texts, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let texts = [
            &self.server,
            &self.system,
            &self.item,
            &self.check,
            &self.address,
            &self.expected,
            &self.error,
            &self.by,
            &self.mac,
        ];
        let text_bytes: usize = texts.into_iter().flatten().map(String::capacity).sum();

        let list_entries = self.voters.iter().chain(&self.keys).chain(&self.ended);
        let list_bytes: usize = list_entries.map(|text| text.capacity() + size_of::<String>()).sum();

        // A borrowed word is static, and takes no memory of its own.
        let optional_words = [&self.reason, &self.cause, &self.action].into_iter().flatten();
        let words = [&self.kind, &self.text].into_iter().chain(optional_words);
        let word_bytes: usize =
            words.filter(|word| matches!(word, Cow::Owned(_))).map(|word| word.len()).sum();

        size_of::<Self>() + text_bytes + list_bytes + word_bytes
    }

    /// Returns the record as one line for the operator, without its time: the text, then the other
    /// fields as `name=value`.
    #[must_use]
    pub fn line(&self) -> String {
        let mut line = self.text.to_string();
        // Serializing lists the fields that are set. It cannot fail, because a record has only
        // simple values and lists of texts.
        let Ok(serde_json::Value::Object(fields)) = serde_json::to_value(self) else { return line };

        for (name, value) in fields {
            if ["seq", "wall_ms", "kind", "level", "text"].contains(&name.as_str()) {
                continue;
            }

            let value = match value {
                serde_json::Value::String(text) if needs_no_quotes(&text) => text,
                serde_json::Value::Array(list) => {
                    let texts: Vec<_> = list.iter().filter_map(serde_json::Value::as_str).collect();
                    texts.join(",")
                }
                value => value.to_string(),
            };
            line.push_str(&format!(" {name}={value}"));
        }
        line
    }
}

fn needs_no_quotes(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"' && byte != b'=')
}

/// Converts a duration to milliseconds, rounded to microseconds.
fn fractional_millis(span: Duration) -> f64 {
    (span.as_secs_f64() * 1_000_000.0).round() / 1_000.0
}
