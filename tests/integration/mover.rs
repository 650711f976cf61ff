//! Moving the promoted role, against a real etcd; Pacemaker's tools are replayed.

use crate::support;

use std::{
    fs::File,
    future::pending,
    path::Path,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use pgcm::{
    agent::mover::{MoveError, Mover},
    manager::SETTLE_LIMIT,
    model::cluster::CLUSTER,
};
use pgcm_pacemaker::{
    agent_notes::{self, STAYED_PRIMARY},
    failure_note::STATE_DIR,
    location::MoveRule,
};
use pgcm_postgres::standby::Standby;
use pgcm_system::{error::chain, log::discard};
use pgcm_testing::{Says, hang_limit};
use support::{
    NEVER,
    etcd::no_etcd,
    eventually,
    stage::{HEALTHY, Scene, Stage, healthy_primary, manager, published_stage, standby},
};
use tokio::time::{Instant, sleep, timeout};

const BRIEF: Duration = Duration::from_millis(300);

fn mover(stage: &Stage) -> Mover<Scene> {
    let postgres = Arc::new(stage.scene.clone());
    Mover::new(
        "pg01".to_owned(),
        Arc::clone(&stage.manager),
        postgres,
        Arc::clone(&stage.etcd),
        discard(),
    )
}

/// For tests on the paused clock, which need nothing from etcd.
fn alone() -> (Scene, Mover<Scene>) {
    let scene = healthy_primary();
    let (manager, postgres) = (manager("pg01", scene.clone()), Arc::new(scene.clone()));
    (scene, Mover::new("pg01".to_owned(), manager, postgres, no_etcd(), discard()))
}

/// Asks who is the primary until the refusal has `words`. On a busy machine it may first say that nothing was seen.
async fn is_unsettled(mover: &Mover<Scene>, words: &str) {
    eventually(words, async || {
        let error = Box::pin(mover.settle("a1", BRIEF * 2)).await.expect_err(words).to_string();
        if error.contains(words) { Ok(()) } else { Err(error) }
    })
    .await;
}

#[tokio::test]
async fn a_move_ends_when_another_node_is_published_on_a_newer_timeline() {
    let stage = published_stage().await;
    let mut after = stage.view().await;
    after.primary.name = "pg02".to_owned();
    after.primary.timeline = 4;
    let mover = mover(&stage);
    let lifetime = Duration::from_secs(60);
    let moving = mover.migrate("a1", None, hang_limit(), lifetime);
    let promoting = async {
        eventually("the request is made", || async { stage.scene.calls("--modify") == 1 }).await;
        stage.scene.set(|world| (world.facts.in_recovery, world.facts.writable) = (true, false));
        stage.put(CLUSTER, &serde_json::to_string(&after).unwrap()).await;
    };
    let (moved, ()) = tokio::join!(moving, promoting);
    assert_eq!(moved.expect("moved"), after.primary);
    let constraint = stage.scene.0.lock().unwrap().constraints[0].clone();
    assert!(constraint.contains("value=\"pg02\"") && constraint.contains("date_expression"));
    assert!(mover.unmigrate("a1", || true).await.expect("removed"));
    assert!(!mover.unmigrate("a1", || true).await.expect("removed before"));
}

#[tokio::test(start_paused = true)]
async fn a_move_taken_back_while_it_is_asked_for_leaves_no_constraint() {
    let (scene, mover) = alone();
    scene.set(|world| world.modify_takes = Duration::from_millis(500));
    let moving = mover.migrate("a1", None, Duration::from_secs(2), hang_limit());
    let taking_back = async {
        let asking = || async { scene.calls("--modify") == 1 };
        eventually("cibadmin is under way", asking).await;
        assert!(scene.0.lock().unwrap().constraints.is_empty(), "and has not landed");
        mover.unmigrate("a1", || true).await
    };
    let (moved, taken_back) = tokio::join!(moving, taking_back);
    moved.expect_err("nobody moves");
    assert!(taken_back.expect("removed"), "it waited for the constraint, then removed it");
    assert!(scene.0.lock().unwrap().constraints.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_move_that_arrives_after_it_was_taken_back_is_refused() {
    let (scene, mover) = alone();
    assert!(!mover.unmigrate("a1", || true).await.expect("nothing was there"));
    let error = mover.migrate("a1", None, hang_limit(), hang_limit()).await.expect_err("withdrawn");
    assert!(matches!(error, MoveError::Withdrawn { .. }), "{error}");
    assert_eq!(scene.calls("--modify"), 0);
    let limit = Duration::from_millis(300);
    let error = mover.migrate("a2", None, limit, hang_limit()).await.expect_err("nobody moves");
    assert!(matches!(error, MoveError::TimedOut { .. }), "{error}");
    assert_eq!(scene.calls("--modify"), 1, "another attempt is free to move");
}

#[tokio::test]
async fn a_move_that_does_not_happen_says_what_was_seen() {
    let stage = published_stage().await;
    let mover = mover(&stage);
    eventually("etcd has answered within the limit", async || {
        let error = Box::pin(mover.migrate("a1", None, BRIEF, hang_limit()))
            .await
            .expect_err("nobody moves");
        assert!(matches!(error, MoveError::TimedOut { .. }), "{error}");
        if error.to_string().contains("the store still names pg01 on timeline 3") {
            Ok(())
        } else {
            Err(error)
        }
    })
    .await;
}

/// Asks for a move that ends with pg01 as the primary again, on `timeline`. Returns what the failover reports.
async fn reversed(stage: &Stage, mover: &Mover<Scene>, timeline: u32) -> String {
    stage.scene.set(|world| world.calls.clear());
    let promoting_pg01 = async {
        let asking = || async { stage.scene.calls("--modify") == 1 };
        eventually("the request is made", asking).await;
        stage.scene.set(|world| world.facts.timeline = timeline);
    };
    let (moved, ()) =
        tokio::join!(mover.migrate("a1", None, hang_limit(), hang_limit()), promoting_pg01);
    let error = moved.expect_err("pg01 is the primary again");
    assert!(matches!(error, MoveError::Reversed { .. }), "{error}");
    error.to_string()
}

#[tokio::test]
async fn a_move_that_was_reversed_says_why() {
    let stage = published_stage().await;
    let mover = mover(&stage);
    let note = || {
        let dir = Path::new(STATE_DIR);
        agent_notes::keep(dir, "Postgresql", STAYED_PRIMARY, "the disk of pg02 hangs", 0)
            .expect("written");
        File::open(dir.join("pgcm-Postgresql.stayed")).expect("the note")
    };
    // The resource agent on pg01 wrote it during an earlier move.
    note().set_modified(UNIX_EPOCH).expect("an old note");
    let failures = "<failures><failure op_key=\"Postgresql_promote_0\" task=\"promote\" \
                    node=\"pg02\" exitreason=\"it lacks WAL\"/></failures><bans>";
    stage.scene.set(|world| world.crm_mon.1 = HEALTHY.replace("<bans>", failures));
    let why = reversed(&stage, &mover, 4).await;
    assert!(why.ends_with("on timeline 4: its promotion on pg02 failed: it lacks WAL"), "{why}");

    note();
    let why = reversed(&stage, &mover, 5).await;
    agent_notes::forget(Path::new(STATE_DIR), "Postgresql", STAYED_PRIMARY).expect("removed");
    assert!(why.ends_with("on timeline 5: the disk of pg02 hangs"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_pacemaker_leaves_alone_is_not_waited_for() {
    let (_, mover) = alone();
    let (begun, limit) = (Instant::now(), Duration::from_secs(20));
    // As for a DC whose clock is ahead: the request has expired when it comes.
    let error = mover.migrate("a1", None, limit, hang_limit()).await.expect_err("nobody moves");
    assert!(matches!(error, MoveError::Dropped(_)), "{error}");
    assert!(chain(&error).to_string().says("on the clock of its DC, pg01"), "{error:?}");
    assert!(begun.elapsed() < limit / 2, "{:?}", begun.elapsed());
}

#[tokio::test]
async fn nobody_is_called_primary_while_a_request_stands_that_takes_the_role_away() {
    let stage = published_stage().await;
    stage.scene.set(|world| world.modify_takes = BRIEF);
    let mover = mover(&stage);
    let moving = async {
        Box::pin(mover.migrate("a1", None, NEVER, NEVER)).await.expect_err("nobody moves");
        pending().await
    };
    let settling = async {
        let asking = || async { stage.scene.calls("--modify") == 1 };
        eventually("cibadmin is under way", asking).await;
        is_unsettled(&mover, "a request to move the primary to pg02 still exists").await;
    };
    tokio::select! {
        () = moving => {}
        () = settling => {}
    }

    assert!(mover.unmigrate("a1", || true).await.expect("removed"));
    let settled = mover.settle("a1", hang_limit()).await.expect("pg01 is still primary");
    assert_eq!(settled.name, "pg01");
    // Neither one that leads here nor one that has expired takes it away.
    let lead = |node: &str, until: &str| {
        let (id, clone) = ("pgcm-move-msPostgresql", "msPostgresql");
        let rule = MoveRule { id, score: "INFINITY", clone, role: "Promoted", target: node, until };
        stage.scene.set(|world| world.constraints = vec![rule.xml()]);
    };
    for (node, until) in [("pg01", "2999-01-01T00:00:00Z"), ("pg02", "2001-01-01T00:00:00Z")] {
        lead(node, until);
        assert_eq!(mover.settle("a1", hang_limit()).await.expect(node).name, "pg01");
    }
}

#[tokio::test]
async fn nobody_is_called_primary_whom_pacemaker_has_lost_or_who_may_be_on_the_lost_side() {
    let stage = published_stage().await;
    let mover = mover(&stage);
    let pg01 = |state: &str| HEALTHY.replacen("online=\"true\"", state, 1);
    for (crm_mon, words) in [
        (pg01("online=\"false\""), "pg01 is promoted, but offline or not fenced yet"),
        (HEALTHY.replacen("unclean=\"false\"", "unclean=\"true\"", 1), "offline or not fenced yet"),
        (HEALTHY.replace("with_quorum=\"true\"", "with_quorum=\"false\""), "has no quorum"),
    ] {
        stage.scene.set(|world| world.crm_mon = (0, crm_mon));
        is_unsettled(&mover, words).await;
    }
    stage.scene.set(|world| world.crm_mon = (0, HEALTHY.to_owned()));
    assert_eq!(mover.settle("a1", hang_limit()).await.expect("as before").name, "pg01");
}

#[tokio::test]
async fn what_arrives_after_its_attempt_asked_who_is_primary_begins_no_move() {
    let stage = published_stage().await;
    let mover = mover(&stage);
    assert_eq!(mover.settle("a1", hang_limit()).await.expect("settled").name, "pg01");
    let error = mover.migrate("a1", None, hang_limit(), hang_limit()).await.expect_err("withdrawn");
    assert!(matches!(error, MoveError::Withdrawn { .. }), "{error}");
    assert_eq!(stage.scene.calls("--modify"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_target_that_does_not_qualify_touches_nothing() {
    let (scene, mover) = alone();
    let error = mover
        .migrate("a1", Some("pg03"), hang_limit(), hang_limit())
        .await
        .expect_err("not synchronous");
    assert!(error.to_string().says("name pg02, or nothing"), "{error}");
    scene.set(|world| world.facts.standbys.clear());
    let error =
        mover.migrate("a1", None, hang_limit(), hang_limit()).await.expect_err("no standby");
    assert!(matches!(error, MoveError::NoTarget(_)), "{error}");
    assert_eq!(scene.calls("--modify"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_target_whose_walreceiver_reconnects_is_waited_for() {
    let (scene, mover) = alone();
    let streaming = scene.0.lock().unwrap().facts.standbys.clone();
    let starting = Standby { state: "startup".to_owned(), ..standby("pg02", "async") };
    scene.set(|world| world.facts.standbys = vec![starting]);
    let moving = mover.migrate("a1", Some("pg02"), Duration::from_secs(1), hang_limit());
    let (moved, ()) = tokio::join!(moving, async {
        sleep(Duration::from_millis(200)).await;
        assert_eq!(scene.calls("--modify"), 0, "it may lack commits");
        scene.set(|world| world.facts.standbys = streaming);
    });
    moved.expect_err("nobody promotes it here");
    assert_eq!(scene.calls("--modify"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_target_that_does_not_become_synchronous_leaves_time_for_the_checkpoint() {
    let (scene, mover) = alone();
    scene.set(|world| world.crm_mon.1 = HEALTHY.replace("HS:async", "HS:potential"));
    for (sync_state, asked, words) in [
        ("potential", 1, "Postgres still calls it potential"),
        ("sync", 0, "the cluster manager does not allow its promotion yet"),
    ] {
        scene.set(|world| {
            world.facts.standbys = vec![standby("pg03", sync_state)];
            world.calls.clear();
        });
        let (begun, limit) = (Instant::now(), Duration::from_secs(2));
        let waited = timeout(limit, mover.synchronize("pg03", limit)).await.expect(words);
        let error = waited.expect_err("it is still potential");
        assert!(matches!(error, MoveError::NotSynchronous { .. }), "{error}");
        assert!(error.to_string().says(words), "{error}");
        assert!(begun.elapsed() < limit * 3 / 4, "{:?}", begun.elapsed());
        assert_eq!(scene.calls("--modify"), asked, "{sync_state}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_longer_limit_is_for_a_target_that_only_lacks_the_consent_of_the_manager() {
    let (scene, mover) = alone();
    scene.set(|world| world.crm_mon.1 = HEALTHY.replace("HS:async", "HS:potential"));
    for (sync_state, words) in [("potential", "within 30s"), ("sync", "within 40s")] {
        scene.set(|world| world.facts.standbys = vec![standby("pg03", sync_state)]);
        let error = mover.synchronize("pg03", Duration::from_secs(80)).await.expect_err(words);
        assert!(error.to_string().says(words), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_asynchronous_target_first_receives_almost_everything() {
    let (scene, mover) = alone();
    let ours = include_str!("../data/crm_mon/healthy/pgcm-trixie.xml");
    let ours = ours.replace("HS:potential", "HS:async").replace("|POTENTIAL", "|ASYNC");
    let behind = |replay_lag_bytes| Standby { replay_lag_bytes, ..standby("pg03", "async") };
    scene.set(|world| {
        world.crm_mon.1 = ours;
        world.facts.standbys = vec![behind(1 << 30)];
    });
    let limit = Duration::from_secs(1);
    let error = mover.synchronize("pg03", limit).await.expect_err("it is 1 GB behind");
    assert!(error.to_string().starts_with("pg03 still has 1024 MB of WAL to replay"), "{error}");
    let (waited, ()) = tokio::join!(mover.synchronize("pg03", hang_limit()), async {
        sleep(Duration::from_millis(300)).await;
        scene.set(|world| world.facts.standbys = vec![behind(1 << 20)]);
    });
    waited.expect("it has caught up");
    assert_eq!(scene.calls("--modify"), 0, "nobody has to make it synchronous");
}

#[tokio::test(start_paused = true)]
async fn the_constraint_stays_until_the_new_primary_has_the_highest_score() {
    let (scene, mover) = alone();
    let score = |value: &str| format!("master-Postgresql\" value=\"{value}\"");
    let promoted = |own: &str, other: &str| {
        // Both at once, or the one would be taken for the other.
        let text = HEALTHY.replace(&score("1000"), "@own@").replace(&score("100"), "@other@");
        let text = text.replace("@own@", &score(own)).replace("@other@", &score(other));
        scene.set(|world| world.crm_mon = (0, text));
    };
    promoted("100", "1000");
    scene.set(|world| world.constraints = vec!["<rsc_location/>".to_owned()]);
    let begun = Instant::now();
    let monitored = async {
        sleep(Duration::from_millis(500)).await;
        assert_eq!(scene.calls("--delete"), 0, "Pacemaker would take the role back");
        promoted("1000", "-INFINITY");
    };
    let (removed, ()) = tokio::join!(mover.unmigrate("a1", || true), monitored);
    assert!(removed.expect("removed"));
    assert!(begun.elapsed() < SETTLE_LIMIT, "nothing is left to wait for");

    promoted("100", "1000");
    scene.set(|world| world.constraints = vec!["<rsc_location/>".to_owned()]);
    let error = mover.unmigrate("a1", || true).await.expect_err("it would be taken back");
    assert!(matches!(error, MoveError::Needed { .. }), "{error}");

    // As little is known of a Pacemaker that does not answer.
    scene.set(|world| world.crm_mon = (102, String::new()));
    let error = mover.unmigrate("a1", || true).await.expect_err("it might be taken back");
    assert!(matches!(error, MoveError::Manager(_)), "{error}");
    assert_eq!(scene.calls("--delete"), 1, "only the one above");
    promoted("1000", "-INFINITY");
    let error = mover.unmigrate("a1", || false).await.expect_err("it may be another's by now");
    assert!(matches!(error, MoveError::Overtaken { .. }), "{error}");
    assert_eq!(scene.0.lock().unwrap().constraints.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_role_that_is_on_its_way_is_waited_for_before_the_constraint_goes() {
    let (scene, mover) = alone();
    let nobody = HEALTHY.replace("role=\"Promoted\"", "role=\"Unpromoted\"");
    assert_ne!(nobody, HEALTHY);
    scene.set(|world| world.constraints = vec!["<rsc_location/>".to_owned()]);
    scene.set(|world| world.crm_mon = (0, nobody.clone()));
    let promoted = async {
        sleep(Duration::from_millis(500)).await;
        assert_eq!(scene.calls("--delete"), 0, "whoever gets it may be taken back from");
        scene.set(|world| world.crm_mon = (0, HEALTHY.to_owned()));
    };
    let (removed, ()) = tokio::join!(mover.unmigrate("a1", || true), promoted);
    assert!(removed.expect("removed"));
    // If nobody gets it, it is the constraint that may keep others from it.
    scene.set(|world| world.constraints = vec!["<rsc_location/>".to_owned()]);
    scene.set(|world| world.crm_mon = (0, nobody));
    let begun = Instant::now();
    assert!(mover.unmigrate("a1", || true).await.expect("removed"));
    assert!(begun.elapsed() >= SETTLE_LIMIT, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_constraint_stays_while_the_promotion_that_it_asked_for_has_not_ended() {
    let (scene, mover) = alone();
    scene.set(|world| {
        world.constraints = vec!["<rsc_location/>".to_owned()];
        world.crm_mon.1 = HEALTHY.replace("role=\"Promoted\"", "role=\"Promoting\"");
    });
    let error = mover.unmigrate("a1", || true).await.expect_err("it is published, maybe");
    assert!(error.to_string().says("not finished the promotion of pg01"), "{error}");
    assert_eq!(scene.calls("--delete"), 0);
    scene.set(|world| world.crm_mon.1 = HEALTHY.to_owned());
    assert!(mover.unmigrate("a1", || true).await.expect("removed"));
}

#[tokio::test]
async fn whoever_holds_the_lock_now_keeps_its_constraint() {
    let stage = published_stage().await;
    let mover = mover(&stage);
    stage.scene.set(|world| world.constraints = vec!["<rsc_location/>".to_owned()]);
    let lock = |id: &str| {
        format!(
            r#"{{"id":"{id}","holder":"h","purpose":"failover","started_at":"","step":"migrate",
                "pause_deadline_unix_ms":0}}"#
        )
    };
    // No agent has heard of it yet.
    stage.put("/failover", &lock("a2")).await;
    let error = mover.unmigrate("a1", || true).await.expect_err("it is another's");
    assert!(matches!(error, MoveError::Overtaken { .. }), "{error}");
    assert_eq!(stage.scene.calls("--delete"), 0);
    assert!(mover.unmigrate("a2", || true).await.expect("its own"));
}
