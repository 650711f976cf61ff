//! Reads and changes single lines of PgBouncer's files and of their templates. No IO.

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

/// The name in the `line` of a database with its `=`, and each option with its key.
pub(crate) fn options(line: &str) -> (&str, Vec<(&str, &str)>) {
    let (name, mut rest) = line.split_at(line.find('=').map_or(line.len(), |at| at + 1));
    let mut found = Vec::new();
    while let Some((key, after)) = rest.split_once('=') {
        let (value, option) = (after.trim_start(), rest);
        rest = &value[length(value)..];
        found.push((key.trim(), option[..option.len() - rest.len()].trim()));
    }
    (name, found)
}

/// The length of the value with which `text` begins. An expression of a template may contain spaces.
fn length(text: &str) -> usize {
    let (mut at, mut is_quoted) = (0, false);
    while let Some(letter) = text[at..].chars().next() {
        // A quote inside is written twice.
        is_quoted ^= letter == '\'' && text.starts_with('\'');
        if letter.is_whitespace() && !is_quoted {
            break;
        }
        let expression = text[at..].strip_prefix("{{").and_then(|it| it.find("}}"));
        at += expression.map_or(letter.len_utf8(), |inner| inner + "{{}}".len());
    }
    at
}

/// The name of the database or setting in a `line`.
pub(crate) fn name(line: &str) -> Option<&str> {
    let (name, _) = line.split_once('=').filter(|_| !crate::pgbouncer::ini::is_comment(line))?;
    Some(name.trim())
}

/// The options `host` and `port` in the `line` of a database.
pub(crate) fn place(line: &str) -> String {
    let all = options(line).1;
    let of = |wanted| all.iter().rfind(|(key, _)| *key == wanted).map(|(_, option)| *option);
    PLACE.into_iter().filter_map(of).collect::<Vec<_>>().join(" ")
}

/// The `line` of a database with another [`place`].
pub(crate) fn with_place(line: &str, place: &str) -> String {
    let (name, options) = options(line);
    let kept = options.into_iter().filter(|(key, _)| !PLACE.contains(key)).map(|(_, it)| it);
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
