//! Looks that a poke causes, and a promotion that is published before Pacemaker reports it.

use pgcm_pacemaker::crm_mon::PacemakerView;
use pgcm_system::poke::{self, Urgency};

use super::*;

const PROMOTING: &str = include_str!("../../data/crm_mon/promoting/pgcm-trixie.xml");

/// A stage whose first look has ended. Only a poke causes another one.
async fn without_polls() -> Stage {
    let mut stage = stage_with(start_etcd().await, Duration::from_secs(3600)).await;
    let first = stage.latest.wait_for(|latest| latest.outcome == Outcome::Written);
    drop(ends("the first look", first).await.expect("the publisher runs"));
    stage
}

async fn next_look(stage: &mut Stage) {
    ends("a look", stage.latest.changed()).await.expect("the publisher runs");
}

#[tokio::test]
async fn a_poke_is_seen_long_before_the_poll() {
    let stage = without_polls().await;
    stage.scene.set(|world| world.facts.timeline = 4);
    poke::poke(&stage.socket, Urgency::Soon).expect("supervise listens");
    let newer = || async { equal(stage.view().await.primary.timeline, 4) };
    eventually("the new timeline is published", newer).await;
}

#[tokio::test]
async fn a_standby_that_was_just_lost_is_looked_for_again_before_the_poll() {
    let mut stage = without_polls().await;
    stage.scene.set(|world| {
        world.facts.standbys.remove(0);
        world.calls.clear();
    });
    poke::poke(&stage.socket, Urgency::Soon).expect("supervise listens");
    next_look(&mut stage).await;
    assert_eq!(stage.view().await.next_primary(), None);
    let looks = async || equal(stage.scene.calls("--exclude=all"), 4);
    eventually("three more looks follow", looks).await;
}

#[tokio::test]
async fn a_primary_that_is_being_demoted_leaves_the_processors_to_its_successor() {
    let mut stage = without_polls().await;
    let begun = Instant::now();
    poke::poke(&stage.socket, Urgency::Soon).expect("supervise listens");
    // It does look in the end: a poke may also come of what it cannot see in its own Postgres.
    next_look(&mut stage).await;
    assert!(begun.elapsed() >= SECOND, "it looked although all that it could publish is published");
}

#[tokio::test]
async fn an_urgent_poke_is_followed_at_once_whatever_postgres_says() {
    let mut stage = without_polls().await;
    stage.scene.set(|world| world.calls.clear());
    let begun = Instant::now();
    poke::poke(&stage.socket, Urgency::Now).expect("supervise listens");
    next_look(&mut stage).await;
    goal("supervise looks at the cluster after an urgent poke", begun.elapsed(), SECOND / 2);
    // Every poke causes a look at the end of the burst.
    let looks = async || equal(stage.scene.calls("--exclude=all"), 2);
    eventually("one look came before the end of the burst", looks).await;
}

#[tokio::test]
async fn a_server_that_leaves_recovery_in_its_promotion_is_published_before_pacemaker_calls_it_promoted()
 {
    let mut stage = without_polls().await;
    stage.scene.set(|world| {
        world.crm_mon.1 = promoting_pg01();
        (world.facts.in_recovery, world.facts.writable) = (true, false);
        world.asked = 0;
    });
    poke::poke(&stage.socket, Urgency::Now).expect("supervise listens");
    let waits = || async { stage.scene.0.lock().unwrap().asked > 3 };
    eventually("its server is waited for", waits).await;
    stage.scene.set(|world| {
        (world.facts.in_recovery, world.facts.writable) = (false, true);
        world.facts.timeline = 4;
    });
    let newer = || async { equal(stage.view().await.primary.timeline, 4) };
    eventually("it is published", newer).await;
    // What was seen counts as long as the promotion lasts.
    stage.latest.borrow_and_update();
    poke::poke(&stage.socket, Urgency::Soon).expect("supervise listens");
    next_look(&mut stage).await;
    let latest = stage.latest.borrow().clone();
    assert!(latest.is_primary(), "{:?}", latest.outcome);
}

#[tokio::test]
async fn a_server_that_stays_in_recovery_does_not_hold_up_the_look() {
    let mut stage = without_polls().await;
    stage.scene.set(|world| {
        world.crm_mon.1 = promoting_pg01();
        (world.facts.in_recovery, world.facts.writable) = (true, false);
    });
    stage.latest.borrow_and_update();
    poke::poke(&stage.socket, Urgency::Now).expect("supervise listens");
    next_look(&mut stage).await;
    assert_eq!(stage.latest.borrow().outcome, Outcome::Held(NotPublished::InRecovery));
    assert_eq!(stage.view().await.primary.timeline, 3);
}

#[tokio::test]
async fn a_server_that_took_writes_before_its_promotion_waits_for_pacemakers_word() {
    let mut stage = published_stage().await;
    stage.scene.set(|world| {
        world.crm_mon.1 = promoting_pg01();
        world.facts.timeline = 4;
    });
    poke::poke(&stage.socket, Urgency::Now).expect("supervise listens");
    stage.outcome("held", |outcome| *outcome == Outcome::Held(NotPublished::NoPrimary)).await;
    stage.outcome("still held", |outcome| *outcome == Outcome::Held(NotPublished::NoPrimary)).await;
    assert_eq!(stage.view().await.primary.timeline, 3);
    stage.scene.set(|world| world.crm_mon.1 = HEALTHY.to_owned());
    let newer = || async { equal(stage.view().await.primary.timeline, 4) };
    eventually("the promoted one is published", newer).await;
}

/// [`PROMOTING`], with pg01 as the one that is being promoted.
fn promoting_pg01() -> String {
    let view = PacemakerView::parse(PROMOTING, "Postgresql").expect("a view");
    let node = view.promoting().expect("somebody is being promoted");
    let moved =
        PROMOTING.replace("\"pg01\"", "\"pgXX\"").replace(&format!("\"{node}\""), "\"pg01\"");
    moved.replace("\"pgXX\"", &format!("\"{node}\""))
}

#[tokio::test]
async fn no_flood_of_pokes_makes_one_of_questions_on_a_standby() {
    let mut stage = without_polls().await;
    let mut moved = stage.view().await;
    "pg02".clone_into(&mut moved.primary.name);
    stage.put(CLUSTER, &serde_json::to_string(&moved).unwrap()).await;
    let swapped = HEALTHY.replace("\"pg01\"", "\"pgXX\"").replace("\"pg02\"", "\"pg01\"");
    stage.scene.set(|world| {
        world.facts.in_recovery = true;
        world.crm_mon.1 = swapped.replace("\"pgXX\"", "\"pg02\"");
    });
    poke::poke(&stage.socket, Urgency::Now).expect("supervise listens");
    let is_other = |latest: &std::sync::Arc<pgcm::agent::supervise::publish::Latest>| {
        matches!(latest.outcome, Outcome::Held(NotPublished::OtherNode { .. }))
    };
    let seen = ends("it is no primary any more", stage.latest.wait_for(is_other));
    drop(seen.await.expect("the publisher runs"));
    stage.scene.set(|world| world.asked = 0);
    let begun = Instant::now();
    let is_asked = || stage.scene.0.lock().unwrap().asked > 0;
    while begun.elapsed() < if is_asked() { SECOND / 2 } else { hang_limit() } {
        poke::poke(&stage.socket, Urgency::Soon).expect("supervise listens");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let (asked, bound) = (stage.scene.0.lock().unwrap().asked, begun.elapsed().as_millis() / 20);
    assert!(asked > 0 && u128::from(asked) <= bound + 2, "{asked} questions, not {bound}");
}
