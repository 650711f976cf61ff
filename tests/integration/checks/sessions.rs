//! The sessions that a move would end.

use super::*;

#[tokio::test]
async fn sessions_are_listed_with_their_backups_whatever_their_names_are() {
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    let (backup, odd) = (connect(server.port, "postgres").await.expect("connected"), "odd");
    backup.batch_execute("SELECT pg_backup_start('nightly', true)").await.expect("begun");
    sql.batch_execute(&format!("CREATE ROLE {odd} LOGIN")).await.expect("made");
    let mut config = tokio_postgres::Config::new();
    let connected = config.host("127.0.0.1").port(server.port).user(odd).dbname("postgres");
    let (client, connection) = connected.connect(tokio_postgres::NoTls).await.expect("connected");
    tokio::spawn(connection);
    client.batch_execute("BEGIN").await.expect("begun");
    // A session in a database with Latin-1 would have made it like this.
    let rename = "UPDATE pg_authid SET rolname = 'm' || '\\374'::\"char\"::text || 'ller' WHERE rolname = 'odd'";
    sql.batch_execute(rename).await.expect("renamed");
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let listed = checks.inventory(&terms("pg02")).await;
    assert_eq!(listed.gaps.iter().find(|gap| gap.message.contains("sessions")), None);
    let found = listed.sessions.iter().map(|it| (it.is_backup, it.transaction.is_some()));
    assert_eq!(found.collect::<Vec<_>>(), [(false, true), (false, false), (true, false)]);
    finds(&checks, "open-transactions", Refuse, "ller on postgres").await;
}
