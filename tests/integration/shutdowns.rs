//! Neither `pgcm supervise` nor a client that never logs in keeps Postgres from ending, whoever stops it.

use std::{collections::BTreeSet, sync::Arc};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm::{agent::supervise::remote::Remote, config};
use pgcm_postgres::observer::{self, LocalPostgres, PostgresOptions};
use tokio::{net::TcpStream, sync::watch};

use crate::support::{
    daemon::{Daemon, supervise, tools},
    etcd::start_etcd,
    eventually,
    postgres::{Postgres, connect, start_postgres_with, value},
    process::directory,
};

/// A server that would wait for a silent client for longer than a test does.
async fn start_patient() -> Postgres {
    start_postgres_with(directory(), &["authentication_timeout=10min"]).await
}

/// A connection that sends nothing, as that of a proxy. Postgres has taken it when this returns.
async fn silent_client(postgres: &Postgres) -> TcpStream {
    let silent = TcpStream::connect(("127.0.0.1", postgres.port)).await.expect("connected");
    // Postgres takes connections in their order.
    drop(connect(postgres.port, "postgres").await);
    silent
}

async fn disconnects(supervise: &Daemon) {
    let has_done_it = async || supervise.log().contains("postgres.shutdown.disconnect");
    eventually("the silent client is disconnected", has_done_it).await;
}

async fn ends(postgres: &Postgres) {
    let file = postgres.socket_dir().join("data/postmaster.pid");
    eventually("Postgres has ended", async || !file.exists()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_a_smart_shutdown_supervise_and_silent_clients_leave_after_the_last_other_session() {
    let (etcd, postgres, tools) = (start_etcd().await, start_patient().await, tools());
    let supervise = supervise(&etcd, &postgres, &tools).await;
    let client = connect(postgres.port, "postgres").await.expect("connected");
    let sessions = "SELECT (count(*) > 0)::text FROM pg_stat_activity WHERE application_name = 'pgcm supervise'";
    eventually("supervise has a session", async || value(&client, sessions).await == "true").await;
    let _silent = silent_client(&postgres).await;
    postgres.signal(Signal::SIGTERM);
    let asks = "SELECT max(query_start)::text FROM pg_stat_activity
                 WHERE application_name = 'pgcm supervise' AND query LIKE '%AS exist'";
    let asks = format!("SELECT coalesce(({asks}), '')");
    let mut times = BTreeSet::new();
    // One of them may be the empty text.
    while times.len() < 4 {
        let is_new = async || Some(value(&client, &asks).await).filter(|it| !times.contains(it));
        let time = eventually("supervise asks again who else is there", is_new).await;
        times.insert(time);
    }
    assert!(
        !supervise.log().contains("postgres.shutdown.disconnect"),
        "a proxy would hold clients that work"
    );
    drop(client);
    disconnects(&supervise).await;
    ends(&postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fast_shutdown_does_not_wait_for_a_client_that_connects_meanwhile_and_sends_nothing() {
    let (etcd, postgres, tools) = (start_etcd().await, start_patient().await, tools());
    let supervise = supervise(&etcd, &postgres, &tools).await;
    let client = connect(postgres.port, "postgres").await.expect("connected");
    let find = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'background writer'";
    // The shutdown cannot end before this process.
    let writer = Pid::from_raw(value(&client, find).await.parse().expect("a pid"));
    kill(writer, Signal::SIGSTOP).expect("stopped");
    postgres.signal(Signal::SIGINT);
    eventually("the shutdown has begun", async || client.is_closed()).await;
    let _silent = silent_client(&postgres).await;
    disconnects(&supervise).await;
    kill(writer, Signal::SIGCONT).expect("continued");
    ends(&postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_smart_shutdown_does_not_wait_for_a_supervise_on_another_machine() {
    let postgres = start_patient().await;
    let section = config::Postgres {
        host: "127.0.0.1".to_owned(),
        port: postgres.port,
        ..Default::default()
    };
    let (_current, address) = watch::channel([127, 0, 0, 1].into());
    let remote = Arc::new(Remote::new(&section, address).expect("no file is needed"));
    let observer =
        observer::Postgres::new(PostgresOptions { remote: Some(remote), ..postgres.options() });
    observer.facts().await.expect("it has a session");
    postgres.signal(Signal::SIGTERM);
    tokio::select! {
        () = ends(&postgres) => {}
        never = observer.for_checks().make_way_for_shutdowns(|pid| panic!("{pid} is elsewhere")) => never,
    }
}
