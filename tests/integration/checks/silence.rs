//! A Postgres that does not answer, or not every question.

use super::*;

#[tokio::test]
async fn a_postgres_that_does_not_answer_refuses_on_the_primary_and_is_told_elsewhere() {
    let server = start_postgres().await;
    server.signal(Signal::SIGSTOP);
    for (node, severity) in [("pg01", Refuse), ("pg02", Warn)] {
        let options =
            PostgresOptions { query_timeout: Duration::from_millis(200), ..server.options() };
        let checks = checks_by(options, no_etcd(), node, scene(HEALTHY, &[]));
        let found = checks.findings(&terms("pg03")).await;
        let words = "look at the log of Postgres there";
        assert!(told(&found, "postgres", severity, words), "{node}: {found:?}");
    }
    server.signal(Signal::SIGCONT);
}

#[tokio::test]
async fn a_postgres_that_answers_by_half_refuses_where_the_primary_is_or_goes() {
    let server = start_postgres().await;
    let session = connect(server.port, "postgres").await.unwrap();
    // Every session sets these. Only a superuser may read `data_directory`.
    let plain =
        "CREATE ROLE plain LOGIN; GRANT SET ON PARAMETER lc_messages, event_triggers TO plain";
    session.simple_query(plain).await.unwrap();
    for (node, target, severity) in
        [("pg01", "pg03", Refuse), ("pg02", "pg03", Warn), ("pg02", "pg02", Refuse)]
    {
        let nobody = client("http://127.0.0.1:1", "/postgres");
        let options = PostgresOptions { user: "plain".to_owned(), ..server.options() };
        let checks = checks_by(options, nobody, node, scene(HEALTHY, &[]));
        let found = checks.findings(&terms(target)).await;
        assert!(told(&found, "postgres", severity, "data_directory"), "{node}: {found:?}");
        let refused = found.iter().any(|f| f.check.name() == "postgres" && f.severity == Refuse);
        assert_eq!(refused, severity == Refuse, "{node}: {found:?}");
    }
}
