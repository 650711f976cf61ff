//! How long a section of HAProxy retries a connection, and how soon it marks a server as down.

use std::time::Duration;

/// HAProxy waits this long before it connects again to a server that has refused.
const TURNAROUND: Duration = Duration::from_secs(1);
const INTER: Duration = Duration::from_secs(1);
/// A port that is open for this long is seen, so that the count of failures begins again.
const FASTINTER: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Timing {
    pub retries: u32,
    /// So many checks must fail in a row.
    fall: u32,
    /// The time between two checks, and between two after one has failed.
    inter: Duration,
    fastinter: Option<Duration>,
}

impl Default for Timing {
    fn default() -> Self {
        Self { retries: 3, fall: 3, inter: Duration::from_secs(2), fastinter: None }
    }
}

impl Timing {
    /// Takes note of a line. If servers differ, the last one counts.
    pub(super) fn take(&mut self, words: &[&str]) {
        match words {
            ["retries", count, ..] => self.retries = count.parse().unwrap_or(self.retries),
            ["default-server" | "server", options @ ..] => {
                let after =
                    |word: &str| options.windows(2).rfind(|it| it[0] == word).map(|it| it[1]);
                self.fall = after("fall").and_then(|it| it.parse().ok()).unwrap_or(self.fall);
                self.inter = after("inter").and_then(duration).unwrap_or(self.inter);
                self.fastinter = after("fastinter").and_then(duration).or(self.fastinter);
            }
            _ => {}
        }
    }

    /// For how long a client tries a server that refuses.
    pub(super) fn patience(&self) -> Duration {
        TURNAROUND * self.retries
    }

    /// A server whose checks begin to fail is marked as down after this long at the latest. A check can take `inter` too.
    pub(super) fn until_down(&self) -> Duration {
        (self.inter + self.fastinter.unwrap_or(self.inter)) * self.fall
    }

    /// Options for a server that gets new clients for at most `open` after it begins to refuse them. With these, it is marked
    /// as down only when the last of them has used up its retries. A silent one has at least as much time as before.
    pub(super) fn outlasting_retries(&self, open: Duration) -> String {
        let count = |time: Duration, each: Duration| time.as_millis().div_ceil(each.as_millis());
        let of_refusal = count(open + self.patience() + FASTINTER, FASTINTER) + 1;
        let fall = of_refusal.max(count(self.until_down(), INTER + FASTINTER));
        format!("inter {}ms fastinter {}ms fall {fall}", INTER.as_millis(), FASTINTER.as_millis())
    }
}

/// A time without a unit is in milliseconds.
fn duration(text: &str) -> Option<Duration> {
    text.parse().map(Duration::from_millis).ok().or_else(|| humantime::parse_duration(text).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_goes_down_after_the_last_retry_and_no_sooner_than_before() {
        for (lines, fall) in [
            ("", 12),
            ("retries 2\ndefault-server inter 3s fastinter 1s fall 3", 10),
            ("retries 10\nserver a a:1 check fall 1", 26),
            ("default-server inter 1m fall 2\nserver a a:1 inter 9000", 24),
            ("default-server inter 9s fastinter 500ms fall 30", 190),
            ("retries ${N}\ndefault-server fall ${N}", 12),
        ] {
            let mut timing = Timing::default();
            lines.lines().for_each(|it| timing.take(&crate::haproxy::words(it)));
            let expected = format!("inter 1000ms fastinter 500ms fall {fall}");
            assert_eq!(timing.outlasting_retries(Duration::from_secs(2)), expected, "{lines}");
        }
    }
}
