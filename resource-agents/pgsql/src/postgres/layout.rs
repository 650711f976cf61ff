//! Where the parts of a data directory are, and commands that repair it, whatever the layout.
//!
//! A person pastes the commands as root, but the user of Postgres can create any name and any link in the data
//! directory. So commands run as the user of Postgres, and root changes nothing that this user could replace.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use nix::unistd::{AccessFlags, eaccess};
use pgcm_system::{files, root::is_place_of_root, shell};

use crate::postgres::{
    own_files::{self, resolved},
    postmaster::programs::KEEP_WAL,
};

/// The place for the node's own files while `pg_rewind` runs. It is never in a directory that `pg_rewind` changes.
const KEPT: &str = "/var/lib/pgcm-own-files";

/// The first command. Programs fail in a directory that the user of Postgres cannot enter, such as root's home.
const ENTER: &str = "cd /";

/// A data directory and the places outside of it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Layout {
    pub(crate) data: PathBuf,
    /// It contains more than the `lost+found` of a new file system.
    pub(crate) is_filled: bool,
    /// The user of Postgres can rename or create the directory. That is impossible for a mount point.
    pub(crate) can_move: bool,
    /// Root can safely create the directory for the user of Postgres.
    pub(crate) is_place_of_root: bool,
    /// `pg_wal` is a mount point, or a link to a directory.
    pub(crate) has_wal_elsewhere: bool,
    /// The OID and the directory of each tablespace.
    pub(crate) tablespaces: Vec<(String, PathBuf)>,
    /// Postgres' own files and directories at the top of the data directory.
    pub(crate) of_postgres: Vec<OsString>,
    /// The node's own files there, such as its configuration.
    pub(crate) own: Vec<OsString>,
    /// The major version in `PG_VERSION`.
    pub(crate) version: String,
}

impl Layout {
    /// Looks at a data directory. It may be missing or damaged.
    pub(crate) fn of(pgdata: &Path) -> Self {
        let data = resolved(pgdata);
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let is_mount = |path: &Path| mount_points(&mounts).any(|point| Path::new(&point) == path);
        let parent = data.parent().unwrap_or(&data);
        let pg_wal = data.join("pg_wal");
        let names = fs::read_dir(&data).into_iter().flatten().flatten();
        Self {
            is_filled: names.into_iter().any(|entry| entry.file_name() != "lost+found"),
            can_move: !is_mount(&data) && eaccess(parent, AccessFlags::W_OK).is_ok(),
            is_place_of_root: is_place_of_root(pgdata),
            has_wal_elsewhere: pg_wal.is_symlink() || is_mount(&pg_wal),
            tablespaces: own_files::tablespaces(&data),
            of_postgres: own_files::of_postgres(&data).unwrap_or_default(),
            own: own_files::small(&data).unwrap_or_default(),
            version: files::read(&data.join("PG_VERSION")).unwrap_or_default().trim().into(),
            data,
        }
    }

    /// Whether the old data can be kept under another name. Otherwise it has to be deleted before a copy is made.
    pub(crate) fn keeps_old(&self) -> bool {
        let is_whole = !self.has_wal_elsewhere && self.tablespaces.is_empty();
        !self.is_filled || self.can_move && is_whole
    }
}

/// The mount points in `/proc/self/mountinfo`. Some characters are written as octal numbers there.
fn mount_points(mountinfo: &str) -> impl Iterator<Item = String> {
    mountinfo.lines().filter_map(|line| {
        let codes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
        let point = line.split(' ').nth(4)?.to_owned();
        Some(codes.iter().fold(point, |point, (code, text)| point.replace(code, text)))
    })
}

/// How to run the server's programs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Tools<'a> {
    /// The operating system user of Postgres.
    pub(crate) user: &'a str,
    /// The connection string for the primary.
    pub(crate) source: &'a str,
}

impl Tools<'_> {
    fn run(&self, args: &[&str]) -> String {
        shell::line_as(self.user, args)
    }

    fn make_directory(&self, path: &str) -> String {
        shell::line(&["install", "-d", "-o", self.user, "-m", "700", path])
    }

    /// Copies `names` from one directory to another. Nobody else can read the copies: a key that root owned would
    /// otherwise be refused.
    fn copy(&self, names: &[OsString], from: &Path, to: &str) -> String {
        let script = "cd \"$0\" && umask 077 && cp -dR --remove-destination -t \"$@\"";
        let names: Vec<_> = names.iter().map(|name| name.to_string_lossy()).collect();
        let from = text(from);
        let fixed = ["sh", "-c", script, &from, to, "--"];
        self.run(&fixed.into_iter().chain(names.iter().map(AsRef::as_ref)).collect::<Vec<_>>())
    }

    /// Deletes `names` in a directory.
    fn delete(&self, names: &[OsString], dir: &str) -> String {
        let names: Vec<_> = names.iter().map(|name| name.to_string_lossy()).collect();
        let fixed = ["sh", "-c", "cd \"$0\" && rm -rf -- \"$@\"", dir];
        self.run(&fixed.into_iter().chain(names.iter().map(AsRef::as_ref)).collect::<Vec<_>>())
    }
}

/// What a copy needs to know, in addition to [`Tools`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Copy<'a> {
    /// The path of `pg_basebackup`.
    pub(crate) program: &'a str,
    /// The path of `psql`.
    pub(crate) psql: &'a str,
    /// The slot that keeps the WAL which this node needs until it streams.
    pub(crate) slot: Option<&'a str>,
    /// The OID and the directory of each tablespace of the primary.
    pub(crate) tablespaces: &'a [(String, PathBuf)],
    /// The new name of the old data directory, if it can be kept.
    pub(crate) old: &'a Path,
}

/// The commands that make the data directory a copy of the primary's. The node keeps its own files.
///
/// If the old data cannot be renamed, they delete the files of Postgres, but only if the primary answers.
pub(crate) fn replace_commands(layout: &Layout, tools: &Tools<'_>, copy: &Copy<'_>) -> Vec<String> {
    let data = text(&layout.data);
    if layout.can_move && layout.keeps_old() {
        let rename = tools.run(&["mv", &data, &text(copy.old)]);
        let own = tools.copy(&layout.own, copy.old, &data);
        let rename = layout.is_filled.then_some(rename);
        let own = (!layout.own.is_empty()).then_some(own);
        let copied = base_backup(layout, tools, copy, &data);
        return [ENTER.to_owned()].into_iter().chain(rename).chain([copied]).chain(own).collect();
    }
    let mut commands = vec![ENTER.to_owned()];
    if layout.is_filled {
        commands.push(clear(layout, tools, copy));
    } else if layout.is_place_of_root {
        commands.push(tools.make_directory(&data));
    }
    // pg_basebackup needs an empty directory.
    commands.push(base_backup(layout, tools, copy, &text(&layout.data.join(own_files::NEW))));
    let wal = "mv pgcm-new/pg_wal/* pg_wal && rmdir pgcm-new/pg_wal && ";
    let wal = if layout.has_wal_elsewhere { wal } else { "" };
    // The node's own files are still there, and are not replaced. If the old data is too, nothing changes.
    let script =
        format!("cd \"$0\" && test ! -e base && {wal}{{ mv -n pgcm-new/* .; rm -r pgcm-new; }}");
    commands.push(tools.run(&["sh", "-c", &script, &data]));
    commands
}

/// The commands that rewind the data directory of a stopped server. `postgres` and `pg_rewind` are the paths of
/// these programs, and `config` is the main configuration file.
///
/// `pg_rewind` could recover a crashed server by itself, but not if its configuration is elsewhere.
pub(crate) fn rewind_commands(
    layout: &Layout,
    tools: &Tools<'_>,
    [postgres, pg_rewind]: [&str; 2],
    config: &Path,
) -> Vec<String> {
    let data = text(&layout.data);
    let config = format!("config_file={}", config.display());
    let recover =
        [postgres, "--single", "-F", "-D", &data, "-c", &config, "-c", KEEP_WAL, "template1"];
    let server = format!("--source-server={} dbname=postgres", tools.source);
    let rewind = tools.run(&[pg_rewind, "--no-ensure-shutdown", "-D", &data, &server]);
    let mut commands = vec![
        ENTER.to_owned(),
        tools.run(&["rm", "-f", &text(&layout.data.join("standby.signal"))]),
        format!("{} < /dev/null", tools.run(&recover)),
    ];
    if layout.own.is_empty() {
        commands.push(rewind);
        return commands;
    }
    // pg_rewind cannot replace a link, or a file that cannot be written.
    let keep = tools.copy(&layout.own, &layout.data, KEPT);
    commands.extend([
        tools.make_directory(KEPT),
        format!("{keep} && {}", tools.delete(&layout.own, &data)),
        rewind,
        tools.copy(&layout.own, Path::new(KEPT), &data),
    ]);
    commands
}

/// Deletes the files of Postgres in all places, but neither the places themselves nor files of others.
fn clear(layout: &Layout, tools: &Tools<'_>, copy: &Copy<'_>) -> String {
    let source = format!("{} replication=true", tools.source);
    let mut steps = vec![tools.run(&[copy.psql, "-XAt", "-c", "IDENTIFY_SYSTEM", &source])];
    let mut here = layout.of_postgres.clone();
    if layout.has_wal_elsewhere {
        here.retain(|name| name != "pg_wal");
        let wal = text(&layout.data.join("pg_wal/"));
        // Segments and histories begin with the number of their timeline.
        steps.push(tools.run(&find(&[&wal], &["0*", "archive_status", "summaries"])));
    }
    let places: Vec<String> = layout.tablespaces.iter().map(|(_, place)| text(place)).collect();
    if !places.is_empty() {
        let places: Vec<&str> = places.iter().map(String::as_str).collect();
        let of_version = format!("PG_{}_*", layout.version);
        steps.push(tools.run(&find(&places, &[&of_version, "lost+found"])));
    }
    steps.push(tools.delete(&here, &text(&layout.data)));
    steps.join(" && ")
}

/// Deletes the entries of `places` that match one of the `patterns`.
fn find<'a>(places: &[&'a str], patterns: &[&'a str]) -> Vec<&'a str> {
    let mut args = [&["find"], places, &["-mindepth", "1", "-maxdepth", "1", "("]].concat();
    for (at, pattern) in patterns.iter().enumerate() {
        args.extend(if at > 0 { &["-o", "-name"][..] } else { &["-name"] });
        args.push(pattern);
    }
    args.extend([")", "-exec", "rm", "-rf", "{}", "+"]);
    args
}

fn base_backup(layout: &Layout, tools: &Tools<'_>, copy: &Copy<'_>, target: &str) -> String {
    let moved = layout.tablespaces.iter().filter_map(|(oid, here)| {
        let (_, there) = copy.tablespaces.iter().find(|(other, _)| other == oid)?;
        (there != here).then(|| format!("-T{}={}", there.display(), here.display()))
    });
    let moved: Vec<String> = moved.collect();
    let mut args = vec![copy.program, "-D", target, "-X", "stream", "-c", "fast", "-P"];
    args.extend(copy.slot.into_iter().flat_map(|slot| ["-S", slot]));
    args.extend(moved.iter().map(String::as_str));
    args.extend(["-d", tools.source]);
    tools.run(&args)
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use pgcm_testing::Says;

    use super::*;

    fn commands(layout: &Layout) -> Vec<String> {
        let tools = Tools { user: "postgres", source: "host=10.0.0.1 user=$(id)" };
        let copy = Copy {
            program: "pg_basebackup",
            psql: "psql",
            slot: Some("pgcm_pg02"),
            tablespaces: &[("16385".to_owned(), "/there".into())],
            old: Path::new("/data/main.old"),
        };
        let mut commands = replace_commands(layout, &tools, &copy);
        assert_eq!(commands.remove(0), ENTER);
        commands
    }

    fn filled() -> Layout {
        Layout {
            data: PathBuf::from("/data/main"),
            is_filled: true,
            can_move: true,
            of_postgres: ["PG_VERSION", "base", "pg_wal"].map(OsString::from).into(),
            own: vec!["postgresql.conf".into()],
            version: "17".to_owned(),
            ..Layout::default()
        }
    }

    #[test]
    fn a_directory_that_can_be_renamed_is_kept() {
        let copy = "runuser -u postgres -- pg_basebackup -D /data/main -X stream -c fast -P \
                    -S pgcm_pg02 -d 'host=10.0.0.1 user=$(id)'";
        let all = commands(&filled());
        assert_eq!(all[..2], ["runuser -u postgres -- mv /data/main /data/main.old", copy]);
        assert!(all[2].ends_with(" /data/main.old /data/main -- postgresql.conf"), "{}", all[2]);
        let missing = Layout { is_filled: false, own: Vec::new(), ..filled() };
        assert_eq!(commands(&missing), [copy]);
    }

    #[test]
    fn only_files_of_postgres_are_deleted_and_only_if_the_primary_answers() {
        let layout = Layout {
            can_move: false,
            has_wal_elsewhere: true,
            tablespaces: vec![("16385".to_owned(), "/fast disk".into())],
            ..filled()
        };
        assert!(!layout.keeps_old());
        let all = commands(&layout);
        let [check, wal, tablespace, data] = all[0].split(" && runuser ").collect::<Vec<_>>()[..]
        else {
            panic!("{}", all[0]);
        };
        assert!(check.contains("IDENTIFY_SYSTEM 'host=10.0.0.1 "), "{check}");
        assert!(wal.contains("find /data/main/pg_wal/ ") && wal.contains("-name '0*'"), "{wal}");
        assert!(tablespace.says("find '/fast disk' "), "{tablespace}");
        assert!(tablespace.contains("-name 'PG_17_*'"), "{tablespace}");
        assert!(data.ends_with(" /data/main PG_VERSION base"), "{data}");
        assert!(all[1].contains(" -D /data/main/pgcm-new "), "{}", all[1]);
        assert!(all[1].says(" '-T/there=/fast disk' "), "{}", all[1]);
    }

    #[test]
    fn root_makes_a_directory_only_where_nobody_else_could_place_a_link() {
        let missing = Layout { is_filled: false, can_move: false, ..filled() };
        let as_postgres = |command: &String| command.starts_with("runuser -u postgres -- ");
        assert!(commands(&missing).iter().all(as_postgres));
        let all = commands(&Layout { is_place_of_root: true, ..missing });
        assert_eq!(all[0], "install -d -o postgres -m 700 /data/main");
        assert!(all[1..].iter().all(as_postgres));
    }

    #[test]
    fn mount_points_with_spaces_are_read() {
        let line = "36 35 98:0 / /mnt/my\\040disk rw,noatime master:1 - ext4 /dev/sda rw\n";
        assert_eq!(mount_points(line).collect::<Vec<_>>(), ["/mnt/my disk"]);
    }
}
