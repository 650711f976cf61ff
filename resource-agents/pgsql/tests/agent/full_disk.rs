//! What the agent does on a full disk.

use std::{
    fs,
    os::unix::fs::{chown, symlink},
    path::Path,
};

use nix::{fcntl::Flock, sys::statvfs::statvfs};
use pgcm_testing::{blocking::eventually, equal};

use super::{
    cluster::{Cluster, chmod, postgres_user},
    matrix::{primary, standby, stopped},
    template::lock,
};

/// A file system of a few MiB, which the test container contains. Only one test at a time can use it.
///
/// Take it before the cluster, so that it is released after it: a server that is still ending frees blocks,
/// and the disk would no longer be full.
pub(crate) struct SmallDisk {
    _one: Flock<fs::File>,
}

const SMALL: &str = "/small";

impl SmallDisk {
    pub(crate) fn empty() -> Self {
        assert!(Path::new(SMALL).is_dir(), "this test needs a small file system at {SMALL}");
        let one = lock(Path::new(SMALL));
        chown(SMALL, Some(0), Some(0)).expect("chown");
        chmod(Path::new(SMALL), 0o777);
        // Files that a dying process has open use space until the process is gone.
        eventually("nothing is left on the small disk", || {
            Self::clear();
            let disk = statvfs(SMALL).expect("a file system");
            equal(disk.blocks_free(), disk.blocks())
        });
        Self { _one: one }
    }

    /// Makes the mount point itself fit to be a data directory.
    pub(crate) fn give_to_postgres(&self) {
        let postgres = postgres_user();
        chown(SMALL, Some(postgres.uid.as_raw()), Some(postgres.gid.as_raw())).expect("chown");
        chmod(Path::new(SMALL), 0o700);
    }

    /// Moves pg01's data directory here. The server must not run.
    pub(super) fn take(&self, cluster: &Cluster) {
        let data = Path::new(SMALL).join("data");
        cluster.copy(&cluster.data("pg01"), &data);
        fs::remove_dir_all(cluster.data("pg01")).expect("removed");
        symlink(&data, cluster.data("pg01")).expect("linked");
    }

    /// Uses every free block.
    pub(super) fn fill(&self) {
        let path = Path::new(SMALL).join("filler");
        let mut file = fs::File::options().create(true).append(true).open(path).expect("opened");
        for size in [1 << 20, 4096, 1] {
            while std::io::Write::write_all(&mut file, &vec![0; size]).is_ok() {}
        }
    }

    fn free(&self) {
        fs::remove_file(Path::new(SMALL).join("filler")).expect("removed");
    }

    fn clear() {
        for entry in fs::read_dir(SMALL).expect("listed") {
            let path = entry.expect("listed").path();
            let _ = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        }
    }
}

#[test]
fn a_primary_whose_disk_fills_up_loses_nothing_and_says_why_it_does_not_start() {
    let disk = SmallDisk::empty();
    let cluster = Cluster::new();
    disk.take(&cluster);
    primary(&cluster);
    cluster.sql("pg01", "create table t as select 1 as n");
    let settings = fs::read_to_string(cluster.data("pg01").join("pgcm.conf")).expect("settings");
    disk.fill();
    let mut acknowledged = 1;
    eventually("the primary cannot write WAL and ends", || {
        let run = |query| cluster.psql("pg01", query).output().expect("psql").status.success();
        acknowledged += i32::from(run("insert into t values (1)"));
        // Only WAL: if a table cannot grow, one client gets an error, but the server continues.
        run("select pg_logical_emit_message(false, 'pgcm', repeat('x', 4000000))");
        equal(cluster.act("pg01", "monitor").code, 7)
    });
    // This also uses the space that Postgres freed when it ended.
    disk.fill();
    for _ in 0..2 {
        let refused = cluster.act("pg01", "start").with(1);
        assert!(refused.reason().starts_with("no space left on /small"), "{}", refused.reason());
    }
    assert_eq!(
        fs::read_to_string(cluster.data("pg01").join("pgcm.conf")).expect("settings"),
        settings,
        "a file that cannot be written whole is not touched"
    );
    cluster.act("pg01", "stop").with(0);
    disk.free();
    cluster.act("pg01", "start").with(0);
    cluster.act("pg01", "promote").with(0);
    assert_eq!(cluster.sql("pg01", "select count(*) from t"), acknowledged.to_string());
}

#[test]
fn a_promotion_on_a_full_disk_fails_with_the_reason() {
    let disk = SmallDisk::empty();
    let cluster = Cluster::new();
    disk.take(&cluster);
    standby(&cluster);
    disk.fill();
    let failed = cluster.act("pg01", "promote").with(1);
    assert!(failed.reason().starts_with("no space left on /small"), "{}", failed.reason());
    disk.free();
    cluster.act("pg01", "start").with(0);
    cluster.act("pg01", "promote").with(0);
}

#[test]
fn settings_on_a_full_disk_stay_the_old_ones() {
    let disk = SmallDisk::empty();
    let cluster = Cluster::new();
    stopped(&cluster);
    disk.take(&cluster);
    let old = "# by hand\nprimary_conninfo = 'host=10.0.0.9'\n";
    let path = cluster.data("pg01").join("pgcm.conf");
    fs::write(&path, old).expect("written");
    disk.fill();
    cluster.act("pg01", "start").with(1).reason_says("the old content is untouched");
    assert_eq!(fs::read_to_string(&path).expect("settings"), old);
    assert!(!cluster.data("pg01").join("pgcm.conf.pgcm-new").exists());
    disk.free();
    cluster.act("pg01", "start").with(0);
    assert_ne!(fs::read_to_string(&path).expect("settings"), old);
}
