//! Changes single values in a file like `postgresql.conf`, and keeps all else. No IO.

use std::path::Path;

use pgcm_postgres::upgrade::settings;

use crate::manager::upgrade::{
    archive,
    layout::{Layout, Time},
};

/// The settings, or their prefixes, with which a server of the old cluster follows or leads another one.
const OF_REPLICATION: [&str; 4] =
    ["primary_", "recovery_target", "synchronized_standby_slots", "promote_trigger_file"];

/// A line that sets something.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Line<'a> {
    /// In lower case.
    pub name: String,
    pub value: String,
    before: &'a str,
    after: &'a str,
}

impl<'a> Line<'a> {
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        let start = line.trim_start();
        let rest = start.trim_start_matches(|it: char| it.is_alphanumeric() || "_.".contains(it));
        let name =
            Some(start[..start.len() - rest.len()].to_lowercase()).filter(|it| !it.is_empty())?;
        let rest = rest.trim_start_matches([' ', '\t', '=']);
        let before = &line[..line.len() - rest.len()];
        let Some(quoted) = rest.strip_prefix('\'') else {
            let (value, after) =
                rest.split_at(rest.find([' ', '\t', '#', '\r', '\n']).unwrap_or(rest.len()));
            return Some(Self { name, value: value.to_owned(), before, after });
        };
        let (mut value, mut signs) = (String::new(), quoted.chars());
        loop {
            match signs.next()? {
                '\'' if !signs.as_str().starts_with('\'') => {
                    return Some(Self { name, value, before, after: signs.as_str() });
                }
                '\'' | '\\' => value.push(signs.next()?),
                sign => value.push(sign),
            }
        }
    }

    pub(super) fn is_include(&self) -> bool {
        self.name.starts_with("include")
    }

    fn with(&self, value: &str) -> String {
        let is_number = !value.is_empty() && value.chars().all(|it| it.is_ascii_digit());
        let value = if is_number { value.to_owned() } else { settings::quoted(value) };
        format!("{}{value}{}", self.before, self.after)
    }
}

/// Whether a file with this `path` may have settings.
pub(super) fn has_settings(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let others = ["hba", "ident", "pg_ctl.conf", "start.conf"];
    name.ends_with(".conf") && !others.iter().any(|it| name.contains(it))
}

/// The `text` with what `change` makes of each line that sets something. `None` makes a comment of it.
fn changed(text: &str, change: impl Fn(&Line<'_>) -> Option<String>) -> String {
    let one = |line: &str| match Line::parse(line).map(|it| (change(&it), it)) {
        Some((Some(value), parsed)) if value != parsed.value => parsed.with(&value),
        Some((None, _)) => format!("# not for this cluster: {line}"),
        _ => line.to_owned(),
    };
    text.split_inclusive('\n').map(one).collect()
}

/// The old cluster's `text` for the new one, whose version refuses the `unknown` settings.
pub(super) fn for_new_cluster(text: &str, layout: &Layout, unknown: &[String]) -> String {
    changed(text, |Line { name, value, .. }| match archive::inert(name, value) {
        Some(inert) => Some(inert.to_owned()),
        None if name == "port" => Some(layout.interim_port.to_string()),
        None if unknown.contains(name) || OF_REPLICATION.iter().any(|it| name.starts_with(it)) => {
            None
        }
        None => Some(layout.rewritten(name, value, Time::Interim)),
    })
}

/// The value that `text` gives the setting `name`.
pub(super) fn value(text: &str, name: &str) -> Option<String> {
    text.lines().filter_map(Line::parse).rfind(|it| it.name == name).map(|it| it.value)
}

/// The `text` with the settings of `own` in place of its own. The port, the archive, replication and each name that `stays`
/// are left as they are.
pub(super) fn merged(text: &str, own: &str, stays: impl Fn(&str) -> bool) -> String {
    let stays = |Line { name, .. }: &Line<'_>| {
        name == "port"
            || archive::NAMES.contains(&&**name)
            || OF_REPLICATION.iter().any(|it| name.starts_with(it))
            || stays(name)
    };
    let kept = text.lines().filter(|line| Line::parse(line).is_none_or(|it| stays(&it)));
    let added = own.lines().filter_map(Line::parse).filter(|it| !stays(it));
    kept.map(|it| format!("{it}\n"))
        .chain(added.map(|it| settings::line(&it.name, &it.value)))
        .collect()
}

/// The `text` with the directories of the new cluster in place of the old ones.
pub(super) fn with_new_paths(text: &str, layout: &Layout) -> String {
    changed(text, |it| Some(layout.rewritten("", &it.value, Time::Interim)))
}

/// The new cluster's `text` with the usual port.
pub(super) fn at_usual_port(text: &str, layout: &Layout) -> String {
    let is_interim =
        |it: &Line<'_>| it.name == "port" && it.value == layout.interim_port.to_string();
    changed(text, |it| {
        Some(if is_interim(it) { layout.port.to_string() } else { it.value.clone() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::upgrade::layout::tests::debian;

    #[test]
    fn the_values_of_a_node_win_over_those_of_the_primary() {
        let text = "# altered\nwork_mem = '1MB'\njit = 'off'\narchive_command = 'new'";
        let own = "Work_mem = '2MB'\narchive_command = 'true'\nwal_level = 'logical'\n# port = 1\n";
        let once = merged(text, own, |name| name == "wal_level");
        assert_eq!(once, "# altered\narchive_command = 'new'\nwork_mem = '2MB'\n");
        assert_eq!(merged(&once, own, |name| name == "wal_level"), once);
    }

    #[test]
    fn only_what_must_differ_changes() {
        let lines = [
            ("\u{feff}# port = 5432\r\n", None),
            ("Port=5432\t# (restart)\r\n", Some("Port=5433\t# (restart)\r\n")),
            (
                "data_directory '/var/lib/postgresql/15/main'\n",
                Some("data_directory '/var/lib/postgresql/17/main'\n"),
            ),
            (
                "archive_command = 'echo ''#'' \\' %p' # ours\n",
                Some("archive_command = 'true' # ours\n"),
            ),
            ("log_line_prefix = '%m\\t'\n", None),
            ("include_dir 'conf.d'\n", None),
            (
                "primary_conninfo = 'host=a'\n",
                Some("# not for this cluster: primary_conninfo = 'host=a'\n"),
            ),
            ("gone = 1", Some("# not for this cluster: gone = 1")),
        ];
        let (old, new): (String, String) =
            lines.into_iter().map(|(old, new)| (old, new.unwrap_or(old))).unzip();
        assert_eq!(for_new_cluster(&old, &debian(), &["gone".into()]), new);
        assert_eq!(at_usual_port(&new, &debian()), new.replace("5433", "5432"));
    }
}
