//! Finds out whether a running server would start again with its files as they are now.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_system::{
    command::{Call, CommandError, Processes, Run},
    files, proc,
};
use serde::Deserialize;

use crate::{
    observer::{Postgres, PostgresError, omissions::file_errors},
    pid_file::{ELSEWHERE, PidFile, is_server},
};

/// From this version on, `postgres -C` can load libraries and certificates.
const LOADS_LIBRARIES: i32 = 150_000;
const LIMIT: Duration = Duration::from_secs(2);
/// How many links in a row are followed.
const LINKS: usize = 8;
/// Messages that may be caused by the test. The unit of supervise hides and protects files, and the server may have written
/// its control file just as it was copied.
const INCONCLUSIVE: [&str; 6] = [
    "\"/home/",
    "\"/root/",
    "\"/tmp/",
    "\"/var/tmp/",
    "Read-only file system",
    "checksum in control file",
];

/// A rule that can never match does not prevent a start.
const FILES: &str = concat!(
    "SELECT ",
    file_errors!(),
    " || ARRAY(SELECT current_setting('hba_file') || ', line ' || line_number || ': ' || COALESCE(error, 'not valid')
                FROM pg_hba_file_rules
               WHERE COALESCE(error NOT LIKE '% cannot match because %', type IS NULL) LIMIT 3) AS errors,
       current_setting('server_version_num')::int AS version,
       ARRAY['config_file=' || current_setting('config_file')]
       || ARRAY(SELECT name || '=' || setting
                  FROM (SELECT DISTINCT ON (1) lower(name) AS name, setting FROM pg_file_settings ORDER BY 1, seqno DESC) AS last
                 WHERE name ~ '^ssl_.*_(file|dir)$' AND setting <> '') AS files,
       COALESCE(current_setting('ssl_passphrase_command', true), '') <> '' AS has_passphrase"
);

/// The answer to [`FILES`].
#[derive(Deserialize)]
struct Configuration {
    errors: Vec<String>,
    version: i32,
    files: Vec<String>,
    has_passphrase: bool,
}

/// The result of [`Postgres::test_start`].
#[derive(Debug)]
pub enum StartTest {
    /// Nothing is known against a start.
    Passed,
    /// The server would end with this message.
    Failed(String),
    /// The files have no error. The server runs in another container, so nothing can load what they name.
    Elsewhere,
    /// The files have no error, but Postgres could not load what they name.
    Incomplete(StartTestError),
}

#[derive(Debug, thiserror::Error)]
pub enum StartTestError {
    #[error("cannot prepare a directory for the test")]
    Directory(#[source] io::Error),
    #[error(transparent)]
    Command(CommandError),
    #[error("in the unit of supervise, which hides and protects files, Postgres says: {0}")]
    Inconclusive(String),
}

impl Postgres {
    /// Checks the configuration files and `pg_hba.conf`. From version 15 on, and on this machine, Postgres itself then loads
    /// its libraries and its certificate.
    pub async fn test_start(&self) -> Result<StartTest, PostgresError> {
        let Configuration { errors, version, files, has_passphrase } =
            self.one("test its configuration files", FILES).await?;
        if !errors.is_empty() {
            return Ok(StartTest::Failed(errors.join("; ")));
        }
        let Some(data) = self.data_directory().await?.filter(|_| version >= LOADS_LIBRARIES) else {
            return Ok(StartTest::Passed);
        };
        if is_elsewhere(&data) {
            return Ok(StartTest::Elsewhere);
        }
        Ok(load(&data, files, has_passphrase).await.unwrap_or_else(StartTest::Incomplete))
    }
}

/// Lets Postgres compute a setting for which it does all of a start but shared memory, sockets and recovery.
///
/// It locks its data directory for that. So it gets another one, with links to the files of `data`. `settings` has
/// `NAME=PATH` for the other files that it must find.
async fn load(
    data: &Path,
    settings: Vec<String>,
    has_passphrase: bool,
) -> Result<StartTest, StartTestError> {
    let (directory, (program, pid)) = files::private_dir()
        .and_then(|directory| link_files(data, directory.path()).map(|()| directory))
        .and_then(|directory| Ok((directory, server(data)?)))
        .map_err(StartTestError::Directory)?;
    let scratch = directory.path().display().to_string();
    let mut call =
        Call::new(&program.to_string_lossy(), &["-C", "shared_memory_size", "-D", &scratch], LIMIT);
    let as_seen = |setting: &String| {
        let (name, path) = setting.split_once('=')?;
        // The includes of a configuration file are relative to its name.
        let path =
            if name == "config_file" { path.to_owned() } else { target(data.join(path), pid) };
        Some(format!("{name}={}", reachable(&path, Some(pid)).unwrap_or(path)))
    };
    let options = settings.iter().filter_map(as_seen);
    let options = options.chain([format!("data_directory={scratch}"), "lc_messages=C".to_owned()]);
    // Its command may ask a person.
    let options = options.chain(has_passphrase.then(|| "ssl=off".to_owned()));
    call.args.extend(options.flat_map(|option| ["-c".to_owned(), option]));
    call.variables
        .extend(proc::environment(pid).into_iter().filter(|(name, _)| name == "LD_LIBRARY_PATH"));
    let ended = Processes.run(call).await.map_err(StartTestError::Command)?;
    if ended.success() {
        return Ok(StartTest::Passed);
    }
    let fatal = ended.stderr.lines().find_map(|line| Some(line.split_once("FATAL:")?.1.trim()));
    let named = |text: &str| text.replace(&scratch, &data.to_string_lossy());
    let message = named(fatal.unwrap_or(ended.last_words())).replace(&root_of(pid), "");
    // A file that another one includes is named only in an earlier line.
    let all = named(&ended.stderr);
    let lacks_a_group = all.contains("Permission denied") && proc::has_other_groups(pid);
    if lacks_a_group || INCONCLUSIVE.iter().any(|it| all.contains(it)) {
        return Err(StartTestError::Inconclusive(message));
    }
    Ok(StartTest::Failed(message))
}

/// Links the files of `data`, and those directories that an operator has made. Some libraries clean up in the others.
fn link_files(data: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(data)? {
        let name = entry?.file_name();
        let (text, from, to) = (name.to_string_lossy(), data.join(&name), to.join(&name));
        if from.is_dir() && (text.starts_with("pg_") || ["base", "global"].contains(&&*text)) {
            fs::create_dir(to)?;
        } else if !text.starts_with("postmaster.") {
            symlink(from, to)?;
        }
    }
    // Postgres opens it for writing.
    fs::copy(data.join("global/pg_control"), to.join("global/pg_control")).map(drop)
}

/// The program of the running server, and its process ID. After an update that is the new program, which a start would run.
pub(super) fn server(data: &Path) -> io::Result<(PathBuf, u32)> {
    let pid = PidFile::read(data).ok_or(io::ErrorKind::NotFound)?.pid;
    if !is_server(pid) {
        return Err(io::Error::other(ELSEWHERE));
    }
    let program = fs::read_link(format!("/proc/{pid}/exe"))?;
    Ok((program.to_string_lossy().trim_end_matches(" (deleted)").into(), pid))
}

/// Whether the server of `data` runs in another container: its processes are hidden, or only it has its program.
pub(super) fn is_elsewhere(data: &Path) -> bool {
    let is_only_there = |(program, pid): (PathBuf, u32)| {
        !program.exists() && Path::new(&format!("{}{}", root_of(pid), program.display())).exists()
    };
    PidFile::read(data).is_some_and(|it| !is_server(it.pid))
        || server(data).is_ok_and(is_only_there)
}

/// The path under which this process finds a file of the process `pid`, which has the same user. systemd hides `/tmp` and
/// `/home` from pgcm. `None` if this process may not even look for the file.
pub(super) fn reachable(path: &str, pid: Option<u32>) -> Option<String> {
    match pid.map(root_of) {
        // What is denied there is denied to that process too, unless its unit gives it more groups.
        Some(root) if path.starts_with('/') && !Path::new(path).exists() => {
            let needed = if pid.is_some_and(proc::has_other_groups) { path } else { "" };
            Path::new(&format!("{root}{needed}")).try_exists().is_ok().then(|| root + path)
        }
        _ => (!path.starts_with('/') || Path::new(path).try_exists().is_ok())
            .then(|| path.to_owned()),
    }
}

/// Where the link at `path` leads for the process `pid`, or `path` itself. The kernel would follow it among this process's files.
fn target(mut path: PathBuf, pid: u32) -> String {
    for _ in 0..LINKS {
        let Ok(next) = fs::read_link(format!("{}{}", root_of(pid), path.display())) else { break };
        path.pop();
        path.push(next);
    }
    path.display().to_string()
}

fn root_of(pid: u32) -> String {
    format!("/proc/{pid}/root")
}
