//! Timeline histories: where each timeline branched off another one.

use std::path::Path;

use pgcm_system::files;

use crate::lsn::Lsn;

/// The ancestors of a timeline.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct History {
    /// Each ancestor, with the position where the next timeline branched off. Oldest first.
    ancestors: Vec<(u32, Lsn)>,
}

impl History {
    /// Reads a `.history` file. `None` if it is missing or cannot be understood.
    pub fn read(path: &Path) -> Option<Self> {
        Self::parse(&files::read(path).ok()?)
    }

    /// Reads the content of a `.history` file. Empty lines and comments are skipped.
    ///
    /// `None` if a line cannot be understood, because an incomplete history proves nothing.
    pub fn parse(text: &str) -> Option<Self> {
        let mut ancestors = Vec::new();
        for line in text.lines().map(str::trim) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let mut words = line.split_whitespace();
            let timeline = words.next()?.parse().ok()?;
            ancestors.push((timeline, words.next()?.parse().ok()?));
        }
        Some(Self { ancestors })
    }

    /// Where the timeline itself begins. `None` for the first timeline.
    pub fn begins(&self) -> Option<Lsn> {
        self.ancestors.last().map(|&(_, lsn)| lsn)
    }

    /// Where `timeline` begins in this history, which is that of the timeline `newest`. `None` for the first timeline,
    /// and for one that is not in the history.
    pub fn began(&self, timeline: u32, newest: u32) -> Option<Lsn> {
        if timeline == newest {
            return self.begins();
        }
        let at = self.ancestors.iter().position(|(id, _)| *id == timeline)?;
        Some(self.ancestors[at.checked_sub(1)?].1)
    }

    /// All timelines of this history, which is that of the timeline `newest`, and where each begins. Oldest first.
    pub fn timelines(&self, newest: u32) -> impl Iterator<Item = (u32, Lsn)> {
        let numbers = self.ancestors.iter().map(|&(number, _)| number).chain([newest]);
        numbers.zip([Lsn(0)].into_iter().chain(self.ancestors.iter().map(|&(_, lsn)| lsn)))
    }

    /// Where the history left `timeline`. `None` if `timeline` is not in the history.
    pub fn left(&self, timeline: u32) -> Option<Lsn> {
        self.ancestors.iter().rev().find(|(id, _)| *id == timeline).map(|&(_, lsn)| lsn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_tells_where_each_ancestor_was_left() {
        let text = "1\t0/3000148\tno recovery target specified\n\n2\t0/5000000\tbefore 2000\n";
        let history = History::parse(text).expect("a history");
        assert_eq!(history.left(1), Some(Lsn(0x300_0148)));
        assert_eq!(history.left(2), Some(Lsn(0x500_0000)));
        assert_eq!(history.left(3), None);
        assert_eq!(history.begins(), Some(Lsn(0x500_0000)));
        assert_eq!(History::default().begins(), None);
        let began = [1, 2, 3, 4].map(|timeline| history.began(timeline, 3));
        assert_eq!(began, [None, Some(Lsn(0x300_0148)), Some(Lsn(0x500_0000)), None]);
    }

    #[test]
    fn a_history_cut_short_is_none() {
        assert_eq!(History::parse("1\t0/30"), History::parse("1 0/30 x"));
        assert_eq!(History::parse("1\n"), None);
        assert_eq!(History::parse("one 0/1"), None);
    }
}
