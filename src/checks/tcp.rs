//! Decides whether PgBouncer notices in time that the machine of its server is dead. No IO.

use crate::model::{Check, Finding};

/// PgBouncer's settings for this, as in its shipped template: two in seconds, and one in milliseconds.
pub(crate) const SETTINGS: [(&str, u64); 3] =
    [("tcp_keepidle", 2), ("tcp_keepintvl", 1), ("tcp_user_timeout", 3000)];
/// What Linux uses if the first two are 0, in seconds.
const LINUX: [u64; 2] = [7200, 75];
/// A shorter wait is not reported, in seconds.
const SHORT: u64 = 30;

/// A finding if clients of the PgBouncer at `place` would wait for a dead machine for a long time. `settings` are some
/// values of `SHOW CONFIG`.
pub(crate) fn finding(place: &str, settings: &[(String, String)]) -> Option<Finding> {
    let value = |key: &str| -> Option<u64> {
        let (_, value) = settings.iter().find(|(known, _)| known == key)?;
        value.parse().ok()
    };
    let [idle, interval, limit_ms] = SETTINGS.map(|(key, _)| value(key));
    let (idle, interval, limit_ms) = (idle?, interval?, limit_ms?);
    let or = |set: u64, default: u64| if set == 0 { default } else { set };
    // Linux then ignores `tcp_keepcnt`, but it sends at least one probe.
    let notices = (or(idle, LINUX[0]) + or(interval, LINUX[1])).max(limit_ms / 1000);
    let wait = match limit_ms {
        // Linux repeats a lost query for that long.
        0 => "15 minutes or longer".to_owned(),
        _ if notices < SHORT => return None,
        _ => format!("{notices} s"),
    };
    let is_wrong = |(key, good): &(&str, u64)| value(key).is_some_and(|it| it == 0 || it > *good);
    let remedy = SETTINGS.into_iter().filter(is_wrong).map(|(key, good)| format!("{key} = {good}"));
    let words = format!(
        "if the primary's machine dies, clients of the PgBouncer at {place} can wait {wait} for an answer"
    );
    let remedy = format!(
        "write into the section [pgbouncer] of its template: {}",
        remedy.collect::<Vec<_>>().join(", ")
    );
    Some(Check::TcpTimeouts.warn(words, remedy))
}

#[cfg(test)]
mod tests {
    use pgcm_testing::Says;

    use super::*;

    #[test]
    fn a_pgbouncer_that_waits_long_for_a_dead_machine_gets_the_missing_settings() {
        for (values, expected) in [
            ([2, 1, 3000], None),
            ([10, 5, 20_000], None),
            ([0, 0, 0], Some(("15 minutes", "tcp_keepidle = 2, tcp_keepintvl = 1, tcp_user"))),
            ([2, 1, 0], Some(("15 minutes", "template: tcp_user_timeout = 3000"))),
            ([2, 0, 3000], Some(("wait 77 s", "template: tcp_keepintvl = 1"))),
            ([2, 1, 60_000], Some(("wait 60 s", "template: tcp_user_timeout = 3000"))),
        ] {
            let pairs = SETTINGS.into_iter().zip(values);
            let settings: Vec<_> =
                pairs.map(|((key, _), value)| (key.to_owned(), value.to_string())).collect();
            let found = finding("/s", &settings).map(|finding| finding.to_string());
            match expected {
                None => assert_eq!(found, None, "{values:?}"),
                Some((wait, remedy)) => {
                    let found = found.expect(wait);
                    assert!(found.contains(wait) && found.says(remedy), "{found}");
                }
            }
        }
        assert_eq!(finding("/s", &[]), None);
    }
}
