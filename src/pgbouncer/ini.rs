//! The lines of PgBouncer's configuration. PgBouncer itself judges them: this only finds them.

use std::{collections::BTreeMap, path::Path};

/// A line that sets something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    pub file: &'a Path,
    /// The number of its line, from 1.
    pub line: usize,
    /// Without brackets.
    pub section: &'a str,
    /// How many sections have begun before it, its own included.
    pub sections: usize,
    pub key: &'a str,
    pub value: &'a str,
}

/// A line of a file: its number, and its text.
pub(super) type Line<'a> = (&'a Path, usize, &'a str);

/// The entries among `lines`, which are in the order in which PgBouncer reads them.
pub(super) fn entries<'a>(lines: &[Line<'a>]) -> Vec<Entry<'a>> {
    let (mut section, mut sections, mut entries) = ("", 0, Vec::new());
    for &(file, line, text) in lines {
        let text = text.trim();
        if let Some((name, _)) = text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            (section, sections) = (name, sections + 1);
        } else if let Some((key, value)) = text.split_once('=').filter(|_| !is_comment(text)) {
            let key = key.trim_end().trim_matches(['\'', '"']);
            entries.push(Entry { file, line, section, sections, key, value: value.trim_start() });
        }
    }
    entries
}

pub fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with([';', '#'])
}

/// The entries of `[pgbouncer]` that count. If the section begins again, PgBouncer forgets those before.
pub fn settings<'a>(entries: &[Entry<'a>]) -> BTreeMap<&'a str, &'a str> {
    let all = || entries.iter().filter(|entry| entry.section == "pgbouncer");
    let last = all().map(|entry| entry.sections).max();
    all().filter(|it| Some(it.sections) == last).map(|it| (it.key, it.value)).collect()
}

impl<'a> Entry<'a> {
    pub fn is_database(&self) -> bool {
        self.section == "databases"
    }

    /// The value of `name` in the line of a database or a user, such as `a=1 b = '2'`.
    pub fn option(&self, name: &str) -> Option<&'a str> {
        let (mut rest, mut found) = (self.value, None);
        while let Some((key, after)) = rest.split_once('=') {
            let after = after.trim_start();
            let value;
            (value, rest) = match after.strip_prefix('\'') {
                Some(quoted) => quoted.split_once('\'').unwrap_or((quoted, "")),
                None => after.split_once([' ', '\t']).unwrap_or((after, "")),
            };
            if key.trim() == name {
                found = Some(value);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> Vec<Entry<'_>> {
        let lines: Vec<_> =
            text.lines().zip(1..).map(|(it, line)| (Path::new("ini"), line, it)).collect();
        entries(&lines)
    }

    #[test]
    fn an_option_is_found_by_its_whole_name_and_in_quotes() {
        let all =
            of("[users]\n; x = a=1\n'app' = idle_limit=9 password='limit=8 ' limit = '2' other=3");
        let [entry] = all[..] else { panic!("{all:?}") };
        assert_eq!((entry.key, entry.line, entry.section), ("app", 3, "users"));
        assert_eq!(
            ["limit", "other", "none"].map(|it| entry.option(it)),
            [Some("2"), Some("3"), None]
        );
    }

    #[test]
    fn only_the_last_section_of_settings_counts() {
        let all = of("[pgbouncer]\na = 1\n[databases]\nb = 2\n[pgbouncer]\nc = 3");
        assert_eq!(settings(&all), BTreeMap::from([("c", "3")]));
    }
}
