//! Times, steps and outcomes as people say them. JSON and logs keep the exact values and the stored names.

use pgcm_system::clock;

use crate::model::Stage;

/// A duration in milliseconds.
pub fn span(ms: u64) -> String {
    match (ms / 60_000, ms / 1000 % 60, ms / 100 % 10) {
        (0, 0, _) => format!("{ms} ms"),
        (0, seconds, 0) => format!("{seconds} s"),
        (0, seconds, tenths) => format!("{seconds}.{tenths} s"),
        (minutes, 0, _) => format!("{minutes} min"),
        (minutes, seconds, _) => format!("{minutes} min {seconds} s"),
    }
}

/// For how long clients were held, as the end of a sentence. Empty if they were not.
pub fn held(ms: Option<u64>) -> String {
    ms.map(|ms| format!("; clients were held for {}", span(ms))).unwrap_or_default()
}

/// How long ago a time in RFC 3339 was.
pub fn ago(instant: &str) -> String {
    match clock::age(instant).map(|age| age.as_secs()) {
        None => format!("at {instant}"),
        Some(seconds @ ..60) => format!("{seconds} s ago"),
        Some(seconds @ ..7200) => format!("{} min ago", seconds / 60),
        Some(seconds @ ..172_800) => format!("{} h ago", seconds / 3600),
        Some(seconds) => format!("{} days ago", seconds / 86_400),
    }
}

pub fn step(name: &str) -> &str {
    match Stage::named(name) {
        Some(Stage::Migrate) => "move",
        Some(Stage::Unmigrate) => "clean up",
        _ => name,
    }
}

pub fn outcome(name: &str) -> &str {
    match name {
        "put_back" => "undone",
        "needs_hands" => "needs action",
        "unanswered" => "no answer",
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_as_exact_as_people_need_it() {
        let shown = [0, 999, 1000, 2961, 60_000, 90_500].map(span);
        assert_eq!(shown, ["0 ms", "999 ms", "1 s", "2.9 s", "1 min", "1 min 30 s"]);
        assert!(ago("2020-01-01T00:00:00Z").ends_with(" days ago"));
        assert_eq!(ago("noon"), "at noon");
    }
}
