//! Publishing, against a real etcd; crm_mon's output is replayed, Postgres' facts are given.

mod leftovers;
mod pokes;

use crate::support;

use std::time::{Duration, Instant};

use pgcm::{
    agent::{
        proxy::{context::Context, template::render},
        supervise::{
            decision::{NotPublished, Refused},
            publish::Outcome,
        },
    },
    model::cluster::{CLUSTER, ClusterView, DISCONNECTED, MASTER},
};
use pgcm_postgres::lsn::Lsn;
use pgcm_testing::{ends, equal, goal, hang_limit};
use support::{
    etcd::start_etcd,
    eventually,
    stage::{HEALTHY, POLL, Stage, published_stage, stage, stage_with},
};

const SECOND: Duration = Duration::from_secs(1);
const MINORITY: &str = include_str!("../data/crm_mon/no-quorum-minority/pgsql-trixie.xml");
const STOPPED: &str = include_str!("../data/crm_mon/pacemaker-stopped/pgsql-trixie.xml");

#[tokio::test]
async fn the_primary_and_its_standbys_are_published() {
    let stage = published_stage().await;
    let view = stage.view().await;
    assert_eq!((view.primary.name.as_str(), view.primary.timeline), ("pg01", 3));
    assert_eq!(view.next_primary().map(|s| s.name.as_str()), Some("pg02"));
    assert!(view.quorum);
}

#[tokio::test]
async fn a_promotion_is_reported_only_for_a_newer_timeline_and_after_etcd_has_it() {
    let stage = published_stage().await;
    let mut promoted = std::pin::pin!(stage.promotion.after(3));
    assert!(tokio::time::timeout(POLL * 5, &mut promoted).await.is_err());
    stage.scene.set(|world| world.facts.timeline = 4);
    let primary = ends("the promotion is reported", promoted).await.expect("the loop runs");
    assert_eq!((primary.timeline, &primary), (4, &stage.view().await.primary));
}

#[tokio::test]
async fn a_primary_with_a_new_address_is_published_there() {
    let stage = published_stage().await;
    stage.address.send_replace([172, 17, 0, 9].into());
    let moved = || async { stage.value(MASTER).await.as_deref() == Some("172.17.0.9") };
    eventually("the new address is published", moved).await;
    let view = stage.view().await;
    assert_eq!((view.primary.address, view.primary.timeline), ([172, 17, 0, 9].into(), 3));
}

/// Standbys may replicate over a network that clients cannot reach.
#[tokio::test]
async fn clients_reach_a_standby_where_its_own_supervise_would_publish_it() {
    let stage = published_stage().await;
    let replicate_over = |network: u8| {
        stage.scene.set(|world| {
            for (standby, host) in world.facts.standbys.iter_mut().zip([2, 3]) {
                standby.address = Some([10, network, 0, host].into());
            }
        });
    };
    // Where the readers are, and where each next primary would be.
    let is_at = async |expected: &str| {
        let view = stage.view().await;
        let possible = Context::possible(view.primary.address, Some(&view));
        let text = |source: &str, context| render("t", source, context).expect("renders");
        let readers = text("{{ readers | join(',', attribute='address') }}", &possible[0]);
        let mut hosts: Vec<_> = possible.iter().map(|it| text("{{ host }}", it)).collect();
        hosts.dedup();
        readers == expected && hosts[1..].join(",") == expected
    };
    let agent =
        |more: &str| format!(r#"{{"kind":"supervise","api":"[::]:1","version":"1",{more}}}"#);
    stage.put("/agents/pg02/supervise", &agent(r#""host":"pg02","postgres":"10.0.0.2""#)).await;
    // An older version.
    stage.put("/agents/pg03/supervise", &agent(r#""host":"pg03""#)).await;
    replicate_over(1);
    eventually("pg02 is there", async || is_at("10.0.0.2,10.1.0.3").await).await;

    let revision = async || stage.etcd.get(CLUSTER).await.unwrap().expect("there").mod_revision;
    let before = revision().await;
    stage.server.etcdctl("del /postgres/agents/pg02/supervise");
    tokio::time::sleep(POLL * 5).await;
    assert_eq!(revision().await, before, "a restart of its supervise changes nothing");
    replicate_over(2);
    eventually("nobody knows better", async || is_at("10.2.0.2,10.2.0.3").await).await;
}

#[tokio::test]
async fn a_standby_that_lags_is_published_as_unfit_for_readers_until_it_has_caught_up() {
    let stage = published_stage().await;
    for (lag, expected) in [(0, &["pg02", "pg03"][..]), (4096, &["pg03"]), (0, &["pg02", "pg03"])] {
        stage.scene.set(|world| {
            world.facts.written = Lsn(world.facts.written.0 + 8192);
            world.facts.standbys[0].replay_lag_bytes = lag;
        });
        let is_published = || async { equal(stage.view().await.readers, expected) };
        eventually("the readers change", is_published).await;
    }
}

#[tokio::test]
async fn a_deleted_or_overwritten_key_heals() {
    let stage = published_stage().await;
    for nonsense in ["10.9.9.9", "not an address", ""] {
        stage.put(MASTER, nonsense).await;
        stage.published().await;
    }
    stage.put(CLUSTER, "{ not JSON").await;
    let healed = || async {
        stage.value(CLUSTER).await.is_some_and(|v| serde_json::from_str::<ClusterView>(&v).is_ok())
    };
    eventually("the view is put back", healed).await;
    for key in [MASTER, CLUSTER] {
        let entry = stage.etcd.get(key).await.unwrap().expect("there");
        let expect = pgcm::store::Expect::CreateRevision(entry.create_revision);
        let deleted = stage.etcd.delete_if(key, expect).await.unwrap();
        assert!(matches!(deleted, pgcm::store::Swap::Done(_)), "{key}: {deleted:?}");
        let back = || async { stage.value(key).await.is_some() };
        eventually("a deleted key is put back", back).await;
    }
}

#[tokio::test]
async fn a_lower_timeline_never_overwrites() {
    let mut stage = published_stage().await;
    let mut newer = stage.view().await;
    newer.primary.name = "pg02".to_owned();
    newer.primary.address = "172.17.0.5".parse().unwrap();
    newer.primary.timeline = 4;
    stage.scene.set(|world| world.facts.timeline = 3);
    stage.put(CLUSTER, &serde_json::to_string(&newer).unwrap()).await;
    stage.put(MASTER, "172.17.0.5").await;
    stage
        .outcome("the look is refused", |outcome| {
            matches!(outcome, Outcome::Refused(Refused::Backwards { stored: 4, ours: 3, .. }))
        })
        .await;
    assert_eq!(stage.view().await.primary, newer.primary);
    assert_eq!(stage.value(MASTER).await.as_deref(), Some("172.17.0.5"));
}

#[tokio::test]
async fn the_same_timeline_overwrites_only_from_a_node_that_was_promoted_later() {
    let mut stage = published_stage().await;
    stage.scene.set(|world| world.facts.standbys.clear());
    let mut other = stage.view().await;
    other.primary.name = "pg02".to_owned();
    other.primary.address = "172.17.0.5".parse().unwrap();
    let is_alone = || async { stage.view().await.streaming().count() == 0 };
    eventually("no standby streams", is_alone).await;
    stage.put(CLUSTER, &serde_json::to_string(&other).unwrap()).await;
    let is_refused = |it: &Outcome| matches!(it, Outcome::Refused(Refused::SameTimeline { .. }));
    stage.outcome("the look is refused", is_refused).await;
    assert_eq!(stage.view().await.primary, other.primary);

    stage.scene.set(|world| (world.facts.in_recovery, world.facts.writable) = (true, false));
    stage.outcome("it is a standby", |it| *it == Outcome::Held(NotPublished::InRecovery)).await;
    stage.scene.set(|world| (world.facts.in_recovery, world.facts.writable) = (false, true));
    let is_back = || async { equal(stage.view().await.primary.name, "pg01".to_owned()) };
    eventually("the later primary is published", is_back).await;
    assert_eq!(stage.view().await.primary.timeline, other.primary.timeline);
    let names_the_rival = async || {
        let log = std::fs::read_to_string(&stage.warnings).expect("readable");
        log.lines().any(|it| it.contains("publish.timeline.twice") && it.contains("pg02"))
    };
    eventually("the operator learns which node to rebuild", names_the_rival).await;
}

#[tokio::test]
async fn the_remedy_for_a_refused_look_lets_it_publish_and_takes_nothing_else() {
    let mut stage = published_stage().await;
    stage.put("/failover", "{}").await;
    stage.put("/history/1", "{}").await;
    stage.scene.set(|world| world.facts.system_identifier = "8".to_owned());
    stage.outcome("the look is refused", |outcome| matches!(outcome, Outcome::Refused(_))).await;
    let Outcome::Refused(refused) = stage.latest.borrow().outcome.clone() else { unreachable!() };
    let remedy = refused.remedy("/postgres");
    let (_, command) = remedy.split_once("run: etcdctl ").expect("a command");
    stage.server.etcdctl(command);
    let ours = || async { stage.value(CLUSTER).await.is_some_and(|view| view.contains("\"8\"")) };
    eventually("the cluster made anew is published", ours).await;
    stage.published().await;
    for key in ["/failover", "/history/1"] {
        assert!(stage.value(key).await.is_some(), "{key} is gone");
    }
}

#[tokio::test]
async fn without_quorum_nothing_is_published() {
    let mut stage = published_stage().await;
    // pg02 was the primary when the cable was cut; here this node is the one on its own.
    let minority = MINORITY.replace("\"pg02\"", "\"pgXX\"").replace("\"pg01\"", "\"pg02\"");
    stage.scene.set(|world| world.crm_mon.1 = minority.replace("\"pgXX\"", "\"pg01\""));
    stage.outcome("no quorum", |outcome| *outcome == Outcome::Held(NotPublished::NoQuorum)).await;
    stage.put(MASTER, "10.9.9.9").await;
    stage
        .outcome("still no quorum", |outcome| *outcome == Outcome::Held(NotPublished::NoQuorum))
        .await;
    assert_eq!(stage.value(MASTER).await.as_deref(), Some("10.9.9.9"));
}

#[tokio::test]
async fn two_promoted_nodes_publish_nothing() {
    let mut stage = published_stage().await;
    let two = HEALTHY.replacen("role=\"Unpromoted\"", "role=\"Promoted\"", 1);
    stage.scene.set(|world| world.crm_mon.1 = two);
    let alarmed = |o: &Outcome| matches!(o, Outcome::Held(NotPublished::SeveralPrimaries { .. }));
    stage.outcome("two are promoted", alarmed).await;
    stage.put(MASTER, "10.9.9.9").await;
    stage.outcome("two are still promoted", alarmed).await;
    assert_eq!(stage.value(MASTER).await.as_deref(), Some("10.9.9.9"));
}

#[tokio::test]
async fn a_failing_crm_mon_is_never_no_primary() {
    let mut stage = published_stage().await;
    let before = stage.view().await;
    stage.scene.set(|world| world.crm_mon = (102, STOPPED.to_owned()));
    let told = |o: &Outcome| matches!(o, Outcome::Failed(why) if why.contains("refused"));
    stage.outcome("the reason is told", told).await;
    stage.scene.set(|world| world.crm_mon = (0, HEALTHY[..2000].to_owned()));
    let cut = |o: &Outcome| matches!(o, Outcome::Failed(why) if why.contains("ends too early"));
    stage.outcome("cut XML is told", cut).await;
    assert_eq!(stage.view().await.primary, before.primary);
    assert!(stage.value(MASTER).await.is_some());
}

#[tokio::test]
async fn an_etcd_outage_is_survived() {
    let mut stage = published_stage().await;
    stage.server.stop();
    let failed = |outcome: &Outcome| matches!(outcome, Outcome::Failed(_));
    stage.outcome("etcd is away", failed).await;
    stage.server.start().await;
    stage.scene.set(|world| world.facts.standbys.clear());
    let current = || async {
        stage.view().await.standbys.iter().all(|standby| standby.state == DISCONNECTED)
    };
    eventually("what changed meanwhile is published", current).await;
}
