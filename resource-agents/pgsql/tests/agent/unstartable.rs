//! Data directories with which Postgres ends at every start.

use std::fs;

use pgcm_testing::{blocking::eventually, equal};

use super::{
    cluster::{Cluster, postgres_user, run_program, version},
    follows,
};

/// pg03 replayed WAL that pg01 never sent to its synchronous standby pg02, and has stopped. Then pg01 died,
/// and pg02 is the primary. The WAL of pg03 ends with a whole segment, so nothing in it shows where it ends.
fn ahead_of_the_successor() -> Cluster {
    let cluster = Cluster::pair();
    cluster.add("pg03");
    follows(&cluster, "pg01", "pg03");
    cluster.halt("pg02");
    cluster.sql("pg01", "set synchronous_commit = local; create table only_here as select 1");
    cluster.sql("pg01", "checkpoint");
    let end = cluster.sql("pg01", "select pg_switch_wal()");
    let replayed = format!("select pg_last_wal_replay_lsn() >= '{end}'");
    eventually("pg03 has all of it", || equal(cluster.answer("pg03", &replayed), "t"));
    cluster.sql("pg03", "checkpoint");
    let last = cluster.sql("pg01", &format!("select pg_walfile_name('{end}')"));
    cluster.crash("pg01");
    cluster.act("pg01", "stop").with(0);
    cluster.act("pg03", "stop").with(0);
    // Segments that were recycled in advance do not always exist.
    for entry in fs::read_dir(cluster.data("pg03").join("pg_wal")).expect("listed") {
        let entry = entry.expect("listed");
        let name = entry.file_name().into_string().expect("plain");
        if name.len() == last.len() && name > last {
            fs::remove_file(entry.path()).expect("removed");
        }
    }
    cluster.start_and_promote("pg02");
    cluster.sql("pg02", "create table only_there as select 1");
    cluster
}

/// One of these groups may allow it to read the key of its certificate, as in Debian's configuration.
#[test]
fn a_server_is_started_in_all_groups_of_its_user() {
    let cluster = Cluster::pair();
    cluster.halt("pg02");
    let join = "groupadd --force keepers && usermod --append --groups keepers postgres";
    run_program("sh", &["-c", join]);
    cluster.act("pg02", "start").with(0);
    let pid = cluster.pid("pg02").expect("it runs");
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("readable");
    let groups = status.lines().find_map(|line| line.strip_prefix("Groups:")).expect("told");
    let keepers = nix::unistd::Group::from_name("keepers").expect("groups").expect("made");
    let is_member = groups.split_whitespace().any(|group| group == keepers.gid.to_string());
    assert!(is_member, "{keepers:?} is not among {groups}");
    // Archive commands need it, as after a start with pg_ctl.
    let environment = fs::read(format!("/proc/{pid}/environ")).expect("readable");
    let environment = String::from_utf8_lossy(&environment).into_owned();
    let pgdata = format!("PGDATA={}", cluster.data("pg02").display());
    assert!(environment.split('\0').any(|variable| variable == pgdata), "{environment}");
}

#[test]
fn a_standby_that_replayed_more_than_the_new_primary_is_rewound_though_its_wal_has_no_end() {
    let mut cluster = ahead_of_the_successor();
    let refused = cluster.act("pg03", "start").with(1);
    assert!(refused.reason().starts_with("diverged from"), "{}", refused.stderr);
    assert!(refused.commands().contains("pg_rewind"), "{}", refused.stderr);

    cluster.parameters.insert("rewind", "true".to_owned());
    cluster.act("pg03", "start").with(0);
    follows(&cluster, "pg02", "pg03");
    cluster.gets_table("pg03", "only_there");
    assert_eq!(cluster.sql("pg03", "select to_regclass('only_here') is null"), "t");
}

#[test]
fn a_server_that_ends_while_starting_is_heard_wherever_it_logs() {
    let mut cluster = Cluster::pair();
    cluster.halt("pg02");
    // Postgres can react to this only by ending the whole server.
    let slot = cluster.data("pg02").join("pg_replslot/broken");
    let postgres = postgres_user();
    fs::create_dir(&slot).expect("created");
    fs::write(slot.join("state"), "").expect("written");
    for path in [&slot, &slot.join("state")] {
        let (uid, gid) = (postgres.uid.as_raw(), postgres.gid.as_raw());
        std::os::unix::fs::chown(path, Some(uid), Some(gid)).expect("chown");
    }
    let refused = |cluster: &Cluster| {
        let ended = cluster.act("pg02", "start").with(1);
        let reason = ended.reason();
        assert!(reason.starts_with("Postgres ended while starting: "), "{reason}");
        assert!(reason.contains("pg_replslot/broken/state"), "{reason}");
        for command in ["tail -n 50", "pg_basebackup", "--cleanup"] {
            assert!(ended.commands().contains(command), "{command}: {}", ended.commands());
        }
    };
    refused(&cluster);
    cluster.parameters.insert("logfile", "/dev/null".to_owned());
    cluster.configure("pg02", "logging_collector = on\nlog_directory = 'log'");
    refused(&cluster);
    // JSON logs exist since version 15.
    for destination in ["csvlog", "jsonlog"].iter().take(if version() < 15 { 1 } else { 2 }) {
        cluster.configure("pg02", &format!("log_destination = '{destination}'"));
        refused(&cluster);
    }

    fs::remove_dir_all(&slot).expect("removed");
    cluster.act("pg02", "start").with(0);
    follows(&cluster, "pg01", "pg02");
}

#[test]
fn a_standby_that_has_received_nothing_of_a_new_timeline_yet_starts() {
    let cluster = Cluster::pair();
    cluster.add("pg03");
    follows(&cluster, "pg01", "pg03");
    cluster.sql("pg01", "create table before as select 1");
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    cluster.act("pg02", "monitor").with(8);
    cluster.act("pg03", "stop").with(0);
    cluster.sql("pg02", "create table after as select 1");
    // This is the state of a standby that dies, or whose disk is full, just after it created the new segment.
    let file = cluster.sql("pg02", "select pg_walfile_name(pg_current_wal_insert_lsn())");
    let wal = |node: &str| cluster.data(node).join("pg_wal");
    let history = format!("{}.history", &file[..8]);
    cluster.copy(&wal("pg02").join(&history), &wal("pg03").join(&history));
    cluster.copy(&wal("pg02").join(&file), &wal("pg03").join(&file));
    fs::write(wal("pg03").join(&file), vec![0; 16 << 20]).expect("written");

    cluster.act("pg03", "start").with(0).logged("agent.start.empty");
    follows(&cluster, "pg02", "pg03");
    cluster.gets_table("pg03", "after");
    assert!(wal("pg03").join("pgcm-divergent").join(&file).exists(), "nothing is deleted");

    // A segment that contains the beginning of its timeline stays.
    cluster.act("pg03", "stop").with(0);
    cluster.act("pg03", "start").with(0).never_logged("agent.start.empty");
    follows(&cluster, "pg02", "pg03");
}

#[test]
fn the_log_of_a_shutdown_does_not_explain_the_failed_start_after_it() {
    let cluster = Cluster::pair();
    let programs = cluster.programs_with("postgres", "exec $REAL \"$@\" -c no_such_setting=1");
    let ended = cluster.act_with("pg01", "demote", &[("OCF_RESKEY_bindir", &programs)]).with(1);
    assert!(ended.reason().contains("no_such_setting"), "{}", ended.stderr);
}
