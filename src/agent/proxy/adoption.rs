//! Carries an edit of one of PgBouncer's files over to its template. No IO.
//!
//! A playbook knows nothing of pgcm. It writes the whole file again, with the old way to the primary. So a database that
//! followed the primary continues to do that, and so does a new one at the same place.

use std::collections::{HashMap, HashSet};

use crate::{
    agent::proxy::{
        context::Context,
        edits::is_marked,
        lines::{escaped, name, place, with_ends, with_place},
        template::render,
    },
    checks::tcp::{TIMEOUTS, USER_TIMEOUT, USER_TIMEOUT_MS},
};

/// The password file that `pgcm init` makes for `auth_user`.
pub(crate) const AUTH_FILE: &str = "auth_user.txt";

/// A template that has taken over an edit of its rendered file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Adoption {
    pub template: String,
    /// A database has got an unknown host, and follows the primary nevertheless.
    pub is_partial: bool,
}

/// A line of a template that has variables: its `source`, and the `text` that it renders as.
struct Variable<'a> {
    source: &'a str,
    text: String,
}

impl Variable<'_> {
    /// Whether this is a database line in which only `host` and `port` are variable, so that the rest may change.
    fn follows(&self) -> bool {
        name(&self.text).is_some()
            && place(self.source).contains("{{")
            && with_place(self.source, "") == escaped(&with_place(&self.text, ""))
    }
}

/// The lines of the `template` that have variables, each rendered alone. `None` if its lines depend on each other.
fn variables<'a>(template: &'a str, context: &Context) -> Option<Vec<Variable<'a>>> {
    let mut variables = Vec::new();
    for source in template.lines().filter(|it| it.contains('{')) {
        let text = render("", source, context)
            .ok()
            .filter(|it| !source.contains("{%") || !it.is_empty())?;
        variables.extend((escaped(&text) != source).then_some(Variable { source, text }));
    }
    Some(variables)
}

/// The new template that renders as `edited` in this `context`. `former` is `proxy.former-places`.
///
/// `None` if the old `template` has loops or conditions, if another computed line has changed, if a database is to leave the
/// cluster, or if the file looks cut off.
pub(super) fn adopt(
    template: &str,
    context: &Context,
    former: &[String],
    edited: &str,
) -> Option<Adoption> {
    let (variables, lines) = (variables(template, context)?, Vec::from_iter(lines(edited)));
    let texts: HashSet<&str> = lines.iter().map(|it| it.text.trim()).collect();
    let has = |text: &str| texts.contains(text.trim());
    let is_lost = |it: &Variable| !it.follows() && !it.text.trim().is_empty() && !has(&it.text);
    if variables.iter().any(is_lost) || !template.lines().filter(|it| is_header(it)).all(has) {
        return None;
    }
    let following = variables.iter().filter(|it| it.follows());
    let following: HashMap<&str, &Variable> =
        following.filter_map(|it| Some((name(&it.text)?, it))).collect();
    let old = |line: &Line| following.get(line.database?).copied();
    let mut kept = Vec::from_iter(lines.iter().filter_map(|it| Some((it, old(it)?))));
    let is_partial = kept
        .iter()
        .map(|(line, old)| (place(line.text), old))
        .any(|(new, old)| new != place(&old.text) && !former.contains(&new));
    if kept.is_empty() != following.is_empty() || is_partial && !former.is_empty() {
        return None;
    }
    // Of several databases at one place, that of the writers counts.
    kept.sort_by_key(|(_, old)| !old.source.contains("readers"));
    let ways = kept
        .iter()
        .flat_map(|(line, old)| [line.text, &old.text].map(|it| (place(it), place(old.source))));
    let of_writers = kept.last().map(|(_, old)| place(old.source));
    let from_former = former.iter().filter_map(|it| Some((it.clone(), of_writers.clone()?)));
    let ways: HashMap<String, String> = from_former.chain(ways).collect();
    let fixed: HashSet<_> = template.lines().map(|it| (name(it), place(it))).collect();
    let by_text: HashMap<&str, &str> = variables.iter().map(|it| (&*it.text, it.source)).collect();
    let last_setting =
        lines.iter().rposition(|it| it.is_setting).filter(|_| !edited.lines().any(is_marked));
    let mut new = String::new();
    for (at, line) in lines.iter().enumerate() {
        let is_new = line.database.is_some() && !fixed.contains(&(line.database, place(line.text)));
        let of_neighbour = || ways.get(&place(line.text)).filter(|_| is_new).cloned();
        let way = old(line).map(|it| place(it.source)).or_else(of_neighbour);
        new += &match (by_text.get(line.text).filter(|_| !line.text.is_empty()), way) {
            (Some(source), _) => (*source).to_owned(),
            (None, Some(way)) => with_place(&escaped(line.text), &way),
            (None, None) => escaped(line.text),
        };
        if last_setting == Some(at) {
            let is_missing = |it: &&str| {
                !lines.iter().any(|line| line.is_setting && name(line.text) == name(it))
            };
            let added = template.lines().filter(|it| is_added(it)).filter(is_missing);
            // The file may end without a line break.
            let end = if line.end.is_empty() { "\n" } else { line.end };
            added.for_each(|it| new.extend([end, it]));
        }
        new += line.end;
    }
    Some(Adoption { template: new, is_partial })
}

/// The `second` change of the template `base`, together with the `first`. Where both set the same name, the second wins.
pub(super) fn combined(base: &str, first: &str, second: &str) -> String {
    let [in_base, in_second] = [base, second].map(|it| it.lines().collect::<HashSet<_>>());
    let renamed: HashSet<&str> = in_second.difference(&in_base).filter_map(|it| name(it)).collect();
    let stays = |it: &&str| match in_base.contains(it) {
        true => in_second.contains(it),
        false => name(it).is_none_or(|name| !renamed.contains(name)),
    };
    let (mut all, mut next) = (Vec::from_iter(first.lines().filter(stays)), 0);
    for line in second.lines() {
        if !in_base.contains(line) {
            all.insert(next, line);
            next += 1;
        } else if let Some(at) = all[next..].iter().position(|it| *it == line) {
            next += at + 1;
        }
    }
    all.into_iter().flat_map(|it| [it, "\n"]).collect()
}

/// Whether `pgcm init` adds such a `line` to PgBouncer's settings: a timeout, or its own `auth_file`.
fn is_added(line: &str) -> bool {
    let key = name(line).unwrap_or_default();
    TIMEOUTS.iter().any(|(it, _)| *it == key)
        || line == format!("{USER_TIMEOUT} = {USER_TIMEOUT_MS}")
        || key == "auth_file" && line.ends_with(AUTH_FILE)
}

/// Whether the `line` begins a section, such as `[databases]`.
fn is_header(line: &str) -> bool {
    line.trim_start().starts_with('[')
}

/// A line of a PgBouncer file that somebody has edited.
struct Line<'a> {
    text: &'a str,
    end: &'a str,
    /// The name before `=`, if the line may define a database. An included file has no sections.
    database: Option<&'a str>,
    is_setting: bool,
}

/// The lines of PgBouncer's file `text`, without the comment line that says that pgcm writes it.
fn lines(text: &str) -> impl Iterator<Item = Line<'_>> {
    let mut section = "[databases]";
    with_ends(text).filter(|(text, _)| !is_marked(text)).map(move |(text, end)| {
        if is_header(text) {
            section = text.trim();
        }
        let is_in = |it: &str| section.starts_with(it);
        let database = name(text).filter(|_| is_in("[databases]"));
        Line { text, end, database, is_setting: is_in("[pgbouncer]") && name(text).is_some() }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEMPLATE: &str = "[databases]\napp = host={{.Host}} port=5432\nstore = host=warehouse\n\
        [pgbouncer]\npool_mode = transaction\nserver_login_retry = 0.2\n";
    const ORIGINAL: &str = "[databases]\napp = host=/run\nstore = host=warehouse\n[pgbouncer]\npool_mode = transaction\n";

    fn context() -> Context {
        Context::new([10, 0, 0, 2].into(), None)
    }

    fn written(template: &str) -> String {
        let text = render("t", template, &context()).expect("it renders");
        crate::agent::proxy::edits::marked("t".as_ref(), &text)
    }

    fn adopted(template: &str, edited: &str) -> Option<(String, bool)> {
        adopt(template, &context(), &[], edited).map(|it| (it.template, it.is_partial))
    }

    #[test]
    fn a_playbook_changes_nothing_until_it_adds_something_and_cannot_take_a_database_away() {
        let of = |edited: &str| {
            adopt(TEMPLATE, &context(), &["host=/run".to_owned()], edited)
                .map(|it| (it.template, it.is_partial))
        };
        assert_eq!(of(ORIGINAL), Some((TEMPLATE.to_owned(), false)));
        let more = ORIGINAL.replace("store", "shop = pool_size=5 host=/run\nother = host=b\nstore");
        let expected = "shop = host={{.Host}} port=5432 pool_size=5\nother = host=b\nstore";
        assert_eq!(of(&more), Some((TEMPLATE.replace("store", expected), false)));
        let appended = written(TEMPLATE).replace("store", "shop = host=/run\nstore");
        let expected = TEMPLATE.replace("store", "shop = host={{.Host}} port=5432\nstore");
        assert_eq!(of(&appended), Some((expected, false)));
        assert_eq!(of(&ORIGINAL.replace("/run", "another-cluster")), None);
    }

    #[test]
    fn a_database_with_the_fixed_address_of_the_primary_keeps_it() {
        let pinned = TEMPLATE.replace("warehouse", "10.0.0.2 port=5432");
        let [edited, expected] =
            [&written(&pinned), &pinned].map(|it| it.replace("store =", "store = pool_size=5"));
        assert_eq!(adopted(&pinned, &edited), Some((expected, false)));
    }

    #[test]
    fn two_edits_of_the_same_file_both_count() {
        let first = "[databases]\na = 1\nb = 2\n[pgbouncer]\nx = 2\ny = 2\n";
        let second = "[databases]\na = 1\nc = 3\n[pgbouncer]\nx = 1\ny = 3\nz = 3\n";
        let both = combined("[databases]\na = 1\n[pgbouncer]\nx = 1\ny = 1\n", first, second);
        assert_eq!(both, "[databases]\na = 1\nc = 3\nb = 2\n[pgbouncer]\ny = 3\nz = 3\nx = 2\n");
    }

    #[test]
    fn an_edit_by_hand_reaches_the_template_but_takes_no_database_off_the_primary() {
        for (from, to, expected, is_partial) in [
            ("transaction", "session ; {{x}}", "session ; {{ \"{\" }}{x}}", false),
            ("server_login_retry = 0.2\n", "", "", false),
            ("5432\n", "5432 pool_size=9\n", "5432 pool_size=9\n", false),
            (
                "store",
                "b = host=10.0.0.2 port=5432\nstore",
                "b = host={{.Host}} port=5432\nstore",
                false,
            ),
            ("10.0.0.2", "warehouse", "", true),
        ] {
            let edited = written(TEMPLATE).replace(from, to);
            assert_eq!(
                adopted(TEMPLATE, &edited),
                Some((TEMPLATE.replace(from, expected), is_partial))
            );
        }
    }

    #[test]
    fn what_cannot_be_carried_over_is_not_guessed() {
        let computed = TEMPLATE.replace("warehouse", "{{ host }} pool_size={{ readers | length }}");
        let kept = written(&computed).replace("transaction", "session");
        assert_eq!(
            adopted(&computed, &kept),
            Some((computed.replace("transaction", "session"), false))
        );
        let looping = format!("{TEMPLATE}{{% for it in readers %}}\n; a\n{{% endfor %}}\n");
        for (template, edited) in [
            (&*computed, &*written(&computed).replace("pool_size=0", "pool_size=1")),
            (&looping, &written(&looping)),
            ("[pgbouncer]\na = {{ host }}\n", "[pgbouncer]\na = 1\n"),
            (TEMPLATE, ""),
            (TEMPLATE, "[databases]\napp = host=/run\n"),
            (TEMPLATE, "[databases]\n[pgbouncer]\n"),
        ] {
            assert_eq!(adopted(template, edited), None, "{edited}");
        }
    }
}
