//! The values of node attributes: statuses, data statuses and promotion scores.

use std::fmt;

use pgcm_system::named_enum;

named_enum! {
    /// `<resource>-status`: what a node is doing.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum Status {
        Primary = "PRI",
        Sync = "HS:sync",
        /// One of several standbys. Commits wait for some of them.
        Quorum = "HS:quorum",
        Potential = "HS:potential",
        Async = "HS:async",
        Alone = "HS:alone",
        Stopped = "STOP",
    }
}

named_enum! {
    /// `<resource>-data-status`: how complete a node's data is. It survives a power loss of all nodes.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum DataStatus {
        /// The primary: it has every acknowledged commit.
        Latest = "LATEST",
        /// The synchronous standby: it has every acknowledged commit too.
        Sync = "STREAMING|SYNC",
        /// One of several standbys that together have every acknowledged commit. One alone may lack some.
        Quorum = "STREAMING|QUORUM",
        Potential = "STREAMING|POTENTIAL",
        Async = "STREAMING|ASYNC",
        Disconnected = "DISCONNECT",
    }
}

impl DataStatus {
    /// The value of an attribute that counts only from `timeline` on, such as `STREAMING|SYNC@7`.
    pub(crate) fn since_timeline(self, timeline: u32) -> String {
        format!("{}@{timeline}", self.name())
    }

    /// Reads an attribute's value. Returns `None` for unknown words.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let word = text.split_once('@').map_or(text, |(word, _)| word);
        Self::named(word)
    }

    /// Whether the value claims that the node has every acknowledged commit.
    pub(crate) fn is_complete(self) -> bool {
        matches!(self, Self::Latest | Self::Sync)
    }

    /// Whether a standby without a primary gives this up by itself. Only the primary may revoke a complete claim.
    pub(crate) fn ends_alone(self) -> bool {
        !self.is_complete() && self != Self::Disconnected
    }
}

/// A promotion score, as Pacemaker compares it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Score(i32);

impl Score {
    /// Pacemaker's infinity.
    const INFINITE: i32 = 1_000_000;

    pub(crate) const PRIMARY: Self = Self(pgcm_pacemaker::score::PRIMARY);
    /// For a primary before its first monitor. [`Self::PRIMARY`] would tell pgcm that this monitor has run.
    pub(crate) const PROMOTED: Self = Self(Self::PRIMARY.0 - 1);
    pub(crate) const SYNC: Self = Self(100);
    /// Another standby has more WAL, and this one could not get it.
    pub(crate) const BEHIND: Self = Self(10);
    /// For a former primary that comes back while another node may be promoted in its place.
    pub(crate) const RESERVE: Self = Self(50);
    pub(crate) const NEVER: Self = Self(-Self::INFINITE);

    /// Whether Pacemaker may promote a node with this score.
    pub(crate) fn allows_promotion(self) -> bool {
        self.0 >= 0
    }

    /// Reads an attribute's value.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text.trim() {
            "INFINITY" | "+INFINITY" => Some(Self(Self::INFINITE)),
            "-INFINITY" => Some(Self::NEVER),
            number => number
                .parse()
                .ok()
                .map(|score: i32| Self(score.clamp(-Self::INFINITE, Self::INFINITE))),
        }
    }
}

impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Self::INFINITE => f.write_str("INFINITY"),
            score if score == -Self::INFINITE => f.write_str("-INFINITY"),
            score => write!(f, "{score}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_read_back() {
        for status in Status::ALL {
            assert_eq!(Status::named(status.name()), Some(status));
        }
        for status in DataStatus::ALL {
            assert_eq!(DataStatus::parse(status.name()), Some(status));
            assert_eq!(DataStatus::parse(&status.since_timeline(7)), Some(status));
        }
        for score in [Score::PRIMARY, Score::SYNC, Score::RESERVE, Score::BEHIND, Score::NEVER] {
            assert_eq!(Score::parse(&score.to_string()), Some(score));
        }
    }

    #[test]
    fn only_a_score_of_zero_or_more_allows_promotion() {
        assert!(Score::SYNC.allows_promotion() && Score::PRIMARY > Score::SYNC);
        assert!(!Score::NEVER.allows_promotion());
        assert_eq!(Score::parse("-2000000"), Some(Score::NEVER));
        assert_eq!(Score::parse("many"), None);
    }
}
