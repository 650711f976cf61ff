//! The data directory that all tests copy. The first test that needs it creates it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use nix::fcntl::{Flock, FlockArg};

use super::cluster::{Cluster, chmod, text, version};

const CONFIG: &str = "
max_connections = 12
shared_buffers = '16MB'
logging_collector = off
wal_keep_size = '64MB'
wal_retrieve_retry_interval = '200ms'
# Tests kill processes, never the machine.
fsync = off
# A slow test sees the same as a fast one: a receiver that hangs stays connected, and no vacuum writes WAL.
wal_sender_timeout = '1h'
wal_receiver_timeout = '1h'
autovacuum_naptime = '1d'
";

/// Waits until no other process has a lock on the directory or file `path`.
pub(crate) fn lock(path: &Path) -> Flock<fs::File> {
    let file = fs::File::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    Flock::lock(file, FlockArg::LockExclusive).expect("locked")
}

pub(crate) fn template(cluster: &Cluster) -> PathBuf {
    let dir = std::env::temp_dir().join(format!("pgcm-template-{}", version()));
    fs::create_dir_all(&dir).expect("created");
    let _lock = lock(&dir);
    let (path, complete) = (dir.join("data"), dir.join("complete"));
    if fs::read_to_string(&complete).is_ok_and(|config| config == CONFIG) {
        return path;
    }
    // A test may have been killed here.
    let _ = fs::remove_dir_all(&path);
    chmod(&dir, 0o777);
    let data = text(&path);
    cluster.as_postgres("initdb", &["-k", "-N", "-A", "trust", "-U", "postgres", "-D", &data]);
    let main = path.join("postgresql.conf");
    let old = fs::read_to_string(&main).expect("made by initdb");
    fs::write(main, format!("{old}{CONFIG}")).expect("written");
    // A standby refuses to start with fewer connections than its primary had. So the primary must have
    // run once with this low number.
    let log = text(&dir.join("log"));
    let options = format!("-c listen_addresses='' -k {}", text(&dir));
    cluster.as_postgres("pg_ctl", &["-D", &data, "-l", &log, "-o", &options, "-w", "start"]);
    cluster.as_postgres("pg_ctl", &["-D", &data, "-m", "fast", "-w", "stop"]);
    fs::write(complete, CONFIG).expect("written");
    path
}
