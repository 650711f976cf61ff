//! The pause of a failover that began before its agent, once the coordinator says nothing any more.

use std::{sync::Arc, time::Duration};

use pgcm::{
    agent::{
        join::Joining,
        register::{self, Addresses},
    },
    model::registration::Registration,
    pgbouncer::shown::Flow,
};
use pgcm_system::log::discard;
use pgcm_testing::{ends, hang_limit};
use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;

use super::{NEVER, ONE, POLL, TWO, World, delete, put, set_master, support::eventually, world};
use crate::{registrations::app01, support::pgbouncer::pauser};

/// What an agent needs to join a pause, and its registration.
fn agent(world: &World) -> (Joining, watch::Sender<Registration>) {
    let (own, registration) = watch::channel(app01("127.0.0.1:8081"));
    let joining = Joining {
        store: Arc::clone(&world.etcd),
        pauser: Arc::new(pauser(&[&world.pgbouncer])),
        follower: Arc::new(world.follower.clone()),
        registration,
        log: discard(),
    };
    (joining, own)
}

/// Joins the pause of a failover in the middle of its move, whose lock then ends without a word.
async fn joined(world: &World) -> JoinHandle<()> {
    let deadline = pgcm_system::clock::unix_ms() + 600_000;
    let attempt = serde_json::json!({
        "id": "gone", "holder": "h", "purpose": "failover", "started_at": "", "step": "migrate",
        "pause_deadline_unix_ms": deadline,
    });
    put(&world.etcd, "/failover", &attempt.to_string()).await;
    let (joining, _) = agent(world);
    // It gives up if PgBouncer needs a second to pause.
    let joined = eventually("it joins the pause", || joining.begin()).await;
    assert_eq!(world.pgbouncer.flow().await, Flow::Held);
    let task = tokio::spawn(joining.run(Some(joined)));
    delete(&world.etcd, "/failover").await;
    // Time for many looks.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(
        world.pgbouncer.flow().await,
        Flow::Held,
        "Pacemaker may still be asked to move the primary"
    );
    task
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joined_pause_outlives_its_coordinator_until_another_primary_is_followed() {
    let world = world(POLL).await;
    let task = joined(&world).await;
    set_master(&world.etcd, TWO).await;
    let flows = || async { world.pgbouncer.flow().await == Flow::Active };
    eventually("clients are let go", flows).await;
    assert_eq!(world.host().await, TWO);
    task.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joined_pause_ends_once_its_failover_has_told_its_end() {
    let world = world(POLL).await;
    let task = joined(&world).await;
    let key = pgcm::model::change::key(pgcm_system::clock::unix_ms());
    let record =
        |outcome| serde_json::json!({"kind": "planned", "attempt": "gone", "outcome": outcome});
    put(&world.etcd, &key, &record("running").to_string()).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(world.pgbouncer.flow().await, Flow::Held, "it may have died");
    put(&world.etcd, &key, &record("put_back").to_string()).await;
    let flows = || async { world.pgbouncer.flow().await == Flow::Active };
    eventually("clients are let go", flows).await;
    assert_eq!(world.host().await, ONE);
    task.abort();
}

/// The agent would otherwise read etcd for ever.
#[tokio::test(flavor = "multi_thread")]
async fn an_agent_whose_address_changes_while_it_starts_stops_looking_once_it_is_registered() {
    let world = world(POLL).await;
    let (joining, own) = agent(&world);
    let (new, ttl) = (watch::channel([127, 0, 0, 2].into()).1, NEVER);
    let stop = CancellationToken::new();
    let duplicate = watch::Sender::new(None);
    let etcd = Arc::clone(&world.etcd);
    let addresses = Addresses { api: new, postgres: None };
    tokio::spawn(register::run(etcd, own, addresses, ttl, duplicate, stop, discard()));
    ends("the look for its registration", joining.run(None)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_starting_agent_asks_etcd_whose_the_pause_is() {
    let mut world = world(POLL).await;
    let attempt = |deadline| {
        serde_json::json!({
            "id": "live", "holder": "h", "purpose": "failover", "started_at": "", "step": "pause",
            "pause_deadline_unix_ms": deadline,
        })
    };
    let agent = || pauser(&[&world.pgbouncer]);
    world.pgbouncer.pause().await;
    let deadline = pgcm_system::clock::unix_ms() + 600_000;
    put(&world.etcd, "/failover", &attempt(deadline).to_string()).await;
    agent().recover_from(&world.etcd, hang_limit()).await;
    assert_eq!(world.pgbouncer.flow().await, Flow::Held, "a live attempt owns the pause");
    put(&world.etcd, "/failover", &attempt(0).to_string()).await;
    agent().recover_from(&world.etcd, hang_limit()).await;
    assert_eq!(world.pgbouncer.flow().await, Flow::Active, "the attempt has not paused anything");
    world.pgbouncer.pause().await;
    world.server.stop();
    agent().recover_from(&world.etcd, Duration::from_millis(500)).await;
    assert_eq!(world.pgbouncer.flow().await, Flow::Active, "an unknown pause does not last");
}
