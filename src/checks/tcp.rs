//! Judges PgBouncer's TCP settings: they must not end healthy connections, nor leave clients at a dead machine. No IO.
//!
//! `tcp_user_timeout` also ends a connection whose peer is alive but does not read, in both directions. So it is only for
//! a PgBouncer on which pgcm cannot disconnect the clients of a dead machine itself.

use crate::{
    model::{Check, Finding},
    pgbouncer::version::Version,
};

/// The `tcp_user_timeout` for such a PgBouncer, in milliseconds. Patroni needs about as long to replace a dead primary.
pub(crate) const USER_TIMEOUT_MS: u64 = 30_000;
pub(crate) const USER_TIMEOUT: &str = "tcp_user_timeout";
/// Its probes find a dead machine that has received the whole query. Both are in seconds, as in the shipped template.
const KEEPALIVE: [(&str, u64); 2] = [("tcp_keepidle", 2), ("tcp_keepintvl", 1)];
/// What `pgcm init` adds. With PgBouncer's defaults, clients wait 15 s after a failed login, and hours for a machine that has
/// rebooted. The first probe finds that out, so their number can be high enough for idle connections to outlast a gap in the
/// network.
pub(crate) const TIMEOUTS: [(&str, &str); 4] = [
    ("server_login_retry", "0.2"),
    ("tcp_keepidle", "2"),
    ("tcp_keepintvl", "1"),
    ("tcp_keepcnt", "120"),
];
/// The settings that [`findings`] needs.
pub(crate) const SETTINGS: [&str; 3] = [KEEPALIVE[0].0, KEEPALIVE[1].0, USER_TIMEOUT];
/// What Linux uses for a setting of [`KEEPALIVE`] that is 0, in seconds.
const LINUX: [u64; 2] = [7200, 75];
/// An operator may prefer a longer `tcp_user_timeout` than ours. Up to this wait for a dead machine is not reported.
const ACCEPTED_WAIT_S: u64 = 300;

/// What a `tcp_user_timeout` of `limit_ms` costs on a day without a failure.
pub(crate) fn cost(limit_ms: u64) -> String {
    let limit = humantime::format_duration(std::time::Duration::from_millis(limit_ms));
    format!(
        "disconnects an export whose reader pauses for {limit}, and an import that waits as long for a lock"
    )
}

/// What is wrong with the PgBouncer at `place`. `settings` are some values of its `SHOW CONFIG`.
pub(crate) fn findings(
    place: &str,
    version: Version,
    settings: &[(String, String)],
) -> Vec<Finding> {
    let value = |key: &str| -> Option<u64> {
        let (_, value) = settings.iter().find(|(known, _)| known == key)?;
        value.parse().ok()
    };
    let [Some(idle), Some(interval), Some(limit_ms)] = SETTINGS.map(value) else {
        return Vec::new();
    };
    let slow = (!version.can_kill_clients()).then(|| too_slow(place, [idle, interval], limit_ms));
    too_short(place, version, limit_ms).into_iter().chain(slow.flatten()).collect()
}

/// A finding if `tcp_user_timeout` ends healthy connections sooner than this `version` needs it to.
fn too_short(place: &str, version: Version, limit_ms: u64) -> Option<Finding> {
    let remedy = match version.can_kill_clients() {
        // Clients inherit the value from the listening socket, unless PgBouncer has one to set.
        true if (1..=USER_TIMEOUT_MS).contains(&limit_ms) => format!(
            "set {USER_TIMEOUT} = 900000 in its template, which needs no restart; delete the line only just before \
             you restart PgBouncer, because without a restart the old limit would come back"
        ),
        false if (1..USER_TIMEOUT_MS).contains(&limit_ms) => format!(
            "set {USER_TIMEOUT} = {USER_TIMEOUT_MS} in its template; PgBouncer 1.24 and later need no such limit"
        ),
        _ => return None,
    };
    let words =
        format!("with {USER_TIMEOUT} = {limit_ms}, the PgBouncer at {place} {}", cost(limit_ms));
    Some(Check::TcpUserTimeout.warn(words, remedy))
}

/// A finding if TCP needs long to notice a dead machine. `keepalive` has the values of [`KEEPALIVE`].
fn too_slow(place: &str, keepalive: [u64; 2], limit_ms: u64) -> Option<Finding> {
    let effective = |(set, default): (u64, u64)| if set == 0 { default } else { set };
    // With a limit, Linux ignores `tcp_keepcnt`, but it sends at least one probe.
    let notices_s =
        keepalive.into_iter().zip(LINUX).map(effective).sum::<u64>().max(limit_ms / 1000);
    let wait = match limit_ms {
        // Linux repeats a lost query for that long.
        0 => "15 minutes or longer".to_owned(),
        _ if notices_s <= ACCEPTED_WAIT_S => return None,
        _ => format!("{notices_s} s"),
    };
    let wrong =
        KEEPALIVE.into_iter().zip(keepalive).filter(|((_, good), set)| !(1..=*good).contains(set));
    let mut lines: Vec<String> = wrong.map(|((key, good), _)| format!("{key} = {good}")).collect();
    if !(1..=ACCEPTED_WAIT_S * 1000).contains(&limit_ms) {
        lines.push(format!(
            "{USER_TIMEOUT} = {USER_TIMEOUT_MS}, which also {}",
            cost(USER_TIMEOUT_MS)
        ));
    }
    let words = format!(
        "if the primary's machine dies, clients of the PgBouncer at {place} can wait {wait} for an answer"
    );
    let remedy = format!(
        "update to PgBouncer 1.24, or write into the section [pgbouncer] of its template: {}",
        lines.join(", ")
    );
    Some(Check::TcpTimeouts.warn(words, remedy))
}

#[cfg(test)]
mod tests {
    use pgcm_testing::Says;

    use super::*;

    fn found(version: &str, values: [u64; 3]) -> Vec<Finding> {
        let pairs = SETTINGS.into_iter().zip(values);
        let settings: Vec<_> =
            pairs.map(|(key, value)| (key.to_owned(), value.to_string())).collect();
        findings("/s", Version::parse(version), &settings)
    }

    #[test]
    fn only_an_old_pgbouncer_needs_a_user_timeout_and_none_needs_a_short_one() {
        let (old, new) = ("PgBouncer 1.23.1", "PgBouncer 1.24.0");
        let (short, slow) = (Some(Check::TcpUserTimeout), Some(Check::TcpTimeouts));
        for (version, values, expected) in [
            (new, [0, 0, 0], None),
            (new, [2, 1, 0], None),
            (new, [2, 1, 3000], short.clone()),
            (new, [2, 1, 30_000], short.clone()),
            (new, [2, 1, 900_000], None),
            (old, [2, 1, 3000], short),
            (old, [2, 1, 30_000], None),
            (old, [10, 5, 120_000], None),
            (old, [2, 1, 0], slow.clone()),
            (old, [0, 1, 30_000], slow.clone()),
            (old, [2, 1, 3_600_000], slow),
        ] {
            let checks = Vec::from_iter(found(version, values).into_iter().map(|it| it.check));
            assert_eq!(checks, Vec::from_iter(expected), "{version} {values:?}");
        }
        assert_eq!(findings("/s", Version::parse(old), &[]), []);
    }

    #[test]
    fn an_old_pgbouncer_gets_just_the_missing_settings() {
        for (values, wait, remedy) in [
            ([0, 0, 0], "15 minutes", "tcp_keepidle = 2, tcp_keepintvl = 1, tcp_user"),
            ([2, 1, 0], "15 minutes", "template: tcp_user_timeout = 30000, which also disconnects"),
            ([0, 1, 30_000], "wait 7201 s", "template: tcp_keepidle = 2"),
        ] {
            let found = found("PgBouncer 1.18.0", values)[0].to_string();
            assert!(found.contains(wait) && found.says(remedy), "{found}");
        }
    }
}
