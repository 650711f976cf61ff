//! The lines of PgBouncer's configuration. PgBouncer itself judges them: this only finds them.

use std::{borrow::Cow, collections::BTreeMap, path::Path};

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

    /// The port of a database. `None` if it is no number.
    pub fn port(&self) -> Option<u16> {
        self.option("port").map_or(Some(5432), |it| it.parse().ok())
    }

    /// The value of the last option called `name`, without its quotes.
    pub fn option(&self, name: &str) -> Option<Cow<'a, str>> {
        options(self.value).iter().rfind(|it| it.key == name).map(ConnectOption::value)
    }
}

/// One `key=value` in the line of a database or a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectOption<'a> {
    pub key: &'a str,
    /// The key and the value as they are written.
    pub text: &'a str,
    /// The value as it is written.
    quoted: &'a str,
}

impl<'a> ConnectOption<'a> {
    fn value(&self) -> Cow<'a, str> {
        let Some(inner) = self.quoted.strip_prefix('\'') else { return self.quoted.into() };
        inner.strip_suffix('\'').unwrap_or(inner).replace("''", "'").into()
    }
}

/// The options in `text`, such as `a=1 b = 'it''s'`. It may be a part of a template.
pub fn options(mut text: &str) -> Vec<ConnectOption<'_>> {
    let mut found = Vec::new();
    while let Some((key, after)) = text.split_once('=') {
        let after = after.trim_start();
        let (quoted, rest) = after.split_at(value_length(after));
        let whole = text[..text.len() - rest.len()].trim();
        found.push(ConnectOption { key: key.trim(), text: whole, quoted });
        text = rest;
    }
    found
}

/// The length of the value with which `text` begins. An expression of a template may contain spaces and quotes.
fn value_length(text: &str) -> usize {
    let is_quoted = text.starts_with('\'');
    let mut at = usize::from(is_quoted);
    while let Some(letter) = text[at..].chars().next() {
        let rest = &text[at..];
        at += match rest.strip_prefix("{{").and_then(|it| it.find("}}")) {
            Some(inner) => inner + "{{}}".len(),
            None if is_quoted && rest.starts_with("''") => 2,
            None if is_quoted && letter == '\'' => return at + 1,
            None if !is_quoted && letter.is_whitespace() => break,
            None => letter.len_utf8(),
        };
    }
    at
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
            [Some("2".into()), Some("3".into()), None]
        );
    }

    #[test]
    fn a_doubled_quote_does_not_end_a_value() {
        let all = of("[databases]\nother = password='a''b' host=10.9.9.9 dbname='it''s'");
        let found = ["host", "dbname"].map(|it| all[0].option(it));
        assert_eq!(found, ["10.9.9.9", "it's"].map(|it| Some(it.into())));
    }

    #[test]
    fn only_the_last_section_of_settings_counts() {
        let all = of("[pgbouncer]\na = 1\n[databases]\nb = 2\n[pgbouncer]\nc = 3");
        assert_eq!(settings(&all), BTreeMap::from([("c", "3")]));
    }
}
