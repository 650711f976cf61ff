//! A proxy whose coordinator dies in the move. The pause of that coordinator outlasts the test.

use std::fs;

use nix::sys::signal::Signal;
use pgcm::{
    model::{Attempt, FAILOVER, LOCK},
    store::{Entry, Expect, Put, Store, lock},
};
use pgcm_testing::{ends, eventually};

use crate::{
    limits::Limits,
    stage::{HOSTS, Stage},
    writers::Writers,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_resumes_its_clients_at_the_new_primary_without_the_coordinator() {
    abandon_a_move(false, async |store, held| {
        store.delete_if(LOCK, Expect::CreateRevision(held.create_revision)).await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_failover_that_has_not_paused_anybody_does_not_prevent_that() {
    abandon_a_move(true, async |store, held| {
        let mut newer = serde_json::to_value(Attempt::new("newer", FAILOVER, "prepare")).unwrap();
        newer["fencing_token"] = (lock::token(&held) + 1).into();
        store.put_if(&[], &[Put::new(LOCK, newer.to_string())]).await.unwrap();
    })
    .await;
}

/// Kills the coordinator in the move. Clients must wait until `end_lock` has ended its lock, and then continue. If it
/// `is_fenced`, their proxy may no longer resume them in the name of that coordinator, and cuts the pause short.
async fn abandon_a_move(is_fenced: bool, end_lock: impl AsyncFnOnce(&Store, Entry)) {
    let mut stage = Stage::start().await;
    // Proxies of the stage would not look at a pause this early, which would hide a coordinator that forgets them.
    let (place, file) = (stage.place("app01/proxy"), stage.path("app01-proxy"));
    stage.kill_agent(place);
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("pause-expiry = \"10m\"", ""))
        .unwrap();
    stage.start_agent(place);
    stage.becomes_whole("before the failover").await;
    let (old, snare) = (stage.director.primary(), stage.director.hold());
    let writers = Writers::start(&stage.ports()[..1], "abandoned");
    let mut coordinator = stage.coordinator(Limits::PATIENT);
    ends("the primary moves", snare.catches()).await;

    coordinator.signal(Signal::SIGKILL);
    coordinator.exits().await;
    snare.release();
    let has_moved = async || ![None, old].contains(&stage.director.primary());
    eventually("another node is promoted", has_moved).await;
    assert_eq!(stage.paused().await, HOSTS, "the coordinator still has its lock");
    end_lock(&stage.etcd, stage.etcd.get(LOCK).await.unwrap().unwrap()).await;

    writers.all_commit("without the coordinator").await;
    let (_, _, errors) = writers.stop().await;
    assert!(errors.is_empty(), "{errors:?}");
    let was_cut_short = || stage.log_of("app01/proxy").contains("pause.abandoned.end");
    eventually("the pause has ended in this way", async || was_cut_short() == is_fenced).await;
    let log = stage.log_of("app01/proxy");
    assert!(log.contains("pause.abandoned") && !log.contains("pause.expire"), "{log}");
}
