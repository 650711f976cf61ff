//! Finds mistakes in PgBouncer's templates that PgBouncer accepts, or refuses without naming the cause.

use std::{collections::HashSet, net::IpAddr, path::Path};

use pgcm_system::printable::invisible;

use crate::{
    agent::proxy::render::RenderError,
    pgbouncer::{
        files::Files,
        ini::is_comment,
        shown::{ShownDatabase, UNNAMED},
    },
};

/// An error for the first line of the template `text` with an invisible character, or with `{#` in a password.
pub(super) fn in_text(file: &Path, text: &str) -> Option<RenderError> {
    let lines = text.lines().zip(1..).filter(|(line, _)| !is_comment(line));
    lines.into_iter().find_map(|(text, line)| {
        let reason = hidden(text).or_else(|| comment_in_password(text))?;
        Some(RenderError::Refused { file: file.to_owned(), line, reason })
    })
}

/// The message for an invisible character in the `line`, outside of quotes.
fn hidden(line: &str) -> Option<String> {
    let unquoted = line.split('\'').step_by(2).flat_map(str::chars);
    let name = unquoted.into_iter().find_map(invisible)?;
    Some(format!(
        "the line has {name}; type it again, or put the value in single quotes if that is meant"
    ))
}

/// The message for a `{#` in a password, which the template would take for a comment.
fn comment_in_password(line: &str) -> Option<String> {
    let (_, value) = line.split_once("password=")?;
    let value = value.split_whitespace().next()?.split("{{").next()?;
    let words =
        "{# begins a comment of the template, also in a password; write {{ \"{#\" }} instead";
    value.trim_start_matches('\'').get(1..)?.contains("{#").then(|| words.to_owned())
}

/// An error for a database of `files` whose host changes with the primary, and is no valid address or name. `now` and
/// `later` are PgBouncer's databases with two different primaries.
pub(super) fn in_hosts(
    files: &Files,
    now: &[ShownDatabase],
    later: &[ShownDatabase],
) -> Option<RenderError> {
    let fixed: HashSet<&str> = later.iter().filter_map(|it| it.host.as_deref()).collect();
    let is_host = |host: &str| {
        let is_name = host.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it));
        let address = host.split('%').next().unwrap_or(host);
        is_name || host.starts_with(['/', '@']) || address.parse::<IpAddr>().is_ok()
    };
    let (database, host) = now.iter().find_map(|database| {
        let hosts = database.host.as_deref().filter(|hosts| !fixed.contains(hosts))?;
        Some((database, hosts.split(',').find(|host| !is_host(host))?))
    })?;
    let name = if database.name == UNNAMED { "*" } else { &database.name };
    let entries = files.entries();
    let entry = entries.iter().rfind(|entry| entry.is_database() && entry.key == name)?;
    // What follows a wrong separator may be a password.
    let shown = host.split(|it: char| !it.is_ascii_graphic() || it == '=').next().unwrap_or(host);
    let reason = format!(
        "`{shown}` is no host; write host={{{{.Host}}}} port=5432, with a space between them"
    );
    Some(RenderError::Refused { file: entry.file.to_owned(), line: entry.line, reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_seen_is_named_unless_it_is_in_quotes_or_a_comment() {
        for (text, expected) in [
            ("a = host={{.Host}}\u{a0}port=5432", Some("a no-break space")),
            ("pool_mode = transaction\u{200b}", Some("U+200B")),
            ("a = password=x{#y#}z", Some("also in a password")),
            ("a = password='x{#y'", Some("also in a password")),
            ("a = password='x\u{a0}y' {# why #}", None),
            ("a = password=x{{ \"{#\" }}y", None),
            ("; a\u{a0}comment", None),
        ] {
            let found =
                in_text(Path::new("t"), &format!("[databases]\n{text}\n")).map(|it| it.to_string());
            assert_eq!(found.is_some(), expected.is_some(), "{text}: {found:?}");
            let is_named = |(found, words): (String, &str)| {
                found.starts_with("t, line 2") && found.contains(words)
            };
            assert!(found.clone().zip(expected).is_none_or(is_named), "{found:?}");
        }
    }
}
