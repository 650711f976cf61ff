//! Clients of a server that their database has left, but that still has their connections.

use pgcm::{
    agent::{pause::PauseStatus, proxy::lost::LostServers},
    metrics::Metrics,
};
use prometheus::IntCounter;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpSocket, TcpStream},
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

fn lost_servers(
    world: &World,
    pause: watch::Receiver<PauseStatus>,
    freed: &IntCounter,
) -> LostServers {
    let (consoles, proxy) = (vec![world.pgbouncer.console()], world.state.clone());
    LostServers { consoles, proxy, pause, freed: freed.clone(), log: discard() }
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
    tokio::spawn(lost_servers(&world, paused, &freed).run());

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

/// A standby that has left the pool of readers may still answer them. One whose machine is silent never will.
#[tokio::test(flavor = "multi_thread")]
async fn readers_of_a_former_standby_are_disconnected_if_its_machine_is_silent() {
    only_the_reader_of_the_lost_standby_is_disconnected(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_of_a_former_standby_are_disconnected_if_its_postgres_is_frozen() {
    only_the_reader_of_the_lost_standby_is_disconnected(true).await;
}

/// The lost standby accepts two connections. Its kernel answers others until its queue is full.
async fn only_the_reader_of_the_lost_standby_is_disconnected(is_frozen: bool) {
    let postgres = start_postgres().await;
    readers::forward(TcpListener::bind((ONE, postgres.port)).await.unwrap(), postgres.port);
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 3], postgres.port).into()).unwrap();
    let (relay, port) = (socket.listen(if is_frozen { 1000 } else { 1 }).unwrap(), postgres.port);
    let mut world = world(POLL).await;
    let pools = |hosts: [u8; 2]| {
        let pool =
            |(name, host)| format!("{name} = host=127.0.0.{host} port={port} dbname=postgres\n");
        format!(
            "{DATABASES}{}",
            String::from_iter(["alive", "dead"].into_iter().zip(hosts).map(pool))
        )
    };
    write_template(&world.pgbouncer, &pools([2, 3]));
    world.until("the template is in force", |state| state.writes >= 2 && state.proven).await;
    let freed = Metrics::default().counter("freed_clients_total", "Clients.");
    tokio::spawn(lost_servers(&world, watch::channel(PauseStatus::default()).1, &freed).run());
    let holder = connect(port, "postgres").await.unwrap();
    holder.simple_query("SELECT pg_advisory_lock(1)").await.unwrap();
    let forwards = async || {
        let (mut near, _) = relay.accept().await.unwrap();
        let mut far = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        tokio::spawn(async move { copy_bidirectional(&mut near, &mut far).await });
    };
    let (working, ()) = tokio::join!(connect(world.pgbouncer.port, "dead"), forwards());
    let working = working.unwrap();
    working.simple_query("BEGIN").await.unwrap();
    let (dead, ()) = tokio::join!(waits(world.pgbouncer.port, "dead"), forwards());
    let alive = waits(world.pgbouncer.port, "alive").await;
    let console = world.pgbouncer.console();
    eventually("all have a server", async || {
        console.connect().await.unwrap().blockers().await.unwrap().len() == 3
    })
    .await;

    let publish = async |etcd: &Store, readers: &[&str]| {
        readers::publish_standbys(etcd, &[("pg02", "127.0.0.3")], readers, 0).await;
    };
    publish(&world.etcd, &["pg02"]).await;
    write_template(&world.pgbouncer, &pools([1, 1]));
    world.until("both pools have moved", |state| state.writes >= 3 && state.proven).await;
    if is_frozen {
        // The time in which it would count as frozen.
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert!(!dead.is_finished(), "the standby keeps up with the primary");
        publish(&world.etcd, &[]).await;
    }
    let is_possible = world.pgbouncer.is_since((1, 24)).await;
    if is_possible {
        assert!(!ends("the reader of the lost standby is disconnected", dead).await.unwrap());
    }
    drop(holder);
    assert!(alive.await.unwrap());
    let expected = u64::from(is_possible) * if is_frozen { 1 } else { 2 };
    eventually("they are counted", async || freed.get() == expected).await;
    // A Postgres that takes no new connection may still serve a client that does not wait for it.
    assert_eq!(working.simple_query("COMMIT").await.is_ok(), expected < 2);
}
