//! The WAL of one node, described so that another node can compare it with its own. No IO.

use std::fmt;

use pgcm_postgres::{history::History, lsn::Lsn};

/// The end of the WAL of a server that accepts writes.
pub(crate) const OPEN: Lsn = Lsn(u64::MAX);

/// One timeline of a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Timeline {
    pub(crate) number: u32,
    pub(crate) begin: Lsn,
    /// A checksum of its first record, if the node still has that. Two promotions can take the same number at the same
    /// position.
    pub(crate) checksum: Option<u32>,
}

impl Timeline {
    /// All of a `history`, which is that of the timeline `newest`. Oldest first.
    pub(crate) fn all(history: &History, newest: u32) -> Vec<Self> {
        history
            .timelines(newest)
            .map(|(number, begin)| Self { number, begin, checksum: None })
            .collect()
    }

    fn is(self, other: Self) -> bool {
        (self.number, self.begin) == (other.number, other.begin)
            && self.checksum.zip(other.checksum).is_none_or(|(own, theirs)| own == theirs)
    }
}

/// The history of a node's WAL, and what is known about its last commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Branch {
    pub(crate) system: String,
    /// Oldest first.
    pub(crate) timelines: Vec<Timeline>,
    /// Every record begins before this position.
    pub(crate) end: Lsn,
    /// Every commit begins before this position.
    pub(crate) commits_before: Lsn,
    /// There is a commit at this position or later, or the WAL there cannot be read.
    pub(crate) commit_after: Option<Lsn>,
}

impl Branch {
    /// A branch that was not searched for commits yet. On an [`OPEN`] one, a commit can come at any moment.
    pub(crate) fn new(system: String, timelines: Vec<Timeline>, end: Lsn) -> Self {
        let commit_after = (end == OPEN).then_some(OPEN);
        Self { system, timelines, end, commits_before: end, commit_after }
    }

    pub(crate) fn timeline(&self) -> u32 {
        self.timelines.last().map_or(0, |timeline| timeline.number)
    }

    /// Each timeline, with the position where this branch leaves it.
    fn spans(&self) -> impl Iterator<Item = (Timeline, Lsn)> {
        let ends = self.timelines.iter().skip(1).map(|next| next.begin).chain([self.end]);
        self.timelines.iter().copied().zip(ends.map(|end| end.min(self.end)))
    }

    /// The position up to which both have the same WAL.
    pub(crate) fn shared(&self, other: &Self) -> Lsn {
        let common = |(timeline, end): (Timeline, Lsn)| {
            let (_, theirs) = other.spans().find(|(theirs, _)| timeline.is(*theirs))?;
            (self.system == other.system).then(|| end.min(theirs))
        };
        self.spans().filter_map(common).last().unwrap_or_default()
    }

    /// Whether this branch has every commit of `other`. `None` until `other` was searched for commits.
    pub(crate) fn has_commits_of(&self, other: &Self) -> Option<bool> {
        let shared = self.shared(other);
        if shared >= other.commits_before {
            return Some(true);
        }
        other.commit_after.filter(|commit| *commit >= shared).map(|_| false)
    }

    /// The positions from which this branch must be searched for commits, so that `others` can judge it. The latest is
    /// first, and the search can end with the first commit.
    pub(crate) fn forks<'a>(&self, others: impl Iterator<Item = &'a Self>) -> Vec<Lsn> {
        let unknown = others.filter(|other| other.has_commits_of(self).is_none());
        let mut forks: Vec<Lsn> = unknown.map(|other| other.shared(self)).collect();
        forks.sort_unstable_by(|a, b| b.cmp(a));
        forks.dedup();
        forks
    }

    /// Adds the result of a search that began at `from`.
    pub(crate) fn searched(&mut self, from: Lsn, has_commit: bool) {
        if has_commit {
            self.commit_after = self.commit_after.max(Some(from));
        } else {
            self.commits_before = self.commits_before.min(from);
        }
    }

    /// Reads the text that `Display` wrote. Further words are ignored.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let timeline = |text: &str| {
            let mut parts = text.split(':');
            let (number, begin) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
            Some(Timeline { number, begin, checksum: parts.next().and_then(|it| it.parse().ok()) })
        };
        Some(Self {
            system: word(text, "system")?.to_owned(),
            timelines: word(text, "timelines")?.split(',').map(timeline).collect::<Option<_>>()?,
            end: word(text, "end")?.parse().ok()?,
            commits_before: word(text, "commits-before")?.parse().ok()?,
            commit_after: word(text, "commit-after").and_then(|it| it.parse().ok()),
        })
    }
}

/// The value of the word `name=value` in `text`.
pub(crate) fn word<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

impl fmt::Display for Branch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "end={} commits-before={}", self.end, self.commits_before)?;
        if let Some(commit) = self.commit_after {
            write!(f, " commit-after={commit}")?;
        }
        write!(f, " system={} timelines=", self.system)?;
        for (at, Timeline { number, begin, checksum }) in self.timelines.iter().enumerate() {
            write!(f, "{}{number}:{begin}", if at > 0 { "," } else { "" })?;
            if let Some(checksum) = checksum {
                write!(f, ":{checksum}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A branch that begins with timeline 1. `later` has the number and the begin of each other timeline.
    pub(crate) fn branch(later: &[(u32, u64)], end: u64) -> Branch {
        let timeline =
            |&(number, begin): &(u32, u64)| Timeline { number, begin: Lsn(begin), checksum: None };
        let timelines = [(1, 0)].iter().chain(later).map(timeline).collect();
        Branch::new("7".to_owned(), timelines, Lsn(end))
    }

    #[test]
    fn two_branches_share_their_wal_up_to_the_first_difference() {
        let own = branch(&[(2, 500), (4, 700)], 900);
        for (name, other, shared) in [
            ("the same", own.clone(), 900),
            ("behind", branch(&[(2, 500)], 600), 600),
            ("stayed on a timeline", branch(&[(2, 500)], 800), 700),
            ("promoted earlier", branch(&[(2, 500), (3, 650)], 950), 650),
            ("the same number elsewhere", branch(&[(2, 480)], 950), 480),
            ("has a history, but not its WAL", branch(&[(2, 500)], 400), 400),
            ("another cluster", Branch { system: "8".to_owned(), ..own.clone() }, 0),
        ] {
            assert_eq!([own.shared(&other), other.shared(&own)], [Lsn(shared); 2], "{name}");
        }
    }

    #[test]
    fn two_promotions_at_one_position_differ_by_their_first_record() {
        let promoted = |checksum| {
            let mut branch = branch(&[(2, 500)], 900);
            branch.timelines[1].checksum = checksum;
            branch
        };
        assert_eq!(promoted(Some(1)).shared(&promoted(Some(2))), Lsn(500));
        assert_eq!(promoted(Some(1)).shared(&promoted(None)), Lsn(900));
    }

    #[test]
    fn wal_beyond_a_fork_matters_only_if_it_has_a_commit() {
        let (own, other) = (branch(&[(2, 500)], 900), branch(&[], 600));
        assert_eq!(own.has_commits_of(&other), None);
        assert_eq!(other.forks([&own, &branch(&[], 550)].into_iter()), [Lsn(550), Lsn(500)]);
        for has_commit in [false, true] {
            let mut other = other.clone();
            other.searched(Lsn(500), has_commit);
            assert_eq!(own.has_commits_of(&other), Some(!has_commit));
            assert_eq!(Branch::parse(&format!("{other} newer=1")), Some(other));
        }
        assert_eq!(own.has_commits_of(&branch(&[(2, 500)], OPEN.0)), Some(false));
    }
}
