//! Wall-clock time: for people, and for time limits that other machines must understand.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, FixedOffset};

use crate::span::millis;

/// The current time, as RFC 3339 in UTC with milliseconds.
pub fn now_rfc3339() -> String {
    humantime::format_rfc3339_millis(now()).to_string()
}

/// The time `unix_ms` milliseconds after 1970, in the same form.
pub fn rfc3339_of(unix_ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(unix_ms)).to_string()
}

/// The time `after` from now, as RFC 3339 in UTC with seconds.
pub fn rfc3339_after(after: Duration) -> String {
    humantime::format_rfc3339_seconds(now() + after).to_string()
}

/// Whether `until` (RFC 3339) has passed. Without a valid `until` there is no end, so the answer is false.
pub fn is_over(until: Option<&str>) -> bool {
    until.and_then(read).is_some_and(|until| until < now())
}

/// How long ago `instant` (RFC 3339) was. Zero if it is in the future, `None` if it is not a valid time.
pub fn age(instant: &str) -> Option<Duration> {
    Some(now().duration_since(read(instant)?).unwrap_or_default())
}

/// The time `instant` (RFC 3339), in milliseconds since 1970. `None` if it is not valid.
pub fn unix_ms_of(instant: &str) -> Option<u64> {
    let since = read(instant)?.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(since.as_millis()).ok()
}

/// Reads RFC 3339, also with spaces between the date, the time and the zone.
fn read(text: &str) -> Option<SystemTime> {
    text.trim().parse::<DateTime<FixedOffset>>().ok().map(SystemTime::from)
}

/// How long ago `instant` was. `None` if it is in the future.
pub fn age_of(instant: SystemTime) -> Option<Duration> {
    now().duration_since(instant).ok()
}

/// The date, in UTC, of the time `unix_s` seconds after 1970.
pub fn date(unix_s: u64) -> String {
    let instant = UNIX_EPOCH + Duration::from_secs(unix_s);
    humantime::format_rfc3339_seconds(instant).to_string().chars().take(10).collect()
}

/// Milliseconds since 1970.
pub fn unix_ms() -> u64 {
    millis(now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// The current time, as files have it.
#[expect(clippy::disallowed_methods, reason = "the one place that reads the wall clock")]
pub fn now() -> SystemTime {
    SystemTime::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_in_any_zone() {
        for text in [
            "2026-12-21T06:10:00.000Z",
            "2026-12-21T07:10:00+01:00",
            "2026-12-21 00:40:00 -05:30",
            "2026-12-21 06:10:00Z",
        ] {
            assert_eq!(unix_ms_of(text), Some(1_797_833_400_000), "{text}");
        }
        assert_eq!(unix_ms_of("2026-13-21T06:10:00Z"), None);
    }

    #[test]
    fn only_a_valid_time_in_the_past_is_over() {
        assert!(is_over(Some("2020-01-01T00:00:00Z")));
        assert!(!is_over(Some(&rfc3339_after(Duration::from_secs(7200)))));
        assert!(!is_over(None) && !is_over(Some("never")));
    }
}
