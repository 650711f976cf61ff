//! Where both clusters of an upgrade are on one node, and how a setting of the old one reads in the new one. No IO.

use std::path::{Path, PathBuf};

use pgcm_system::files;
use serde::{Deserialize, Serialize};

/// The settings in which Debian names a cluster, as in `postgresql-17-main.log`.
const NAMING: [&str; 3] = ["cluster_name", "external_pid_file", "log_filename"];

/// A directory of the old cluster, and its counterpart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    pub old: PathBuf,
    /// That of the new cluster while both run.
    pub interim: PathBuf,
    /// Whether the new cluster gets the old path in the end, because that names no version.
    pub is_swapped: bool,
}

/// While both clusters run, or after the new one has replaced the old one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Time {
    Interim,
    Final,
}

impl Directory {
    /// The path with the version `to` in place of `from`, if it names that.
    pub fn versioned(old: &Path, (from, to): (u32, u32)) -> Option<Self> {
        let (text, from) = (old.to_str()?, from.to_string());
        let is_alone = |at: &usize| {
            let is_digit = |it: char| it.is_ascii_digit();
            !text[..*at].ends_with(is_digit) && !text[at + from.len()..].starts_with(is_digit)
        };
        let at = text.rmatch_indices(&from).map(|(at, _)| at).find(is_alone)?;
        let interim = format!("{}{to}{}", &text[..at], &text[at + from.len()..]).into();
        Some(Self { old: old.to_owned(), interim, is_swapped: false })
    }

    /// A directory next to `old`, which takes its place later.
    pub fn beside(old: &Path, to: u32) -> Self {
        Self {
            old: old.to_owned(),
            interim: files::beside(old, &format!("-{to}")),
            is_swapped: true,
        }
    }

    /// Where the new cluster has it in the end.
    pub fn last(&self) -> &Path {
        if self.is_swapped { &self.old } else { &self.interim }
    }

    pub fn at(&self, time: Time) -> &Path {
        if time == Time::Final { self.last() } else { &self.interim }
    }

    /// Where the old cluster, of the version `from`, has it in the end.
    pub fn retired(&self, from: u32) -> PathBuf {
        if self.is_swapped {
            files::beside(&self.old, &format!("-{from}"))
        } else {
            self.old.clone()
        }
    }
}

/// Both clusters on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The old and the new major version.
    pub from: u32,
    pub to: u32,
    pub data: Directory,
    /// `None` if the configuration is in the data directory.
    pub config: Option<Directory>,
    /// `None` if the WAL is in the data directory. It is never swapped.
    pub wal: Option<Directory>,
    pub programs: Directory,
    /// The usual port of Postgres.
    pub port: u16,
    pub interim_port: u16,
    /// That of the second cluster's manager, if it has an API.
    pub api_port: u16,
    /// The name of the cluster, as its manager knows it.
    pub cluster: String,
    /// The manager's unit, and whether that starts at boot.
    pub unit: String,
    pub is_enabled: bool,
    /// The manager's own configuration.
    pub file: Option<PathBuf>,
}

/// The `text` with `new` wherever it names the directory `old`, or something in it.
fn with_path(text: &str, old: &Path, new: &Path) -> String {
    let (old, new) = (old.to_string_lossy(), new.to_string_lossy());
    let continues = |it: char| it.is_alphanumeric() || "._-".contains(it);
    let (mut changed, mut done) = (String::new(), 0);
    for (at, _) in text.match_indices(&*old).filter(|_| !old.is_empty()) {
        if !text[..at].ends_with(continues) && !text[at + old.len()..].starts_with(continues) {
            changed.extend([&text[done..at], &new]);
            done = at + old.len();
        }
    }
    changed + &text[done..]
}

impl Layout {
    /// The data directory, and that of the configuration.
    pub fn directories(&self) -> impl Iterator<Item = &Directory> {
        std::iter::once(&self.data).chain(&self.config)
    }

    /// Where the new cluster has its configuration at this `time`.
    pub fn config_at(&self, time: Time) -> &Path {
        self.config.as_ref().unwrap_or(&self.data).at(time)
    }

    /// The old cluster's `value` of the setting `name`, as the new cluster needs it at this `time`.
    pub fn rewritten(&self, name: &str, value: &str, time: Time) -> String {
        let all = self.directories().chain([&self.programs]).chain(&self.wal);
        let value = all.fold(value.to_owned(), |text, it| with_path(&text, &it.old, it.at(time)));
        let cluster = self.data.old.file_name().unwrap_or_default().to_string_lossy();
        let renamed = |text: String, between| {
            let [old, new] = [self.from, self.to].map(|it| format!("{it}{between}{cluster}"));
            text.replace(&old, &new)
        };
        if NAMING.contains(&name) { ['-', '/'].into_iter().fold(value, renamed) } else { value }
    }

    /// The new cluster's `text` with its final paths.
    pub fn unswapped(&self, text: &str) -> String {
        self.directories()
            .fold(text.to_owned(), |text, it| with_path(&text, &it.interim, it.last()))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn versioned(path: &str) -> Option<Directory> {
        Directory::versioned(Path::new(path), (15, 17))
    }

    /// Debian's paths, from Postgres 15 to 17.
    pub(crate) fn debian() -> Layout {
        Layout {
            from: 15,
            to: 17,
            data: versioned("/var/lib/postgresql/15/main").unwrap(),
            config: versioned("/etc/postgresql/15/main"),
            programs: versioned("/usr/lib/postgresql/15/bin").unwrap(),
            port: 5432,
            interim_port: 5433,
            api_port: 8009,
            cluster: "15-main".into(),
            ..Layout::default()
        }
    }

    #[test]
    fn the_last_number_that_is_the_version_changes() {
        for (old, new) in [
            ("/disk15/pg15/data", Some("/disk15/pg17/data")),
            ("/var/lib/pgsql/15/data", Some("/var/lib/pgsql/17/data")),
            ("/srv/150/2015", None),
            ("/pg/data", None),
        ] {
            assert_eq!(versioned(old).map(|it| it.interim), new.map(PathBuf::from), "{old}");
        }
    }

    #[test]
    fn only_whole_paths_and_the_names_of_the_cluster_change() {
        for (name, old, new) in [
            ("ssl_key_file", "/etc/postgresql/15/main/a.key", "/etc/postgresql/17/main/a.key"),
            ("log_filename", "postgresql-15-main.log", "postgresql-17-main.log"),
            ("cluster_name", "15/main", "17/main"),
            (
                "on_start",
                "/opt/15-main.sh /etc/postgresql/15/main2",
                "/opt/15-main.sh /etc/postgresql/15/main2",
            ),
            ("x", "/backup/etc/postgresql/15/main", "/backup/etc/postgresql/15/main"),
        ] {
            assert_eq!(debian().rewritten(name, old, Time::Final), new);
        }
    }

    #[test]
    fn a_path_without_a_version_comes_back() {
        let layout = Layout { data: Directory::beside(Path::new("/pg/data"), 17), ..debian() };
        let interim = layout.rewritten("x", "'/pg/data/a.crt' /pg/database", Time::Interim);
        assert_eq!(interim, "'/pg/data-17/a.crt' /pg/database");
        assert_eq!(layout.unswapped(&interim), "'/pg/data/a.crt' /pg/database");
        assert_eq!(layout.data.retired(15), Path::new("/pg/data-15"));
    }
}
