//! Reads and changes single lines of PgBouncer's files and of their templates. No IO.

use crate::pgbouncer::ini::{self, ConnectOption};

/// The options that say where a database is.
const PLACE: [&str; 2] = ["host", "port"];

/// A template that renders as `text`.
pub(crate) fn escaped(text: &str) -> String {
    let mut template = String::new();
    for (at, letter) in text.char_indices() {
        if letter == '{' && text[at + 1..].starts_with(['{', '%', '#']) {
            template += "{{ \"{\" }}";
        } else {
            template.push(letter);
        }
    }
    template
}

/// Each line of `text`, and its end.
pub(crate) fn with_ends(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split_inclusive('\n').map(|it| it.split_at(it.trim_end_matches(['\r', '\n']).len()))
}

/// Splits the `line` of a database into its name, up to and with `=`, and its connection options.
pub(crate) fn options(line: &str) -> (&str, Vec<ConnectOption<'_>>) {
    let (name, rest) = line.split_at(line.find('=').map_or(line.len(), |at| at + 1));
    (name, ini::options(rest))
}

/// The name of the database or setting in a `line`.
pub(crate) fn name(line: &str) -> Option<&str> {
    let (name, _) = line.split_once('=').filter(|_| !ini::is_comment(line))?;
    Some(name.trim())
}

/// The options `host` and `port` in the `line` of a database.
pub(crate) fn place(line: &str) -> String {
    let all = options(line).1;
    let of = |wanted| all.iter().rfind(|it| it.key == wanted).map(|it| it.text);
    PLACE.into_iter().filter_map(of).collect::<Vec<_>>().join(" ")
}

/// The `line` of a database with its `host` and `port` replaced by `place`.
pub(crate) fn with_place(line: &str, place: &str) -> String {
    let (name, options) = options(line);
    let kept = options.into_iter().filter(|it| !PLACE.contains(&it.key)).map(|it| it.text);
    let parts = [name, place].into_iter().filter(|it| !it.is_empty());
    parts.chain(kept).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_found_and_replaced_also_in_a_template() {
        let line = "app = port={{ port }} password='a b' host={{ a or b }} pool_size=5";
        assert_eq!(place(line), "host={{ a or b }} port={{ port }}");
        assert_eq!(with_place(line, "host=/run"), "app = host=/run password='a b' pool_size=5");
        assert_eq!(with_place("* = host=a", ""), "* =");
    }
}
