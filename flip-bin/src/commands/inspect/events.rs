//! Formats events as lines for people.

use anyhow::Context;
use flip_core::record::{EventLevel, Record};

use crate::shared::api::LostEvents;
use crate::shared::printable;

/// Formats one line of the stream: the time, the level, the event and its subject.
pub fn render(line: &str) -> anyhow::Result<String> {
    if let Ok(lost) = serde_json::from_str::<LostEvents>(line) {
        return Ok(match lost.lost {
            Some(1) => "(1 event was discarded)".to_owned(),
            Some(many) => format!("({many} events were discarded)"),
            None => "(the daemon has restarted: showing events since the restart)".to_owned(),
        });
    }

    let record: Record =
        serde_json::from_str(line).context("the daemon is running a different version of flip")?;
    let level = match record.level {
        EventLevel::Debug => "DEBUG",
        EventLevel::Info => " INFO",
        EventLevel::Warning => " WARN",
        EventLevel::Error => "ERROR",
    };
    Ok(format!("{:>6}  {}  {level}  {}", record.seq, format_utc(record.wall_ms), printable(&record.line())))
}

/// Formats a time as `2026-11-21T23:59:59.999Z`.
pub fn format_utc(ms: u64) -> String {
    // The end of the year 9999. RFC 3339 has no later time, but a wrong clock may.
    const LATEST_MS: u64 = 253_402_300_799_999;

    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(ms.min(LATEST_MS));
    humantime::format_rfc3339_millis(time).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_time_can_be_shown() {
        assert_eq!(format_utc(1_763_769_599_001), "2025-11-21T23:59:59.001Z");
        assert_eq!(format_utc(u64::MAX), "9999-12-31T23:59:59.999Z");
    }

    #[test]
    fn an_event_is_one_line() {
        let line = r#"{"seq":7,"wall_ms":0,"kind":"member_down","level":"warning","text":"member is down",
            "server":"b","generation":3,"voters":["a","c"],"error":"with a space"}"#;
        assert_eq!(
            render(line).unwrap(),
            "     7  1970-01-01T00:00:00.000Z   WARN  member is down server=b generation=3 voters=a,c \
             error=\"with a space\""
        );
        assert_eq!(render(r#"{"lost":12}"#).unwrap(), "(12 events were discarded)");
        assert!(render(r#"{"lost":null}"#).unwrap().contains("restarted"));
        assert!(render(r#"{"nonsense":1}"#).is_err());
    }
}
