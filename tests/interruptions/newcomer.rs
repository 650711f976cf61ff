//! A proxy that starts during a failover that does not know it.

use std::time::{Duration, Instant};

use pgcm_testing::{ends, equal, eventually, goal};

use crate::{
    stage::{HOSTS, Stage},
    writers::Writers,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_that_starts_while_the_primary_moves_holds_its_clients_until_it_follows() {
    let mut stage = Stage::start().await;
    stage.becomes_whole("before the failover").await;
    let place = stage.place("app01/proxy");
    // app01 is off when the failover begins.
    stage.kill_agent(place);
    stage.pgbouncers[0].stop();
    let snare = stage.director.hold();
    let mut coordinator = stage.coordinator_without("app01/proxy");
    let moves = async {
        tokio::select! {
            () = snare.catches() => true,
            _ = coordinator.exits() => false,
        }
    };
    assert!(ends("the primary moves", moves).await, "{}", coordinator.log.why_stopped());

    stage.pgbouncers[0].start().await;
    stage.start_agent(place);
    let started = Instant::now();
    eventually("the pause is joined", async || equal(stage.paused().await, HOSTS)).await;
    goal(
        "a proxy that starts during a move holds its clients",
        started.elapsed(),
        Duration::from_secs(2),
    );
    let writers = Writers::start(&stage.ports()[..1], "newcomer");
    snare.release();
    let (status, report) = coordinator.ends().await;
    assert_eq!(status, 0, "{report}");
    let ended = Instant::now();
    // The coordinator does not resume them, because it does not know the proxy. The pause does not expire either.
    writers.all_commit("through the new proxy").await;
    goal("its clients continue after the failover", ended.elapsed(), Duration::from_secs(3));
    let (_, _, errors) = writers.stop().await;
    assert!(errors.is_empty(), "{errors:?}");
}
