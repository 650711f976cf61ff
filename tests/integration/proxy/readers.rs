//! The shipped pool for clients that only read.

use pgcm::{
    model::{
        AGENTS,
        cluster::{CLUSTER, ClusterView, Primary},
    },
    operation::leaving::Leaving,
    rpc::PeerOptions,
};
use pgcm_postgres::standby::Standby;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::*;
use crate::support::{certificates, daemon::start_proxy, silence::silence, stage::standby};

/// Publishes a cluster with the primary [`ONE`] and two standbys, of which `readers` are fit for reading.
async fn publish_readers(etcd: &Store, readers: &[&str], replay_lag_bytes: u64) {
    let standbys = [("pg02", "127.0.0.12"), ("pg03", "127.0.0.13")];
    publish_standbys(etcd, &standbys, readers, replay_lag_bytes).await;
}

/// The same with other `standbys`, each a name and an address.
pub(super) async fn publish_standbys(
    etcd: &Store,
    standbys: &[(&str, &str)],
    readers: &[&str],
    replay_lag_bytes: u64,
) {
    let at = |&(name, address): &(&str, &str)| Standby {
        address: address.parse().ok(),
        replay_lag_bytes,
        ..standby(name, "async")
    };
    let standbys = standbys.iter().map(at).collect();
    let primary = Primary { name: "pg01".to_owned(), address: ONE.parse().unwrap(), timeline: 1 };
    let readers = readers.iter().map(|&name| name.to_owned()).collect();
    let view = ClusterView { readers, ..ClusterView::new(primary, standbys) };
    put(etcd, CLUSTER, &serde_json::to_string(&view).unwrap()).await;
}

async fn hosts_for_readers(pgbouncer: &Pgbouncer) -> String {
    let shown = pgbouncer.databases().await;
    let pool = shown.into_iter().find(|database| database.name == "app_ro");
    pool.and_then(|pool| pool.host).unwrap_or_default()
}

async fn reads_from(pgbouncer: &Pgbouncer, expected: &str) {
    eventually(expected, async || equal(hosts_for_readers(pgbouncer).await, expected)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_follow_the_standbys_that_keep_up_and_lag_alone_causes_no_reload() {
    let mut world = world(POLL).await;
    let shipped = include_str!("../../../config/pgbouncer.ini.template");
    let pools: Vec<_> = shipped.lines().filter(|line| line.starts_with("app")).collect();
    write_template(&world.pgbouncer, &format!("[databases]\n{}\n", pools.join("\n")));
    for (readers, expected) in [
        (&["pg02", "pg03"][..], "127.0.0.12,127.0.0.13"),
        (&["pg03"], "127.0.0.13"),
        (&[], ONE),
        (&["pg02"], "127.0.0.12"),
    ] {
        publish_readers(&world.etcd, readers, 0).await;
        reads_from(&world.pgbouncer, expected).await;
        assert_eq!(world.host().await, ONE);
        world.until("it is proven", |state| state.proven).await;
        let reloads = world.reload_count();
        let begun = world.state.borrow().proven_unix_ms;
        publish_readers(&world.etcd, readers, 1 << 30).await;
        world.until("more looks", |state| state.proven_unix_ms > begun + 500).await;
        assert_eq!(world.reload_count(), reloads, "{expected}");
    }
}

/// Lets the Postgres at `port` answer for this `listener`.
pub(super) fn forward(listener: TcpListener, port: u16) {
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    });
}

/// A proxy whose database `app_ro` leads to the `hosts`, and whose PgBouncer neither ends nor repeats a login by itself.
async fn patient_world(hosts: &str, port: u16) -> World {
    let mut world = world(POLL).await;
    let options = proxy_options(&world.pgbouncer, POLL);
    let proxy = Proxy::new(options, Arc::clone(&world.etcd), SharedGate::default(), discard());
    // This ends the first proxy, which has no pauser to lower `server_login_retry`.
    world.switch = spawn(proxy.beside(&crate::rush::pauser(&world.pgbouncer))).switch;
    let limits = "server_connect_timeout = 3600\nserver_login_retry = 3600";
    let rest = settings(world.pgbouncer.dir(), world.pgbouncer.port, limits);
    let text = format!("{DATABASES}app_ro = host={hosts} port={port} dbname=postgres\n{rest}");
    write(&world.pgbouncer, "template", &text);
    world
}

const READERS: &str = "{{ readers | join(',', attribute='address') or '127.0.0.1' }}";

#[tokio::test(flavor = "multi_thread")]
async fn a_login_to_a_hanging_standby_is_made_elsewhere() {
    let postgres = start_postgres().await;
    let world = patient_world(READERS, postgres.port).await;
    forward(TcpListener::bind((ONE, postgres.port)).await.unwrap(), postgres.port);
    let _hangs = TcpListener::bind((TWO, postgres.port)).await.unwrap();
    publish_readers(&world.etcd, &["pg02"], 0).await;
    reads_from(&world.pgbouncer, TWO).await;
    ends("the reader is served", connect(world.pgbouncer.port, "app_ro")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_to_a_hanging_primary_is_made_at_the_next_one_although_nobody_was_held() {
    let postgres = start_postgres().await;
    let world = patient_world("{{ host }}", postgres.port).await;
    let hangs = TcpListener::bind((ONE, postgres.port)).await.unwrap();
    reads_from(&world.pgbouncer, ONE).await;
    let client = tokio::spawn(connect(world.pgbouncer.port, "app_ro"));
    let _login = ends("PgBouncer logs in", hangs.accept()).await.unwrap();
    put(&world.etcd, "/master", "127.0.0.1").await;
    ends("the client is served", client).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_standby_has_no_readers_until_it_answers_unless_the_primary_is_silent_too() {
    let postgres = start_postgres().await;
    let (port, world) = (postgres.port, patient_world(READERS, postgres.port).await);
    let (primary, (standby, _queued)) = (silence(ONE, port).await, silence(TWO, port).await);
    reads_from(&world.pgbouncer, "127.0.0.1").await;
    publish_readers(&world.etcd, &["pg02"], 0).await;
    reads_from(&world.pgbouncer, TWO).await;
    let client = tokio::spawn(connect(world.pgbouncer.port, "app_ro"));
    // Waiting for something not to happen.
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert!(!client.is_finished());
    drop(primary);
    ends("the reader is served elsewhere", client).await.unwrap().unwrap();
    forward(standby, port);
    reads_from(&world.pgbouncer, TWO).await;
}

/// A template with a pool for readers, and with the database `other`, which logs in at `server` with TLS.
fn template_with_tls(pgbouncer: &Pgbouncer, server: &TcpListener) -> String {
    let port = server.local_addr().unwrap().port();
    let own = "server_tls_sslmode = require\nserver_connect_timeout = 3600";
    let rest = settings(pgbouncer.dir(), pgbouncer.port, own);
    format!("{DATABASES}app_ro = host={READERS}\nother = host=127.0.0.1 port={port}\n{rest}")
}

/// Keeps the `pgbouncer` with that template in a TLS handshake until the stream is dropped.
async fn handshake(pgbouncer: &Pgbouncer, server: &TcpListener) -> TcpStream {
    tokio::spawn(connect(pgbouncer.port, "other"));
    let mut login = ends("PgBouncer connects", server.accept()).await.unwrap().0;
    ends("it asks for TLS", login.read_u64()).await.unwrap();
    login.write_u8(b'S').await.unwrap();
    ends("its handshake begins", login.read_u8()).await.unwrap();
    login
}

/// A proxy whose PgBouncer is in a [`handshake`].
async fn world_in_handshake() -> (World, TcpStream) {
    let (world, server) = (world(POLL).await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    write(&world.pgbouncer, "template", &template_with_tls(&world.pgbouncer, &server));
    reads_from(&world.pgbouncer, "127.0.0.1").await;
    let login = handshake(&world.pgbouncer, &server).await;
    (world, login)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_urgent_reload_gives_a_tls_handshake_a_moment_but_does_not_need_its_end() {
    let (world, _login) = world_in_handshake().await;
    let session = world.pgbouncer.session().await;
    let mut reload = std::pin::pin!(session.reload());
    tokio::select! {
        biased;
        () = tokio::time::sleep(Duration::from_millis(200)) => {}
        answer = &mut reload => panic!("it did not wait: {answer:?}"),
    }
    ends("PgBouncer reloads", reload).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_move_only_after_the_tls_handshake_of_another_pool() {
    let (mut world, login) = world_in_handshake().await;
    let reloads = world.reload_count();
    publish_readers(&world.etcd, &["pg02"], 0).await;
    // Waiting for something not to happen.
    tokio::time::sleep(Duration::from_secs(5)).await;
    world.until("the proxy is healthy meanwhile", |state| state.proven).await;
    assert_eq!(world.reload_count(), reloads);
    drop(login);
    reads_from(&world.pgbouncer, TWO).await;
}

/// Clients that connect for each transaction are often away for a moment, and the next one must not meet a stopped standby.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_in_use_until_pgbouncer_has_left_it_although_its_pool_has_no_client() {
    let (server, other) = (start_etcd().await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    let etcd = server.client();
    let mut pgbouncer = Pgbouncer::new(free_port(), "[databases]\n", "");
    pgbouncer.start().await;
    set_master(&etcd, ONE).await;
    publish_readers(&etcd, &["pg02", "pg03"], 0).await;
    let _proxy = start_proxy(&server, &pgbouncer, &template_with_tls(&pgbouncer, &other), "").await;
    eventually("it is registered", async || {
        !etcd.get_prefix(AGENTS).await.unwrap().entries.is_empty()
    })
    .await;
    reads_from(&pgbouncer, "127.0.0.12,127.0.0.13").await;
    // This postpones the RELOAD.
    let _login = handshake(&pgbouncer, &other).await;
    let leaving = Leaving::begin(&etcd, "pg02", NEVER).await.unwrap();
    publish_readers(&etcd, &["pg03"], 0).await;
    let peers = PeerOptions { connect_limit: hang_limit(), certificates: certificates::of("ops") };
    assert!(leaving.is_unused(None, &[], &peers, hang_limit()).await);
    assert_eq!(hosts_for_readers(&pgbouncer).await, "127.0.0.13");
}
