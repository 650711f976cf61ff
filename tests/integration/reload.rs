//! What a RELOAD of a real PgBouncer means for its clients.

use crate::support;

use std::{fs, time::Duration};

use futures_util::future::join_all;
use pgcm::{
    agent::proxy::reload::{Change, Expected, Process, follow},
    pgbouncer::overrides::Setting,
};
use pgcm_testing::{ends, hang_limit};
use support::{
    eventually, free_port,
    pgbouncer::start_pgbouncer,
    postgres::{connect, start_postgres},
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::Notify,
    time::sleep,
};
use tokio_postgres::{Client, Statement};

/// The port of the Postgres that a statement reached.
async fn reached(client: &Client, statement: &Statement) -> i32 {
    client.query_one(statement, &[]).await.expect("an answer").get(0)
}

#[tokio::test]
async fn a_prepared_statement_goes_on_at_the_new_primary() {
    let (one, two) = (start_postgres().await, start_postgres().await);
    let pgbouncer = start_pgbouncer(free_port(), one.port, "max_prepared_statements = 10").await;
    let mut processes = vec![Process::new(pgbouncer.console())];
    let client = connect(pgbouncer.port, "app").await.expect("a client");
    let statement = client.prepare("SELECT inet_server_port()").await.expect("prepared");
    assert_eq!(reached(&client, &statement).await, i32::from(one.port));

    let session = pgbouncer.session().await;
    session.pause(hang_limit()).await.expect("paused");
    let move_on = async {
        eventually("the statement waits", || async {
            let pools = session.pools().await.expect("shown");
            pools.iter().any(|pool| pool.waiting_clients == 1)
        })
        .await;
        let (old, new) = (format!("port={}", one.port), format!("port={}", two.port));
        let text = fs::read_to_string(&pgbouncer.file).expect("readable").replace(&old, &new);
        fs::write(&pgbouncer.file, text).expect("writable");
        let followed = follow(&mut processes, Expected::default(), Change::Files).await.remove(0);
        followed.expect("it follows");
        session.resume().await.expect("resumed");
    };
    let (port, ()) = tokio::join!(reached(&client, &statement), move_on);
    assert_eq!(port, i32::from(two.port));
    assert_eq!(reached(&client, &statement).await, i32::from(two.port));
}

#[tokio::test]
async fn a_database_moves_only_when_its_login_has_ended() {
    let postgres = start_postgres().await;
    let slow = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let old = slow.local_addr().expect("bound").port();
    let pgbouncer = start_pgbouncer(free_port(), old, "").await;
    let mut processes = vec![Process::new(pgbouncer.console())];
    let client = tokio::spawn(connect(pgbouncer.port, "app"));
    let (mut login, _) = slow.accept().await.expect("PgBouncer logs in");
    let text = fs::read_to_string(&pgbouncer.file).expect("readable");
    let text = text.replace(&format!("port={old}"), &format!("port={}", postgres.port));
    fs::write(&pgbouncer.file, text).expect("writable");
    let mut server = TcpStream::connect(("127.0.0.1", postgres.port)).await.expect("connected");
    tokio::spawn(async move {
        sleep(Duration::from_millis(300)).await;
        copy_bidirectional(&mut login, &mut server).await
    });
    follow(&mut processes, Expected::default(), Change::Files).await.remove(0).expect("it follows");
    let client = client.await.expect("ended").expect("a client");
    client.simple_query("SELECT 1").await.expect("an answer");
    let log = pgbouncer.log();
    assert!(!log.contains("connect string changed"), "{log}");
}

/// Connects the `login` of a PgBouncer to the Postgres at `port`.
async fn pass_on(mut login: TcpStream, port: u16) {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await.expect("connected");
    tokio::spawn(async move { copy_bidirectional(&mut login, &mut server).await });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_that_grows_all_the_time_loses_no_login_when_it_moves() {
    let postgres = start_postgres().await;
    let gate = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let old = gate.local_addr().expect("bound").port();
    let pgbouncer = start_pgbouncer(free_port(), old, "").await;
    let next_login = async || gate.accept().await.expect("PgBouncer logs in").0;
    let clients = join_all((0..5).map(|_| connect(pgbouncer.port, "app")));
    let first = async { pass_on(next_login().await, postgres.port).await };
    // Clients that connect together make the pool log in only once.
    let (clients, ()) = tokio::join!(clients, first);
    let clients = Vec::from_iter(clients.into_iter().map(|it| it.expect("a client")));
    let text = fs::read_to_string(&pgbouncer.file).expect("readable");
    let text = text.replace(&format!("port={old}"), &format!("port={}", postgres.port));
    fs::write(&pgbouncer.file, text).expect("writable");

    // Each client keeps its connection, so the pool begins the next login as soon as one has ended.
    let begun = join_all(clients.iter().map(|it| it.simple_query("BEGIN")));
    let (session, observer) = (pgbouncer.session().await, pgbouncer.session().await);
    let limit = async || observer.value(Setting::MaxDbConnections).await.expect("shown");
    let moves = async {
        let (second, is_seen) = (next_login().await, Notify::new());
        let logins = async {
            is_seen.notified().await;
            pass_on(second, postgres.port).await;
            loop {
                let login = next_login().await;
                eventually("the pool may not grow", async || limit().await == Some(1.0)).await;
                pass_on(login, postgres.port).await;
            }
        };
        let meant = |_: &str| {
            is_seen.notify_one();
            true
        };
        tokio::select! {
            answer = session.reload_between_logins(meant, hang_limit()) => answer.expect("reloaded"),
            () = logins => {}
        }
    };
    let (begun, ()) = ends("all are served", async { tokio::join!(begun, moves) }).await;
    assert!(begun.iter().all(Result::is_ok), "{begun:?}");
    let log = pgbouncer.log();
    assert!(!log.contains("connect string changed"), "{log}");
    assert_eq!(limit().await, Some(0.0));
}

#[tokio::test]
async fn a_reload_that_fails_leaves_no_limit_on_connections() {
    let pgbouncer = start_pgbouncer(free_port(), free_port(), "max_db_connections = 7").await;
    let session = pgbouncer.session().await;
    fs::remove_file(&pgbouncer.file).expect("removed");
    // Only newer versions say that it has failed.
    let _ = session.reload_between_logins(|_| true, hang_limit()).await;
    assert_eq!(session.value(Setting::MaxDbConnections).await.expect("shown"), Some(7.0));
}
