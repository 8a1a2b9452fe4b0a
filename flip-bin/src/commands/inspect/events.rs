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
    const MS_PER_DAY: u64 = 86_400_000;
    let date = format_date(ms / MS_PER_DAY);

    let time = ms % MS_PER_DAY;
    let hours = time / 3_600_000;
    let minutes = time / 60_000 % 60;
    let seconds = time / 1000 % 60;
    let millis = time % 1000;
    format!("{date}T{hours:02}:{minutes:02}:{seconds:02}.{millis:03}Z")
}

/// Formats a number of days since 1970 as `2026-11-21`.
fn format_date(days: u64) -> String {
    const DAYS_PER_400_YEARS: u64 = 146_097;

    // Skip whole cycles of the calendar first, because the clock may be at any year.
    let mut year = 1970 + days / DAYS_PER_400_YEARS * 400;
    let mut day = days % DAYS_PER_400_YEARS;
    while day >= 365 + leap_days(year) {
        day -= 365 + leap_days(year);
        year += 1;
    }

    let lengths = [31, 28 + leap_days(year), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let mut month = 0;
    while day >= lengths[month] {
        day -= lengths[month];
        month += 1;
    }
    format!("{year:04}-{:02}-{:02}", month + 1, day + 1)
}

/// Returns 1 for a leap year, and 0 for any other.
fn leap_days(year: u64) -> u64 {
    u64::from(year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_those_of_date() {
        // Made with `date -u -d @N +%FT%TZ`.
        let table = [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (951_868_799_999, "2000-02-29T23:59:59.999Z"),
            (1_763_769_599_001, "2025-11-21T23:59:59.001Z"),
            (4_107_542_399_000, "2100-02-28T23:59:59.000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ];
        for (ms, expected) in table {
            assert_eq!(format_utc(ms), expected, "{ms}");
        }
        assert!(format_utc(u64::MAX).ends_with('Z'));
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
