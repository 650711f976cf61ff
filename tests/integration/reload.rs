//! What a RELOAD of a real PgBouncer means for its clients.

use crate::support;

use std::{fs, time::Duration};

use pgcm::{
    agent::proxy::reload::{Change, Expected, Process, follow},
    pgbouncer::overrides::Setting,
};
use pgcm_testing::hang_limit;
use support::{
    eventually, free_port,
    pgbouncer::start_pgbouncer,
    postgres::{connect, start_postgres},
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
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

#[tokio::test]
async fn a_reload_that_fails_leaves_no_limit_on_connections() {
    let pgbouncer = start_pgbouncer(free_port(), free_port(), "max_db_connections = 7").await;
    let session = pgbouncer.session().await;
    fs::remove_file(&pgbouncer.file).expect("removed");
    // Only newer versions say that it has failed.
    let _ = session.reload_between_logins(|_| true).await;
    assert_eq!(session.value(Setting::MaxDbConnections).await.expect("shown"), Some(7.0));
}
