//! Clients of a primary that was replaced, but still has their connections.

use pgcm::{
    agent::{pause::PauseStatus, proxy::lost::LostServers},
    metrics::Metrics,
};

use super::*;

/// The first primary stays at 127.0.0.1, where `fixed` always is. Readers are at the other address.
const POOLS: &str = "[databases]\n\
    app = host={{.Host}} port=PORT dbname=postgres\n\
    app_ro = host={% if host == '127.0.0.1' %}127.0.0.2{% else %}127.0.0.1{% endif %} \
        port=PORT dbname=postgres\n\
    fixed = host=127.0.0.1 port=PORT dbname=postgres\n";

/// A client of `database` that waits for the advisory lock. Tells whether it gets its answer.
async fn waits(port: u16, database: &str) -> JoinHandle<bool> {
    let client = connect(port, database).await.unwrap();
    let query = "SELECT pg_advisory_xact_lock_shared(1)";
    tokio::spawn(async move { client.simple_query(query).await.is_ok() })
}

/// PgBouncer before 1.24 cannot disconnect a single client, and its other clients must not suffer.
#[tokio::test(flavor = "multi_thread")]
async fn only_clients_that_wait_for_an_old_primary_are_disconnected() {
    let postgres = start_postgres().await;
    let mut world = world(POLL).await;
    write_template(&world.pgbouncer, &POOLS.replace("PORT", &postgres.port.to_string()));
    world.until("the template is in force", |state| state.writes >= 2 && state.proven).await;
    set_master(&world.etcd, "127.0.0.1").await;
    world.follow("127.0.0.1", hang_limit()).await.unwrap();
    let (pause, paused) = watch::channel(PauseStatus { paused: true, ..PauseStatus::default() });
    let freed = Metrics::default().counter("freed_clients_total", "Clients.");
    let lost = LostServers {
        consoles: vec![world.pgbouncer.console()],
        proxy: world.state.clone(),
        pause: paused,
        freed: freed.clone(),
        log: discard(),
    };
    let (_switch, stop) = Stop::new();
    tokio::spawn(lost.run(stop));

    let holder = connect(postgres.port, "postgres").await.unwrap();
    holder.simple_query("SELECT pg_advisory_lock(1)").await.unwrap();
    let port = world.pgbouncer.port;
    let waiting = waits(port, "app").await;
    let mut others = vec![waits(port, "app_ro").await, waits(port, "fixed").await];
    let console = world.pgbouncer.console();
    eventually("all three wait", async || {
        console.connect().await.unwrap().blockers().await.unwrap().len() == 3
    })
    .await;
    set_master(&world.etcd, "127.0.0.2").await;
    world.follow("127.0.0.2", hang_limit()).await.unwrap();
    others.push(waits(port, "app").await);
    // Waiting for something not to happen: while a planned failover holds clients, nobody is disconnected.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(freed.get(), 0);
    pause.send(PauseStatus::default()).unwrap();
    let is_possible = world.pgbouncer.is_since((1, 24)).await;
    if is_possible {
        let begun = Instant::now();
        assert!(!ends("the client is disconnected", waiting).await.unwrap());
        goal(
            "a client that waits for an old primary is disconnected",
            begun.elapsed(),
            Duration::from_secs(4),
        );
    }
    // Time for another look, which must disconnect nobody.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    drop(holder);
    for other in others {
        assert!(other.await.unwrap(), "it has nothing to do with the old primary");
    }
    assert_eq!(freed.get(), u64::from(is_possible));
}
