//! A planned failover (switchover), action by action.

use std::{
    fs,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use pgcm_testing::{Says, blocking::eventually, equal, goal};

use super::{
    PROBE,
    action::{LONGER, REGULAR},
    attributes,
    cluster::{Cluster, address, run_program, text},
    follows,
};

#[test]
fn actions_can_be_repeated() {
    let cluster = Cluster::pair();
    for (node, action) in
        [("pg01", "start"), ("pg01", "promote"), ("pg02", "start"), ("pg02", "demote")]
    {
        cluster.act(node, action).with(0);
    }
    cluster.act("pg01", "monitor").with(8);
    cluster.act("pg02", "monitor").with(0);
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg01", "stop").with(0);
    cluster.act("pg01", "stop").with(0);
    cluster.act("pg01", "monitor").with(7);
    assert_eq!(cluster.attribute("pg01", "Postgresql-status").as_deref(), Some("STOP"));
    assert_eq!(cluster.attribute("pg01", "master-Postgresql"), None);
}

#[test]
fn a_switchover_there_and_back_brings_the_old_primary_back_at_once() {
    let cluster = Cluster::pair();
    cluster.sql("pg01", "create table t as select generate_series(1, 1000) as n");
    for (old, new) in [("pg01", "pg02"), ("pg02", "pg01")] {
        cluster.sql(old, "checkpoint");
        cluster.sql(new, "checkpoint");
        cluster.act(old, "demote").with(0).logged("agent.demote.proven");
        cluster.act(new, "promote").with(0);
        cluster.act(new, "monitor").with(8);
        assert_eq!(cluster.sql(new, "select count(*) from t"), "1000");
        assert_eq!(cluster.attribute(new, "Postgresql-data-status").as_deref(), Some("LATEST"));
        assert_eq!(cluster.attribute(old, "Postgresql-shutdown-lsn"), None);
        cluster.follows_in_sync(new, old);
        attributes(&cluster, old, "HS:sync", "STREAMING|SYNC", "100");
    }
}

/// The administrator may clear the constraint at once, and then only the scores keep the primary where it is.
#[test]
fn after_a_move_by_hand_the_new_primary_has_the_best_score_before_its_first_monitor() {
    let cluster = Cluster::pair();
    cluster.move_by_hand("pg02");
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    assert_eq!(
        ["pg01", "pg02"].map(|it| cluster.value(it, "master-Postgresql")),
        ["-INFINITY", "999"]
    );
    cluster.act("pg02", "monitor").with(8);
    cluster.follows_in_sync("pg02", "pg01");
    attributes(&cluster, "pg01", "HS:sync", "STREAMING|SYNC", "100");
}

#[test]
fn a_server_that_was_started_past_pacemaker_takes_no_right_of_the_primarys() {
    let mut cluster = Cluster::pair();
    cluster.parameters.insert("rewind", "true".to_owned());
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    cluster.follows_in_sync("pg02", "pg01");
    cluster.halt("pg01");
    eventually("pg02 has given up pg01", || {
        cluster.act("pg02", "monitor").with(8);
        equal(cluster.value("pg01", "Postgresql-data-status"), "DISCONNECT")
    });
    let told = || {
        ["pg01", "pg02"].map(|node| {
            ["Postgresql-status", "Postgresql-data-status", "master-Postgresql"]
                .map(|name| cluster.attribute(node, name))
        })
    };
    let before = told();
    // The distribution's own service does this after a reboot.
    cluster.start_as_primary("pg01");
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(told(), before);
    cluster.act("pg01", "demote").with(0);
    assert_eq!(told(), before);
    cluster.act_with("pg01", "monitor", PROBE).with(7);

    cluster.start_as_primary("pg01");
    cluster.act("pg01", "start").with(0);
    follows(&cluster, "pg02", "pg01");
    assert_eq!(cluster.sql("pg01", "select pg_is_in_recovery()"), "t");
    assert_eq!(told()[1], before[1]);
}

#[test]
fn a_standby_that_was_promoted_by_hand_takes_no_right_of_the_primarys() {
    for strict in ["false", "true"] {
        let mut cluster = Cluster::pair();
        cluster.parameters.insert("strict", strict.to_owned());
        cluster.parameters.insert("rewind", "true".to_owned());
        cluster.sql("pg02", "select pg_promote()");
        let claim = || cluster.attribute("pg01", "Postgresql-data-status");
        let score = || cluster.attribute("pg01", "master-Postgresql");
        let refused = cluster.act("pg02", "monitor").with(8);
        assert!(refused.stderr.says("pg01 is the primary"), "{}", refused.stderr);
        assert_eq!((claim().as_deref(), score().as_deref()), (Some("LATEST"), Some("1000")));
        cluster.act("pg01", "monitor").with(8);
        cluster.act("pg02", "demote").with(0);
        assert_eq!((claim().as_deref(), score().as_deref()), (Some("LATEST"), Some("1000")));
        cluster.act("pg02", "start").with(0);
        follows(&cluster, "pg01", "pg02");
    }
}

#[test]
fn where_a_restored_backup_was_to_end_no_standby_ends() {
    let cluster = Cluster::pair();
    cluster.halt("pg02");
    let auto = cluster.data("pg02").join("postgresql.auto.conf");
    let old = fs::read_to_string(&auto).expect("copied");
    fs::write(&auto, format!("{old}recovery_target_time = '2020-01-01 00:00:00+00'\n"))
        .expect("written");
    // With this file, an operator is recovering to that target.
    let signal = cluster.data("pg02").join("recovery.signal");
    fs::write(&signal, "").expect("written");
    cluster.act("pg02", "start").with(1).reason_has("recovery_target_time = '2020");
    fs::remove_file(signal).expect("removed");
    cluster.act("pg02", "start").with(0).logged("agent.start.target");
    cluster.settle("pg01", "pg02");
    cluster.sql("pg01", "create table t as select 1 as n");
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    assert_eq!(cluster.sql("pg02", "select count(*) from t"), "1");
}

#[test]
fn files_in_another_encoding_are_read_and_kept() {
    let cluster = Cluster::pair();
    let comment = b"# Gr\xfc\xdfe\n";
    let files = ["pg01", "pg02"].map(|node| {
        ["postgresql.conf", "postgresql.auto.conf"].map(|file| cluster.data(node).join(file))
    });
    for file in files.as_flattened() {
        let old = fs::read(file).expect("there");
        fs::write(file, [comment, &old[..]].concat()).expect("written");
    }
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    cluster.follows_in_sync("pg02", "pg01");
    for file in files.as_flattened() {
        let kept = fs::read(file).expect("there");
        assert!(kept.starts_with(comment), "{}", file.display());
    }
}

/// How Pacemaker loses the transient attributes in the CIB while Postgres continues. It then only probes.
type Loss = fn(&Cluster);

/// Pacemaker is restarted in maintenance mode, and nothing remembers them. Or only a controller dies.
const LOSSES: [(&str, Loss); 2] = [
    ("restarted", Cluster::forget_transient_attributes),
    ("without controller", Cluster::lose_transient_attributes),
];

#[test]
fn a_probe_keeps_a_primary_promoted_whose_score_was_lost() {
    for (loss, lose) in LOSSES {
        let cluster = Cluster::pair();
        lose(&cluster);
        cluster.act_with("pg01", "monitor", PROBE).with(8);
        let score = cluster.attribute("pg01", "master-Postgresql");
        assert_eq!(score.as_deref(), Some("1000"), "{loss}");
        let told = cluster.attribute("pg01", "Postgresql-address");
        assert_eq!(told, Some(address("pg01")), "{loss}");
    }
}

#[test]
fn a_probe_of_a_standby_gives_it_no_score() {
    let cluster = Cluster::pair();
    cluster.forget_transient_attributes();
    cluster.act_with("pg02", "monitor", PROBE).with(0);
    assert_eq!(cluster.attribute("pg02", "master-Postgresql"), None);
}

#[test]
fn a_switchover_is_proven_although_pacemaker_lost_all_transient_attributes() {
    for (loss, lose) in LOSSES {
        eprintln!("{loss}");
        let cluster = Cluster::pair();
        lose(&cluster);
        cluster.act("pg02", "monitor").with(0);
        cluster.streams("pg01", "pg02");
        cluster.settle("pg01", "pg02");
        attributes(&cluster, "pg02", "HS:sync", "STREAMING|SYNC", "100");
        cluster.act("pg01", "demote").with(0).logged("agent.demote.proven");
    }
}

/// Runs a promotion in which each write of a claim takes half a second, and returns the calls of Pacemaker's
/// tools. Each call shows the history of the new timeline at that moment, which exists once the promotion has
/// begun.
fn slow_promotion(cluster: &Cluster, node: &str, timeline: &str) -> Vec<String> {
    fs::write(cluster.path("slow-writes"), "").expect("written");
    cluster.forget_calls();
    let history = cluster.data(node).join("pg_wal").join(timeline).display().to_string();
    assert!(!std::path::Path::new(&history).exists(), "{history}");
    cluster.act_with(node, "promote", &[("PGCM_TEST_WITNESS", &history)]).with(0);
    assert!(std::path::Path::new(&history).exists(), "{history}");
    fs::remove_file(cluster.path("slow-writes")).expect("removed");
    cluster.calls()
}

#[test]
fn a_promotion_begins_once_the_claims_are_in_the_cib_and_tells_the_rest_later() {
    let cluster = Cluster::pair();
    cluster.act("pg01", "demote").with(0);
    let calls = slow_promotion(&cluster, "pg02", "00000003.history");
    let ends =
        |call: &&String| call.contains("--node pg01") && call.contains("--update=DISCONNECT");
    let end = calls.iter().find(ends).unwrap_or_else(|| panic!("no end of a claim: {calls:#?}"));
    assert!(end.ends_with("[]"), "the promotion had begun: {end}");
    // Its own claim is complete, because a synchronous standby has everything.
    assert_eq!(
        cluster.attribute("pg02", "Postgresql-data-status").as_deref(),
        Some("STREAMING|SYNC")
    );
    // One look, then all three CIBs before and after the one write. A late answer adds calls for `admin_epoch`.
    let is_unanimous = !calls.iter().any(|call| call.contains("admin_epoch"));
    assert!(calls.len() == 8 || !is_unanimous, "clients wait for each of these: {calls:#?}");
    assert_eq!(calls.iter().filter(|call| call.contains("--update")).count(), 1, "{calls:#?}");
    let last = calls.iter().rfind(|call| call.contains("--query --node")).expect("confirmed");
    assert!(last.ends_with("[]") || !is_unanimous, "the promotion had begun: {last}");

    cluster.act("pg02", "monitor").with(8);
    attributes(&cluster, "pg02", "PRI", "LATEST", "1000");
    assert_ne!(cluster.attribute("pg01", "master-Postgresql").as_deref(), Some("1000"));
    assert_ne!(cluster.attribute("pg01", "Postgresql-status").as_deref(), Some("PRI"));
    let baseline = cluster.attribute("pg02", "Postgresql-master-baseline").expect("set");
    let history = fs::read_to_string(cluster.data("pg02").join("pg_wal/00000003.history"));
    let history = history.expect("there");
    let began = history.lines().last().and_then(|line| line.split_whitespace().nth(1));
    let began = began.and_then(|began| began.strip_prefix("0/"));
    assert_eq!(began.map(|began| format!("{began:0>16}")), Some(baseline), "{history}");
}

#[test]
fn a_demoted_primary_leaves_the_second_after_to_its_successor() {
    let cluster = Cluster::pair();
    cluster.act("pg01", "demote").with(0);
    let mark = cluster.path("pg01-state/pgcm-Postgresql.demoted");
    assert!(mark.exists(), "the age of this file is the time since the demotion");
    eventually("a monitor ends within a second after the demotion", || {
        cluster.forget_calls();
        let begun = Instant::now();
        run_program("touch", &[&text(&mark)]);
        let monitored = cluster.act("pg01", "monitor").with(0);
        let took = begun.elapsed();
        // The clock of files may be a tick behind.
        if took >= Duration::from_millis(950) || monitored.stderr.contains("agent.monitor.busy") {
            return Err(monitored);
        }
        assert_eq!(cluster.calls(), [""; 0], "clients wait, and it asks and tells");
        goal("the first monitor after demote", took, Duration::from_secs(1));
        Ok(())
    });
}

#[test]
fn a_standby_that_is_no_successor_leaves_the_second_after_a_demotion_to_the_successor() {
    let cluster = Cluster::pair();
    cluster.add("pg03");
    eventually("pg03 is known as one that nobody waits for", || {
        cluster.act("pg01", "monitor").with(8);
        equal(cluster.value("pg03", "Postgresql-status"), "HS:potential")
    });
    // A demoted primary would accept this standby, but has nothing to send.
    cluster.refuse_replication("pg01");
    cluster.act("pg01", "demote").with(0);
    eventually("pg03 has lost its primary", || {
        equal(cluster.answer("pg03", "select count(*) from pg_stat_wal_receiver"), "0")
    });
    cluster.forget_calls();
    let begun = Instant::now();
    let monitor = cluster.begin("pg03", "monitor", &[REGULAR]);
    eventually("the monitor does more than read the CIB once", || cluster.calls().len() > 1);
    let waited = begun.elapsed();
    assert!(
        waited >= Duration::from_secs(1),
        "clients wait, and after {waited:?}: {:#?}",
        cluster.calls()
    );
    monitor.end().with(0);
}

#[test]
fn a_primary_whose_standby_misses_the_last_bytes_goes_on_as_primary() {
    let cluster = Cluster::pair();
    // No standby streams any more, so nothing prevents a clean shutdown.
    cluster.disconnect_standbys("pg01");
    eventually("pg02 streams no more", || {
        equal(cluster.answer("pg01", "select count(*) from pg_stat_replication"), "0")
    });
    cluster.sql("pg01", "set synchronous_commit = local; create table last_bytes as select 1");
    let demoted = cluster.act("pg01", "demote").with(0);
    demoted.logged("agent.demote.unproven").logged("agent.demote.undo");
    attributes(&cluster, "pg02", "HS:sync", "DISCONNECT", "-INFINITY");
    assert_eq!(cluster.attribute("pg01", "master-Postgresql").as_deref(), Some("1000"));
    let note = std::fs::read_to_string(cluster.path("pg01-state/pgcm-Postgresql.stayed"));
    let words = "pg02 did not receive the last WAL of pg01 in time";
    assert!(note.expect("a note for supervise").says(words));

    cluster.act("pg01", "promote").with(0);
    cluster.accept_replication("pg01");
    cluster.follows_in_sync("pg01", "pg02");
    assert_eq!(cluster.sql("pg01", "select count(*) from last_bytes"), "1");
    cluster.gets_table("pg02", "last_bytes");
}

#[test]
fn a_standby_that_the_old_primary_may_not_ask_is_named_with_its_own_words() {
    let cluster = Cluster::pair();
    eventually("supervise can try the connection before a move", || {
        cluster.sql("pg01", "show primary_conninfo").contains(&address("pg02"))
    });
    cluster.refuse_replication("pg02");
    cluster.act("pg01", "demote").with(0).logged("agent.demote.undo");
    let note = fs::read_to_string(cluster.path("pg01-state/pgcm-Postgresql.stayed"));
    let note = note.expect("a note for supervise");
    assert!(note.says("pg_hba.conf rejects replication connection"), "{note}");
    cluster.act("pg01", "promote").with(0);
}

#[test]
fn a_shutdown_cut_short_after_its_checkpoint_is_judged_by_position_too() {
    let cluster = Cluster::pair();
    cluster.sql("pg01", "create table t as select generate_series(1, 1000) as n");
    let pid = cluster.freeze_walreceiver("pg02");
    // The shutdown waits until the standby confirms, so the test must interrupt it.
    let ended = cluster.act_within("pg01", "demote", LONGER);
    nix::sys::signal::kill(pid, Signal::SIGCONT).expect("continued");
    ended.logged("agent.shutdown.escalate");
    ended.logged("agent.demote.unproven").logged("agent.demote.undo");
    ended.with(0);
    attributes(&cluster, "pg02", "HS:sync", "DISCONNECT", "-INFINITY");
    assert_eq!(cluster.attribute("pg01", "master-Postgresql").as_deref(), Some("1000"));
    cluster.act("pg01", "promote").with(0);
    assert_eq!(cluster.sql("pg01", "select count(*) from t"), "1000");
    cluster.settle("pg01", "pg02");
}

#[test]
fn a_standby_behind_a_stopped_primary_is_not_promoted() {
    let cluster = Cluster::pair();
    cluster.act("pg01", "stop").with(0);
    cluster.set_attribute("pg01", "Postgresql-shutdown-lsn", "2:00000000FF000000");
    cluster.act("pg02", "promote").with(1).reason_says("pg01 stopped at 0/FF000000");
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("-INFINITY"));
    cluster.act("pg02", "monitor").with(0);
}

#[test]
fn demoting_a_standby_leaves_it_running() {
    let cluster = Cluster::pair();
    let pid = cluster.pid("pg02");
    cluster.act("pg02", "demote").with(0);
    assert_eq!(cluster.pid("pg02"), pid);
}

#[test]
fn a_stray_standby_signal_does_not_keep_a_primary_from_being_demoted() {
    let cluster = Cluster::pair();
    fs::write(cluster.data("pg01").join("standby.signal"), "").expect("written");
    let pid = cluster.pid("pg01");
    cluster.act("pg01", "demote").with(0);
    assert_ne!(cluster.pid("pg01"), pid);
    // `demote` does not wait until the server accepts connections.
    cluster.act("pg01", "start").with(0);
    assert_eq!(cluster.sql("pg01", "select pg_is_in_recovery()"), "t");
}

#[test]
fn a_notified_standby_follows_the_new_primary_at_once() {
    let cluster = Cluster::pair();
    cluster.add("pg03");
    follows(&cluster, "pg01", "pg03");
    cluster.act("pg01", "demote").with(0);
    cluster.act_with("pg02", "promote", &[("OCF_RESKEY_CRM_meta_notify", "true")]).with(0);
    let post = [
        ("OCF_RESKEY_CRM_meta_notify_type", "post"),
        ("OCF_RESKEY_CRM_meta_notify_operation", "promote"),
    ];
    cluster.act_with("pg03", "notify", &post).with(0);
    let conninfo = fs::read_to_string(cluster.data("pg03").join("pgcm.conf")).expect("written");
    assert!(conninfo.contains(&format!("host={}", address("pg02"))), "{conninfo}");
    follows(&cluster, "pg02", "pg03");
}
