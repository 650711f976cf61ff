//! Points in time in Pacemaker's configuration and output. People can write them in many forms.

use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{FixedOffset, Local, NaiveDate, NaiveTime};
use pgcm_system::{clock, span::millis};

/// The forms of ISO 8601 that Pacemaker reads, apart from rare ones. It writes the first of each.
const DATES: [&str; 4] = ["%Y-%m-%d", "%Y%m%d", "%Y-%j", "%G-W%V-%u"];
const TIMES: [&str; 4] = ["%H:%M:%S%.f", "%H:%M", "%H%M%S", "%H%M"];

/// Whether `until` has passed. Without a valid `until` there is no end, so the answer is false.
pub fn is_over(until: Option<&str>) -> bool {
    until.and_then(read).and_then(clock::age_of).is_some_and(|age| !age.is_zero())
}

/// The time `instant`, in milliseconds since 1970. `None` if it is not valid.
pub fn unix_ms_of(instant: &str) -> Option<u64> {
    read(instant)?.duration_since(UNIX_EPOCH).ok().map(millis)
}

/// Reads a point in time as Pacemaker does. `None` if it is not valid.
///
/// A time without a zone is local, in the zone's present offset. A date without a time begins in UTC.
fn read(text: &str) -> Option<SystemTime> {
    let (date, rest) = text.trim().split_once(['T', ' ']).unwrap_or((text.trim(), "00:00Z"));
    let date = DATES.iter().find_map(|form| NaiveDate::parse_from_str(date, form).ok())?;
    let (time, zone) = rest.split_at(rest.find(['Z', ' ', '+', '-']).unwrap_or(rest.len()));
    let time = TIMES.iter().find_map(|form| NaiveTime::parse_from_str(time, form).ok())?;
    let offset = match zone.trim() {
        "" => *Local::now().offset(),
        "Z" => FixedOffset::east_opt(0)?,
        zone => zone.parse().or_else(|_| format!("{zone}:00").parse()).ok()?,
    };
    Some(date.and_time(time).and_local_timezone(offset).single()?.into())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use chrono::TimeDelta;

    use super::*;

    #[test]
    fn dates_are_read_as_pacemaker_reads_them() {
        let at = |unix_s| Some(UNIX_EPOCH + Duration::from_secs(unix_s));
        let ten_past_six = at(1_797_833_400);
        for (text, expected) in [
            // `crm_resource --move --lifetime` writes one of the first three, depending on the node's time zone.
            ("2026-12-21 06:10:00Z", ten_past_six),
            ("2026-12-21 07:10:00 +01:00", ten_past_six),
            ("2026-12-21 00:40:00 -05:30", ten_past_six),
            ("2026-12-21T06:10:00.000Z", ten_past_six),
            ("2026-12-21T07:10:00+01:00", ten_past_six),
            ("2026-12-21T07:10+0100", ten_past_six),
            ("20261221T081000 +02", ten_past_six),
            ("2026-355 06:10Z", ten_past_six),
            ("2026-W52-1T06:10Z", ten_past_six),
            ("2026-12-21", at(1_797_811_200)),
            ("2026-13-21", None),
            ("2026-12-21 soon", None),
            ("", None),
        ] {
            assert_eq!(read(text), expected, "{text}");
        }
        let local = format!("2026-12-21 06:10:00 {}", Local::now().offset());
        assert_eq!(read("2026-12-21 06:10:00"), read(&local));
    }

    #[test]
    fn an_end_in_another_time_zone_passes() {
        let written = |hours: i64| {
            let zone = FixedOffset::east_opt(3600).expect("a zone");
            let end = Local::now().with_timezone(&zone) + TimeDelta::hours(hours);
            end.format("%Y-%m-%d %H:%M:%S %:z").to_string()
        };
        assert!(is_over(Some(&written(-2))));
        assert!(!is_over(Some(&written(2))));
        assert!(!is_over(None) && !is_over(Some("never")));
    }
}
