//! How a start handles data directories that are incomplete.

use std::{fs, os::unix::fs::MetadataExt, path::PathBuf, time::Duration};

use pgcm_testing::{Says, blocking::eventually, equal};

use super::{
    action::{Ended, LONGER, SHORT, timeout_ms},
    cluster::{Cluster, address, postgres_user, version},
    follows,
    process::Process,
    tail::remove_wal,
};

/// pg01 has WAL that the new primary pg02 never had, and has stopped.
pub(crate) fn diverged() -> Cluster {
    diverge(Cluster::pair(), false)
}

/// Stops the primary pg01 of a pair after a commit that pg02 does not get. Then promotes pg02.
pub(crate) fn diverge(cluster: Cluster, is_demoted: bool) -> Cluster {
    cluster.halt("pg02");
    cluster.sql("pg01", "set synchronous_commit = local; create table only_here as select 1");
    if is_demoted {
        // pg01 is cut off, so pg02 does not learn that it has lost its score.
        let cib = fs::read(cluster.path("cib.xml")).expect("a CIB");
        cluster.act("pg01", "demote").with(0);
        fs::write(cluster.path("cib.xml"), cib).expect("written");
    }
    cluster.act("pg01", "stop").with(0);
    cluster.start_and_promote("pg02");
    cluster.sql(
        "pg02",
        "create table only_there as select repeat('x', 1000) from generate_series(1, 6000)",
    );
    cluster
}

pub(crate) fn mark(cluster: &Cluster) -> PathBuf {
    cluster.path("pg01-data.pgcm-rewind/mark")
}

/// Starts pg01 with these programs until that fails. On a slow machine the start may return before.
fn fails_to_start(cluster: &Cluster, programs: &str) -> Ended {
    let programs = [("OCF_RESKEY_bindir", programs)];
    let mut ended = cluster.act_with("pg01", "start", &programs);
    eventually("the start fails", || {
        if ended.code == 0 {
            ended = cluster.act_with("pg01", "monitor", &programs);
        }
        equal(ended.code, 1)
    });
    ended
}

/// Starts pg01 with a pg_rewind that is killed when it writes its first 2 MiB to one file.
///
/// Returns nothing if pg01 is lost for good then.
fn cut_a_rewind_short() -> Option<Cluster> {
    let mut cluster = diverged();
    cluster.parameters.insert("rewind", "true".to_owned());
    let script = "case $* in *--dry-run*) ;; *) ulimit -f 4096 ;; esac\nexec $REAL \"$@\"";
    let programs = cluster.programs_with("pg_rewind", script);
    let cut = fails_to_start(&cluster, &programs);
    assert!(cut.reason().starts_with("an unfinished pg_rewind"), "{}", cut.stderr);
    // With the node's name, the copy would look like the standby.
    let copies = cut.commands().contains("application_name=pg_basebackup");
    assert!(copies, "{}", cut.stderr);
    let wal = fs::read_dir(cluster.data("pg01").join("pg_wal")).expect("listed");
    // Since Postgres 19 it leaves WAL from before the divergence alone. There it is cut short in the first new segment.
    let size = if version() >= 19 { 2 << 20 } else { 0 };
    let emptied = wal.filter(|entry| {
        let entry = entry.as_ref().expect("listed");
        entry.metadata().expect("there").len() == size
    });
    assert!(emptied.count() > 0, "pg_rewind was to be cut short while it replaced WAL");
    assert!(mark(&cluster).exists());
    if is_lost_for_good(&cluster) { None } else { Some(cluster) }
}

/// Before Postgres 14, pg_rewind replaces the control file early. If it is interrupted after that, the files
/// look like those of another server, and every start is refused.
fn is_lost_for_good(cluster: &Cluster) -> bool {
    if version() >= 14 {
        return false;
    }
    cluster.act("pg01", "start").with(1).reason_says("was changed since");
    assert!(cluster.data("pg01").join("PG_VERSION").exists(), "PGDATA is never deleted");
    true
}

pub(crate) fn rejoins(cluster: &Cluster) {
    follows(cluster, "pg02", "pg01");
    eventually("pg01 has what pg02 wrote", || {
        equal(cluster.answer("pg01", "select count(*) from only_there"), "6000")
    });
    assert_eq!(cluster.sql("pg01", "select to_regclass('only_here') is null"), "t");
    assert!(!cluster.path("pg01-data.pgcm-rewind").exists());
}

#[test]
fn a_rewind_that_was_cut_short_is_never_started_and_is_repeated() {
    let Some(mut cluster) = cut_a_rewind_short() else { return };
    cluster.act("pg01", "monitor").with(7);
    cluster.act("pg01", "promote").with(7);
    cluster.act("pg01", "stop").with(0);

    // It is not repeated without a primary, if rewinding was forbidden since, or from a later timeline.
    cluster.set_attribute("pg02", "Postgresql-status", "STOP");
    cluster.act("pg01", "start").with(1).reason_says("no primary");
    cluster.set_attribute("pg02", "Postgresql-status", "PRI");
    cluster.parameters.insert("rewind", "false".to_owned());
    cluster.act("pg01", "start").with(1).reason_says("rewind is false");
    cluster.parameters.insert("rewind", "true".to_owned());

    cluster.act("pg01", "start").with(0);
    rejoins(&cluster);
}

#[test]
fn a_rewind_is_not_repeated_from_a_primary_that_came_later() {
    let Some(cluster) = cut_a_rewind_short() else { return };
    let text = fs::read_to_string(mark(&cluster)).expect("a mark");
    let (others, _) = text.split_once("source_timeline=").expect("a source");
    fs::write(mark(&cluster), format!("{others}source_timeline=1\n")).expect("written");
    cluster.act("pg01", "start").with(1).reason_says("from timeline 1 to");
}

/// Replaces the boot ID in the mark.
fn reboot(cluster: &Cluster, boot: &str) {
    let text = fs::read_to_string(mark(cluster)).expect("a mark");
    let lines = text.lines().map(|line| if line.starts_with("boot=") { boot } else { line });
    fs::write(mark(cluster), lines.flat_map(|line| [line, "\n"]).collect::<String>())
        .expect("written");
}

#[test]
fn a_rewind_that_was_cut_short_before_a_reboot_is_repeated() {
    let Some(cluster) = cut_a_rewind_short() else { return };
    let text = fs::read_to_string(mark(&cluster)).expect("a mark");
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("a boot id");
    assert!(!text.contains(boot.trim()), "everything is on disk, so no boot matters: {text}");
    cluster.act("pg01", "start").with(0);
    rejoins(&cluster);
}

#[test]
fn a_rewind_that_was_cut_short_by_a_power_loss_waits_for_a_base_backup() {
    let Some(cluster) = cut_a_rewind_short() else { return };
    reboot(&cluster, "boot=another-boot");
    for _ in 0..2 {
        cluster.act("pg01", "start").with(1).reason_says("the machine was restarted");
    }
    assert!(cluster.data("pg01").join("PG_VERSION").exists(), "PGDATA is never deleted");

    // The same steps as in the commands.
    fs::rename(cluster.data("pg01"), cluster.path("pg01-data.old")).expect("moved");
    let mut copy = cluster.basebackup_from("pg02", "pg01", &["-N"]);
    assert!(copy.status().expect("pg_basebackup").success());
    cluster.act("pg01", "start").with(0);
    rejoins(&cluster);
}

#[test]
fn a_rewind_that_was_killed_while_it_synced_is_finished() {
    let mut cluster = diverged();
    cluster.parameters.insert("rewind", "true".to_owned());
    let script = "$REAL \"$@\" || exit\ncase $* in *--dry-run*) ;; *) kill -9 $$ ;; esac";
    let programs = cluster.programs_with("pg_rewind", script);
    fails_to_start(&cluster, &programs);
    assert!(mark(&cluster).exists());
    cluster.act("pg01", "start").with(0).logged("agent.rewind.finish");
    rejoins(&cluster);
}

#[test]
fn a_rewind_that_is_not_possible_changes_nothing() {
    let mut cluster = diverged();
    cluster.parameters.insert("rewind", "true".to_owned());
    let programs =
        cluster.programs_with("pg_rewind", "echo 'pg_rewind: error: no rights' >&2; exit 1");
    let refused = fails_to_start(&cluster, &programs);
    refused.reason_says("nothing changed");
    refused.reason_says("no rights");
    assert!(!mark(&cluster).exists());
    cluster.act("pg01", "start").with(0);
    rejoins(&cluster);
}

/// Starts a pg_basebackup of pg01 for pg02 that would take more than ten minutes, and waits until it has begun.
fn begin_backup(cluster: &Cluster) -> Process {
    let backup = Process::start(&mut cluster.basebackup("pg02", &["-N", "--max-rate=32k"]));
    let label = cluster.data("pg02").join("backup_label");
    eventually("the backup has begun", || fs::metadata(&label).is_ok_and(|file| file.len() > 0));
    // The server sends this file sooner or later.
    cluster
        .copy(&cluster.data("pg01").join("PG_VERSION"), &cluster.data("pg02").join("PG_VERSION"));
    backup
}

fn lonely_primary() -> Cluster {
    let cluster = Cluster::new();
    cluster.start_primary();
    cluster
}

#[track_caller]
fn refused_as(cluster: &Cluster, words: &str) {
    for _ in 0..2 {
        let refused = cluster.act("pg02", "start").with(1);
        refused.reason_says(words);
        assert!(refused.commands().contains("pg_basebackup"), "{}", refused.stderr);
        assert!(refused.commands().contains(&address("pg01")), "{}", refused.stderr);
    }
    for (action, code) in [("promote", 7), ("demote", 0), ("monitor", 7), ("stop", 0)] {
        cluster.act("pg02", action).with(code);
    }
}

#[test]
fn a_base_backup_that_was_killed_is_refused() {
    let cluster = lonely_primary();
    let backup = begin_backup(&cluster);
    // A start waits for it while it runs.
    let process = || {
        let reason = cluster.act_within("pg02", "start", Duration::from_secs(4)).with(1).reason();
        let rest = reason.split_once("pg_basebackup (process ").map(|(_, rest)| rest);
        rest.and_then(|rest| rest.split(')').next()?.parse::<i32>().ok()).ok_or(reason)
    };
    eventually("pg_basebackup is seen", process);
    drop(backup);
    // The process that receives WAL outlives the other, and would run forever.
    let orphan = nix::unistd::Pid::from_raw(eventually("a process is left behind", process));
    nix::sys::signal::kill(orphan, nix::sys::signal::SIGKILL).expect("killed");
    refused_as(&cluster, "half-finished base backup");
}

#[test]
fn a_base_backup_that_was_killed_while_it_waited_for_wal_is_refused() {
    let cluster = lonely_primary();
    cluster.back_up("pg02", &["-N"]);
    // The manifest gets its final name after everything else is written and synced.
    let manifest = cluster.data("pg02").join("backup_manifest");
    fs::rename(&manifest, cluster.data("pg02").join("backup_manifest.tmp")).expect("renamed");
    refused_as(&cluster, "did not finish");
}

#[test]
fn a_base_backup_without_its_label_is_refused() {
    let cluster = lonely_primary();
    cluster.back_up("pg02", &["-N"]);
    fs::remove_file(cluster.data("pg02").join("backup_label")).expect("removed");
    refused_as(&cluster, "backup_label was removed");
}

#[test]
fn a_damaged_control_file_is_refused() {
    let cluster = lonely_primary();
    cluster.back_up("pg02", &["-N"]);
    let path = cluster.data("pg02").join("global/pg_control");
    let mut bytes = fs::read(&path).expect("a control file");
    bytes[40] ^= 1;
    fs::write(&path, &bytes).expect("written");
    refused_as(&cluster, "damaged");
    fs::write(&path, &bytes[..100]).expect("written");
    refused_as(&cluster, "damaged");
    fs::remove_file(&path).expect("removed");
    fs::remove_file(cluster.data("pg02").join("backup_label")).expect("removed");
    refused_as(&cluster, "global/pg_control is missing");
}

#[test]
fn a_base_backup_without_a_manifest_starts() {
    let cluster = lonely_primary();
    cluster.back_up("pg02", &["-N", "--no-manifest"]);
    cluster.act("pg02", "start").with(0);
    cluster.settle("pg01", "pg02");
}

#[test]
fn a_base_backup_that_crashed_in_its_first_recovery_starts_again() {
    let cluster = lonely_primary();
    cluster.back_up("pg02", &["-N"]);
    // Nothing streams, so the server never reaches the end of the backup.
    cluster.refuse_replication("pg01");
    remove_wal(&cluster, "pg02");
    cluster.act_within("pg02", "start", SHORT).with(0);
    cluster.act("pg02", "monitor").with(0);
    cluster.crash("pg02");
    cluster.accept_replication("pg01");
    cluster.act("pg02", "start").with(0);
    cluster.settle("pg01", "pg02");
}

#[test]
fn a_failure_leaves_its_commands_for_pgcm_status_until_a_start_succeeds() {
    let cluster = lonely_primary();
    let note = cluster.path("pg02-state/pgcm-Postgresql.failure");
    cluster.act("pg02", "start").with(5);
    let text = fs::read_to_string(&note).expect("a note");
    let source = format!("host={}", address("pg01"));
    for words in
        ["\"node\":\"pg02\"", "\"action\":\"start\"", "does not exist", "pg_basebackup", &source]
    {
        assert!(text.says(words), "{words}: {text}");
    }
    // supervise runs as the user of Postgres. Only root may write commands that root will run.
    let found = fs::metadata(&note).expect("there");
    let rights = (found.uid(), found.gid(), found.mode() & 0o777);
    assert_eq!(rights, (0, postgres_user().gid.as_raw(), 0o640));
    cluster.act("pg02", "stop").with(0);
    assert!(note.exists(), "Pacemaker stops what it could not start");
    cluster.back_up("pg02", &["-N"]);
    cluster.act("pg02", "start").with(0);
    assert!(!note.exists());
}

#[test]
fn a_standby_with_more_wal_than_can_be_looked_through_starts_all_the_same() {
    let cluster = Cluster::pair();
    cluster.crash("pg02");
    let programs = cluster.programs_with("pg_waldump", "exec sleep infinity");
    let slow =
        [("OCF_RESKEY_bindir", &*programs), ("OCF_RESKEY_CRM_meta_timeout", &timeout_ms(LONGER))];
    cluster.act_with("pg02", "start", &slow).with(0).logged("agent.rejoin.long");
    follows(&cluster, "pg01", "pg02");
}

/// repmgr#697 and patroni#1561.
#[test]
fn a_rewind_gets_wal_from_the_archive_that_the_node_has_removed() {
    let mut cluster = diverged();
    cluster.parameters.insert("rewind", "true".to_owned());
    let archive = cluster.path("archive");
    fs::create_dir(&archive).expect("created");
    for entry in fs::read_dir(cluster.data("pg01").join("pg_wal")).expect("listed") {
        let entry = entry.expect("listed");
        if entry.file_name().len() == 24 {
            fs::rename(entry.path(), archive.join(entry.file_name())).expect("moved");
        }
    }
    cluster.configure("pg01", &format!("restore_command = 'cp {}/%f %p'", archive.display()));
    if version() < 15 {
        // There pg_rewind cannot be told where the configuration is.
        let refused = fails_to_start(&cluster, &super::cluster::bindir().display().to_string());
        refused.reason_says("nothing changed");
        return;
    }
    cluster.act("pg01", "start").with(0);
    follows(&cluster, "pg02", "pg01");
    assert_eq!(cluster.sql("pg01", "select to_regclass('only_here') is null"), "t");
}
