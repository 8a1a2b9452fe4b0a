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
    // Howard Hinnant's `civil_from_days`. Its years begin in March, and its eras of 400 years in year 0.
    let (days, rest) = (ms / 86_400_000 + 719_468, ms % 86_400_000);
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let since_march = (5 * day_of_year + 2) / 153;
    let (month, day) = ((since_march + 2) % 12 + 1, day_of_year - (153 * since_march + 2) / 5 + 1);
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    let (hours, minutes, seconds) = (rest / 3_600_000, rest / 60_000 % 60, rest / 1000 % 60);
    let millis = rest % 1000;
    format!("{year:04}-{month:02}-{day:02}T{hours:02}:{minutes:02}:{seconds:02}.{millis:03}Z")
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
