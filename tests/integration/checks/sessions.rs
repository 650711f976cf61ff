//! The sessions that a move would end.

use super::*;
use crate::support::postgres::{connect_by, login};

#[tokio::test]
async fn sessions_are_listed_with_their_backups_whatever_their_names_are() {
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    let (backup, odd) = (connect(server.port, "postgres").await.expect("connected"), "odd");
    backup.batch_execute("SELECT pg_backup_start('nightly', true)").await.expect("begun");
    sql.batch_execute(&format!("CREATE ROLE {odd} LOGIN")).await.expect("made");
    let client =
        connect_by(&login("127.0.0.1", server.port, odd, "postgres")).await.expect("connected");
    client.batch_execute("BEGIN").await.expect("begun");
    // A session in a database with Latin-1 would have made it like this.
    let rename = "UPDATE pg_authid SET rolname = 'm' || '\\374'::\"char\"::text || 'ller' WHERE rolname = 'odd'";
    sql.batch_execute(rename).await.expect("renamed");
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let listed = checks.inventory(&terms("pg02")).await;
    assert_eq!(listed.gaps.iter().find(|gap| gap.message.contains("sessions")), None);
    let found = listed.sessions.iter().map(|it| (it.is_backup, it.transaction().is_some()));
    assert_eq!(found.collect::<Vec<_>>(), [(false, true), (false, false), (true, false)]);
    finds(&checks, "open-transactions", Refuse, "ller on postgres").await;
}

#[tokio::test]
async fn a_session_is_barred_while_its_login_could_not_be_repeated() {
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    sql.batch_execute("CREATE ROLE shop LOGIN PASSWORD 'x'").await.expect("made");
    sql.batch_execute("CREATE DATABASE store").await.expect("made");
    let config = login("127.0.0.1", server.port, "shop", "store");
    let _session = config.connect(tokio_postgres::NoTls).await.expect("connected");
    let postgres = Postgres::new(server.options());
    let barred = async || -> Vec<String> {
        let sessions = postgres.sessions().await.expect("listed").into_iter();
        sessions.filter(|it| it.is_barred).map(|it| it.user).collect()
    };
    for (bar, admit) in [
        ("ALTER ROLE shop NOLOGIN", "ALTER ROLE shop LOGIN"),
        ("ALTER ROLE shop VALID UNTIL '2020-01-01'", "ALTER ROLE shop VALID UNTIL 'infinity'"),
        ("ALTER ROLE shop CONNECTION LIMIT 0", "ALTER ROLE shop CONNECTION LIMIT 5"),
        ("ALTER DATABASE store CONNECTION LIMIT 0", "ALTER DATABASE store CONNECTION LIMIT -1"),
        (
            "ALTER DATABASE store ALLOW_CONNECTIONS false",
            "ALTER DATABASE store ALLOW_CONNECTIONS true",
        ),
        ("REVOKE CONNECT ON DATABASE store FROM PUBLIC", "GRANT CONNECT ON DATABASE store TO shop"),
    ] {
        sql.batch_execute(bar).await.expect(bar);
        assert_eq!(barred().await, ["shop"], "{bar}");
        // Without a session, nobody knows which role needs which database.
        let listed = postgres.barred().await.expect("listed");
        assert_eq!(listed.len(), usize::from(!bar.starts_with("REVOKE")), "{bar}");
        sql.batch_execute(admit).await.expect(admit);
        assert!(barred().await.is_empty(), "{admit}");
    }
}
