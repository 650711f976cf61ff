//! Reads what the server has written to its log since a given moment.

use std::{
    cell::RefCell,
    fs,
    path::{Path, PathBuf},
};

use nix::unistd::{AccessFlags, eaccess};
use pgcm_postgres::server_log::{places, since};

use crate::postgres::last_words::why_ended;

/// Where a server's output goes if nobody chose a file: where the distribution keeps it, or else next to the data
/// directory. Without the logging collector, as in Debian, this file is the server's log.
pub(crate) fn default_output(config_file: &Path, pgdata: &Path) -> PathBuf {
    // Debian's pg_createcluster makes this link if the log is elsewhere.
    let link = config_file.with_file_name("log");
    let linked = fs::read_link(&link).ok().map(|target| link.with_file_name(target));
    let is_writable = |path: &PathBuf| {
        let place = if path.exists() { path.as_path() } else { path.parent().unwrap_or(path) };
        eaccess(place, AccessFlags::W_OK).is_ok()
    };
    let mut places = linked.into_iter().chain(usual_outputs(config_file, pgdata));
    places.find(is_writable).unwrap_or_else(|| PathBuf::from("/dev/null"))
}

fn usual_outputs(config_file: &Path, pgdata: &Path) -> Vec<PathBuf> {
    // Both /etc/postgresql/17/main/postgresql.conf and /var/lib/postgresql/17/main name the cluster.
    let cluster = |dir: &Path| {
        let mut parts = dir.iter().rev().filter_map(|part| part.to_str());
        let (name, version, product) = (parts.next()?, parts.next()?, parts.next()?);
        let is_version = version.starts_with(|first: char| first.is_ascii_digit());
        (product == "postgresql" && is_version).then(|| format!("postgresql-{version}-{name}.log"))
    };
    let debian = config_file.parent().and_then(cluster).or_else(|| cluster(pgdata));
    let debian = debian.map(|name| Path::new("/var/log/postgresql").join(name));
    let beside = [pgdata.with_file_name("pgstartup.log"), pgdata.join("pgstartup.log")];
    debian.into_iter().chain(beside).collect()
}

/// The log files of a server, and their lengths at one moment.
#[derive(Debug, Clone)]
pub(crate) struct ServerLog {
    pgdata: PathBuf,
    /// Contains the server's output until its own logging starts. It may contain all of its output.
    output: PathBuf,
    lengths: RefCell<Vec<(PathBuf, u64)>>,
}

impl ServerLog {
    /// Records how long the logs are now.
    pub(crate) fn mark(pgdata: &Path, output: &Path) -> Self {
        let log = Self::whole(pgdata, output);
        log.skip_to_end();
        log
    }

    /// Ignores all that the logs contain now.
    pub(crate) fn skip_to_end(&self) {
        let length = |path: PathBuf| {
            let length = fs::metadata(&path).map_or(0, |found| found.len());
            (path, length)
        };
        self.lengths.replace(places(&self.pgdata, &self.output).into_iter().map(length).collect());
    }

    /// The logs with everything that they contain now.
    pub(crate) fn whole(pgdata: &Path, output: &Path) -> Self {
        Self { pgdata: pgdata.to_owned(), output: output.to_owned(), lengths: RefCell::default() }
    }

    /// The file to look into: the server's own log if it has one.
    pub(crate) fn place(&self) -> PathBuf {
        places(&self.pgdata, &self.output).swap_remove(0)
    }

    /// Why the server ended, according to its log since the mark. `None` if it logs elsewhere or gives no reason.
    pub(crate) fn why_ended(&self) -> Option<String> {
        let lengths = self.lengths.borrow();
        places(&self.pgdata, &self.output).iter().find_map(|path| {
            let known = lengths.iter().find(|(known, _)| known == path);
            why_ended(&since(path, known.map_or(0, |(_, length)| *length))?)
        })
    }
}

#[cfg(test)]
mod tests {
    use nix::{sys::stat::Mode, unistd::mkfifo};

    use super::*;

    #[test]
    fn the_collectors_file_is_found_and_only_its_new_lines_count() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("log")).expect("created");
        fs::write(path("current_logfiles"), "stderr log/server.log\n").expect("written");
        fs::write(path("log/server.log"), "[1] FATAL:  of old\n").expect("written");
        let log = ServerLog::mark(dir.path(), Path::new("/dev/null"));
        assert_eq!(log.place(), path("log/server.log"));
        assert_eq!(log.why_ended(), None);
        let text = fs::read_to_string(path("log/server.log")).expect("there");
        fs::write(path("log/server.log"), format!("{text}[2] FATAL:  of now\n")).expect("written");
        assert_eq!(log.why_ended().as_deref(), Some("of now"));
        // A log file that is created by this start.
        fs::write(path("current_logfiles"), "stderr log/later.log\n").expect("written");
        fs::write(path("log/later.log"), "[3] PANIC:  of later\n").expect("written");
        assert_eq!(log.why_ended().as_deref(), Some("of later"));
    }

    /// The server was the only program that wrote to it. Opening it would wait for another one.
    #[test]
    fn a_pipe_that_took_the_output_of_a_dead_server_holds_up_nobody() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let output = dir.path().join("output");
        mkfifo(&output, Mode::S_IRWXU).expect("a pipe");
        assert_eq!(ServerLog::whole(dir.path(), &output).why_ended(), None);
    }

    #[test]
    fn output_goes_where_the_distribution_keeps_it() {
        for (config, data, expected) in [
            (
                "/etc/postgresql/17/main/postgresql.conf",
                "/srv/data",
                "/var/log/postgresql/postgresql-17-main.log",
            ),
            (
                "/var/lib/postgresql/17/two/postgresql.conf",
                "/var/lib/postgresql/17/two",
                "/var/log/postgresql/postgresql-17-two.log",
            ),
            (
                "/var/lib/pgsql/data/postgresql.conf",
                "/var/lib/pgsql/data",
                "/var/lib/pgsql/pgstartup.log",
            ),
            (
                "/var/lib/pgsql/17/data/postgresql.conf",
                "/var/lib/pgsql/17/data",
                "/var/lib/pgsql/17/pgstartup.log",
            ),
        ] {
            let found = usual_outputs(Path::new(config), Path::new(data));
            assert_eq!(found[0], Path::new(expected));
        }
    }

    #[test]
    fn a_server_without_a_collector_is_heard_through_its_output() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let output = dir.path().join("output");
        let log = ServerLog::mark(dir.path(), &output);
        fs::write(&output, "[1] FATAL:  data directory has wrong ownership\n").expect("written");
        assert_eq!(log.why_ended().as_deref(), Some("data directory has wrong ownership"));
    }
}
