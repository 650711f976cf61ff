//! An operator stops, starts, promotes and reconfigures servers while the agent does not watch.

use std::fs;

use pgcm_testing::{blocking::eventually, equal};

use super::{
    PROBE,
    cluster::{Cluster, text},
    follows,
};

const BOTH: [&str; 2] = ["pg01", "pg02"];

fn pair() -> Cluster {
    let mut cluster = Cluster::pair();
    cluster.parameters.insert("rewind", "true".to_owned());
    cluster.remove_node("pg03");
    cluster.sql("pg01", "create table rows (name text)");
    cluster.act("pg01", "monitor").with(8);
    cluster.act("pg02", "monitor").with(0);
    cluster
}

/// Does `work` in maintenance mode. No monitor runs meanwhile.
fn in_maintenance(cluster: &Cluster, work: impl FnOnce()) {
    cluster.maintain(true);
    work();
    cluster.maintain(false);
}

fn stop(cluster: &Cluster, node: &str) {
    cluster.as_postgres("pg_ctl", &["-D", &text(&cluster.data(node)), "-w", "stop"]);
}

fn promote(cluster: &Cluster, node: &str) {
    assert_eq!(cluster.sql(node, "select pg_promote()"), "t");
}

fn wait_for_nobody(cluster: &Cluster, node: &str) {
    cluster.alter_system(node, "synchronous_standby_names = ''");
}

fn commit(cluster: &Cluster, node: &str) {
    cluster.sql(node, &format!("insert into rows values ('{node}')"));
}

fn rows(cluster: &Cluster, node: &str) -> String {
    cluster.answer(node, "select string_agg(name, ' ' order by name) from rows")
}

/// What Pacemaker does with a node whose monitor has failed, or has found the wrong role.
fn recover(cluster: &Cluster, nodes: &[&str]) {
    for action in ["demote", "stop", "start"] {
        nodes.iter().for_each(|node| _ = cluster.act(node, action).with(0));
    }
}

fn scores(cluster: &Cluster) -> [String; 2] {
    BOTH.map(|node| cluster.value(node, "master-Postgresql"))
}

/// Runs the monitors until only `winner` asks for the promoted role, and promotes it.
fn elect(cluster: &Cluster, winner: &str) {
    let expected = BOTH.map(|node| if node == winner { "1000" } else { "-INFINITY" });
    eventually(&format!("{winner} wins"), || {
        BOTH.iter().for_each(|node| _ = cluster.act(node, "monitor").with(0));
        equal(scores(cluster), expected)
    });
    cluster.act(winner, "promote").with(0);
    cluster.act(winner, "monitor").with(8);
}

/// Restarts `node` so that it is rewound, and waits until it has the rows of `primary`.
fn rejoin(cluster: &Cluster, primary: &str, node: &str) {
    cluster.restart(node);
    follows(cluster, primary, node);
    eventually("both have the same rows", || equal(rows(cluster, node), rows(cluster, primary)));
}

#[test]
fn a_standby_that_was_promoted_in_maintenance_becomes_the_primary() {
    let cluster = pair();
    in_maintenance(&cluster, || {
        stop(&cluster, "pg01");
        promote(&cluster, "pg02");
        commit(&cluster, "pg02");
    });
    cluster.act("pg01", "monitor").with(7);
    cluster.act("pg02", "monitor").with(8);
    recover(&cluster, &["pg02", "pg01"]);
    // Even with a score from somewhere, the claim LATEST does not count.
    cluster.set_attribute("pg01", "master-Postgresql", "1000");
    cluster.act("pg01", "promote").with(1).reason_has("may lack acknowledged commits");
    elect(&cluster, "pg02");
    follows(&cluster, "pg02", "pg01");
    eventually("pg01 has the row", || equal(rows(&cluster, "pg01"), "pg02"));

    // After that, a crash needs no comparison.
    cluster.settle("pg02", "pg01");
    cluster.act("pg01", "monitor").with(0);
    cluster.crash("pg02");
    cluster.leaves("pg02", "down");
    cluster.act("pg01", "promote").with(0).never_logged("agent.claims.report");
}

#[test]
fn a_primary_that_waited_for_nobody_comes_back_even_without_maintenance_mode() {
    let cluster = pair();
    stop(&cluster, "pg02");
    wait_for_nobody(&cluster, "pg01");
    commit(&cluster, "pg01");
    stop(&cluster, "pg01");
    cluster.act("pg02", "start").with(0);
    cluster.act("pg01", "demote").with(0).logged("agent.claims.doubt");
    assert_eq!(scores(&cluster), ["-INFINITY"; 2]);
    elect(&cluster, "pg01");
    assert_eq!(rows(&cluster, "pg01"), "pg01");
}

#[test]
fn a_primary_that_is_lost_in_maintenance_is_not_replaced_until_it_is_back() {
    let cluster = pair();
    in_maintenance(&cluster, || {
        cluster.disconnect_standbys("pg01");
        eventually("pg02 is cut off", || equal(cluster.streaming("pg01", "pg02"), 0));
        wait_for_nobody(&cluster, "pg01");
        commit(&cluster, "pg01");
        cluster.sql("pg01", "alter system reset synchronous_standby_names");
        cluster.crash("pg01");
    });
    cluster.leaves("pg01", "down");
    cluster.act("pg02", "promote").with(1).reason_has("pg01");
    cluster.act("pg02", "monitor").with(0).logged("agent.claims.undecided");

    cluster.joins("pg01");
    cluster.act_with("pg01", "monitor", PROBE).with(7);
    cluster.act("pg01", "start").with(0);
    elect(&cluster, "pg01");
    assert_eq!(rows(&cluster, "pg01"), "pg01");
    assert_eq!(cluster.attribute("pg02", "Postgresql-undecided"), None);
}

#[test]
fn a_node_that_the_primary_waited_for_is_still_awaited_when_both_have_died() {
    let cluster = pair();
    in_maintenance(&cluster, || {
        promote(&cluster, "pg02");
        commit(&cluster, "pg02");
        cluster.crash("pg02");
    });
    eventually("pg02 has lost its claim", || {
        cluster.act("pg01", "monitor").with(8);
        equal(cluster.value("pg02", "Postgresql-data-status"), "DISCONNECT")
    });
    cluster.leaves("pg02", "down");
    cluster.crash("pg01");
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg01", "monitor").with(0);
    assert_eq!(cluster.value("pg01", "master-Postgresql"), "-INFINITY");
    assert!(cluster.value("pg01", "Postgresql-undecided").contains("the WAL of pg02 is not known"));
}

#[test]
fn of_two_branches_with_commits_the_operator_chooses_one() {
    let cluster = pair();
    in_maintenance(&cluster, || {
        promote(&cluster, "pg02");
        wait_for_nobody(&cluster, "pg01");
        BOTH.iter().for_each(|node| commit(&cluster, node));
    });
    BOTH.iter().for_each(|node| _ = cluster.act(node, "monitor").with(8));
    recover(&cluster, &["pg02"]);
    cluster.act("pg01", "monitor").with(8).logged("agent.claims.yield");
    cluster.act("pg01", "demote").with(0);
    eventually("both say why", || {
        BOTH.iter().for_each(|node| _ = cluster.act(node, "monitor").with(0));
        BOTH.iter().all(|node| cluster.value(node, "Postgresql-undecided").contains("two branches"))
    });
    assert_eq!(scores(&cluster), ["-INFINITY"; 2]);
    assert_eq!(BOTH.map(|node| rows(&cluster, node)), BOTH);

    // A branch is not forgotten with its node.
    cluster.set_permanent("pg02", "Postgresql-data-status", "DISCONNECT");
    cluster.leaves("pg02", "down");
    cluster.act("pg01", "monitor").with(0);
    assert_eq!(scores(&cluster), ["-INFINITY"; 2]);
    cluster.joins("pg02");

    // The older timeline, whose successor has the number of the other branch.
    cluster.set_attribute("pg01", "Postgresql-chosen", "true");
    elect(&cluster, "pg01");
    rejoin(&cluster, "pg01", "pg02");
    assert_eq!(rows(&cluster, "pg02"), "pg01");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(cluster.attribute("pg01", "Postgresql-chosen"), None, "it is for one time");
}

#[test]
fn commits_next_to_a_watched_primary_are_rewound_only_after_a_choice() {
    let cluster = pair();
    promote(&cluster, "pg02");
    commit(&cluster, "pg02");
    cluster.act("pg02", "monitor").with(8);
    cluster.act("pg02", "demote").with(0);
    cluster.act("pg02", "stop").with(0);
    cluster.lets_go();
    let refused = cluster.act("pg02", "start").with(1);
    refused.never_logged("agent.rewind.begin");
    assert!(refused.commands().contains("--node pg01 --name Postgresql-chosen"));
    cluster.set_attribute("pg01", "Postgresql-chosen", "true");
    cluster.act("pg01", "monitor").with(8);
    rejoin(&cluster, "pg01", "pg02");

    let note = fs::read_to_string(cluster.path("pg02-state").join("pgcm-Postgresql.rewound"));
    let note: serde_json::Value = serde_json::from_str(&note.expect("a note")).expect("JSON");
    assert_eq!([&note["may_have_commits"], &note["is_whole"]], [true, true], "{note}");
    let [kept, from] = ["kept_in", "from"].map(|name| note[name].as_str().expect("a text"));
    let first = ["-p", kept, "-t", "3", "-s", from, "-r", "Transaction", "-n", "1"];
    assert!(cluster.as_postgres("pg_waldump", &first).contains("COMMIT"), "the commit is kept");
}

#[test]
fn maintenance_without_harm_moves_nothing_and_leaves_no_doubt() {
    let cluster = pair();
    in_maintenance(&cluster, || {
        for node in BOTH {
            stop(&cluster, node);
            cluster.start_by_hand(node);
        }
        commit(&cluster, "pg01");
    });
    cluster.act("pg02", "monitor").with(0).logged("agent.claims.confirm");
    cluster.act("pg01", "monitor").with(8).logged("agent.claims.prove");
    assert_eq!(scores(&cluster), ["1000", "100"]);
    cluster.crash("pg01");
    cluster.act("pg01", "demote").with(0).never_logged("agent.claims.doubt");
    cluster.act("pg02", "promote").with(0).never_logged("agent.claims.report");
    assert_eq!(rows(&cluster, "pg02"), "pg01");
}

#[test]
fn other_changes_of_the_configuration_cause_no_doubt_and_no_write_to_the_data_directory() {
    let cluster = pair();
    let record = cluster.data("pg01").join("pgcm.watch");
    let written = || fs::metadata(&record).and_then(|it| it.modified()).expect("a record");
    let before = written();
    let change = || ["61s", "62s", "63s"].map(|it| cluster.set_property("stonith-timeout", it));
    change();
    cluster.act("pg01", "monitor").with(8).never_logged("agent.claims.doubt");
    assert_eq!(written(), before);
    cluster.crash("pg01");
    cluster.leaves("pg01", "down");
    change();
    cluster.act("pg02", "promote").with(0).never_logged("agent.claims.doubt");
}

#[test]
fn wal_that_ends_with_a_segment_is_read_next_to_empty_files() {
    let cluster = pair();
    in_maintenance(&cluster, || {
        commit(&cluster, "pg01");
        let end = cluster.sql("pg01", "select pg_switch_wal()");
        let has_all = format!("select pg_last_wal_replay_lsn() >= '{end}'");
        eventually("pg02 has the segment", || equal(cluster.sql("pg02", &has_all), "t"));
        stop(&cluster, "pg02");
        cluster.crash("pg01");
    });
    for node in BOTH {
        // Files for later WAL are full of zeros, and the next one need not exist.
        let wal = cluster.data(node).join("pg_wal");
        let names = fs::read_dir(&wal).expect("listed").map(|it| it.expect("a file").path());
        let segment = names.into_iter().find(|it| it.file_name().is_some_and(|it| it.len() == 24));
        let size = fs::metadata(segment.expect("a segment")).expect("there").len();
        for number in 0xA0..0xC0 {
            let empty = fs::File::create(wal.join(format!("00000001{number:016X}")));
            empty.and_then(|file| file.set_len(size)).expect("written");
        }
        cluster.act_with(node, "monitor", PROBE).never_logged("agent.claims.unreported");
        assert!(cluster.value(node, "Postgresql-wal").contains("end="), "{node}");
    }
}

#[test]
fn a_standby_that_was_promoted_without_a_commit_is_rewound_without_a_choice() {
    let cluster = pair();
    cluster.sql("pg02", "alter system set archive_mode = on");
    cluster.sql("pg02", "alter system set autovacuum = off");
    stop(&cluster, "pg02");
    cluster.start_by_hand("pg02");
    promote(&cluster, "pg02");
    cluster.sql("pg02", "select pg_switch_wal()");
    cluster.act("pg02", "monitor").with(8);
    cluster.act("pg02", "demote").with(0);
    cluster.act("pg02", "stop").with(0);
    cluster.lets_go();
    commit(&cluster, "pg01");
    rejoin(&cluster, "pg01", "pg02");
    let note = fs::read_to_string(cluster.path("pg02-state").join("pgcm-Postgresql.rewound"));
    assert!(note.as_ref().is_ok_and(|it| it.contains(r#""may_have_commits":false"#)), "{note:?}");
}
