//! Whether PgBouncer can log in to the primary and to the next one, as `pgcm proxy` tests it with real programs.

use crate::support;

use std::fs;

use pgcm::{
    pgbouncer::secrets::{Keys, outdated, salts},
    rpc::pb,
    store::Put,
};
use pgcm_postgres::observer::Postgres as Observer;
use pgcm_testing::hang_limit;
use support::{
    certificates::{cluster_ca, signed, wish},
    daemon::{Daemon, start_proxy},
    etcd::{EtcdServer, start_etcd},
    eventually, free_port,
    pgbouncer::{Pgbouncer, settings, start_pgbouncer_with, start_unrouted},
    postgres::{Postgres, connect, login, start_postgres, start_standby, value},
};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

/// Publishes `primary` as pg01, and `standby` as its synchronous standby pg02.
pub(crate) async fn publish(server: &EtcdServer, primary: &Postgres, standby: &Postgres) {
    let view = serde_json::json!({
        "primary": {"name": "pg01", "address": "127.0.0.1", "timeline": 1},
        "standbys": [{"name": "pg02", "address": "127.0.0.2", "state": "streaming",
            "sync_state": "sync", "replay_lag_bytes": 0}],
        "ports": {"pg01": primary.port, "pg02": standby.port},
        "quorum": true, "system_identifier": "7", "observed_at": "2026-01-01T00:00:00Z",
    });
    let both = [Put::new("/master", "127.0.0.1"), Put::new("/cluster", view.to_string())];
    server.client().put_if(&[], &both).await.expect("etcd takes it");
}

/// A proxy whose PgBouncer reaches `primary`, and would reach `standby`, through the PgBouncer `in_front` of it if there
/// is one. Its template also has the databases `fixed`.
async fn proxy(
    server: &EtcdServer,
    pgbouncer: &Pgbouncer,
    (primary, standby): (&Postgres, &Postgres),
    in_front: Option<&Pgbouncer>,
    fixed: &str,
) -> Daemon {
    publish(server, primary, standby).await;
    let text = format!(
        "[databases]\napp = host={{{{ host }}}} dbname=postgres port={{% if host == '127.0.0.1' %}}{}{{% else %}}{}{{% endif %}}\n{fixed}\n{}",
        primary.port,
        in_front.map_or(standby.port, |it| it.port),
        settings(pgbouncer.dir(), pgbouncer.port, "")
    );
    start_proxy(server, pgbouncer, &text, "poll-interval = \"100ms\"").await
}

/// What `proxy` finds before a move to pg02.
pub(crate) async fn findings(proxy: &Daemon) -> Vec<pb::Finding> {
    let terms = pb::CheckRequest {
        pause_timeout_ms: 1000,
        pause_expiry_ms: 9000,
        target: "pg02".to_owned(),
        ..pb::CheckRequest::default()
    };
    proxy.peer().check(terms, hang_limit()).await.expect("checked").findings
}

/// From now on `server` accepts nobody over TCP, or everybody.
pub(crate) async fn admit(server: &Postgres, client: &tokio_postgres::Client, method: &str) {
    let text = format!("local all all trust\nhost all all 127.0.0.0/8 {method}\n");
    fs::write(server.socket_dir().join("data/pg_hba.conf"), text).expect("writable");
    client.simple_query("SELECT pg_reload_conf()").await.expect("reloaded");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_pgbouncer_cannot_log_in_to_is_told_before_and_after_it_is_the_primary() {
    let (server, primary) = (start_etcd().await, start_postgres().await);
    let standby = start_standby(&primary, "pg02").await;
    let pgbouncer = start_unrouted("").await;
    let proxy = proxy(&server, &pgbouncer, (&primary, &standby), None, "").await;
    let first = connect(primary.port, "postgres").await.expect("connected");
    let second = connect(standby.port, "postgres").await.expect("connected");

    let refuses = async || {
        findings(&proxy).await.iter().any(|finding| {
            finding.check == "pgbouncer-login" && finding.message.contains("cannot log in to pg02")
        })
    };
    assert!(!refuses().await);
    // A client that PgBouncer serves says which database and user matter.
    let client = connect(pgbouncer.port, "app").await.expect("connected");
    assert_eq!(value(&client, "SELECT 1").await, "1");
    admit(&standby, &second, "reject").await;
    eventually("the check names the standby", refuses).await;
    proxy.answers("/health", 200, "healthy").await;
    admit(&standby, &second, "trust").await;
    eventually("it admits", async || connect(standby.port, "postgres").await.is_ok()).await;
    assert!(!refuses().await, "the check must not wait for the next periodic test");

    admit(&primary, &first, "reject").await;
    let words = "PgBouncer cannot log in to pg01 (database app, user postgres: ";
    proxy.answers("/health", 503, words).await;
    proxy.metric_is("pgcm_healthy", |healthy| healthy < 0.5).await;
    admit(&primary, &first, "trust").await;
    proxy.answers("/health", 200, "healthy").await;
    proxy.metric_is("pgcm_healthy", |healthy| healthy > 0.5).await;
    assert!(!refuses().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pgbouncer_in_front_of_the_target_refuses_while_it_remembers_a_failed_login() {
    let (server, primary) = (start_etcd().await, start_postgres().await);
    let standby = start_standby(&primary, "pg02").await;
    let databases = format!("[databases]\npostgres = host=127.0.0.1 port={}\n", standby.port);
    let settings = "listen_addr = 127.0.0.1, 127.0.0.2";
    let in_front = start_pgbouncer_with(&databases, settings).await;
    let pgbouncer = start_unrouted("").await;
    let proxy = proxy(&server, &pgbouncer, (&primary, &standby), Some(&in_front), "").await;
    let _client = connect(pgbouncer.port, "app").await.expect("connected");
    let refusals = async || {
        let checks = findings(&proxy).await.into_iter().map(|it| it.check);
        Vec::from_iter(checks.filter(|it| ["pgbouncer-login", "target-pgbouncer"].contains(&&**it)))
    };
    eventually("nothing refuses", async || refusals().await.is_empty()).await;

    let admin = connect(standby.port, "postgres").await.expect("connected");
    // After RECONNECT it lets new clients wait. Otherwise it turns them away.
    for reconnects in [false, true] {
        let reader = connect(in_front.port, "postgres").await.expect("connected");
        assert_eq!(value(&reader, "SELECT 1").await, "1");
        let failures = || {
            let log = fs::read_to_string(in_front.dir().join("log")).expect("readable");
            log.matches("pg_hba.conf rejects").count()
        };
        let before = failures();
        in_front.command("SET server_login_retry = 3600").await;
        admit(&standby, &admin, "reject").await;
        eventually("it refuses", async || connect(standby.port, "postgres").await.is_err()).await;
        if reconnects {
            in_front.command("RECONNECT").await;
        }
        let others = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
                      WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
        eventually("its connections end", async || value(&admin, others).await == "0").await;
        tokio::spawn(async move { reader.simple_query("SELECT 1").await });
        eventually("a login fails", async || failures() > before).await;
        admit(&standby, &admin, "trust").await;
        eventually("the check says so", async || refusals().await == ["target-pgbouncer"]).await;
        in_front.command("SET server_login_retry = 0").await;
        eventually("it is forgotten", async || refusals().await.is_empty()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_would_stay_at_the_old_primary_is_named() {
    let (server, primary) = (start_etcd().await, start_postgres().await);
    let pgbouncer = start_unrouted("").await;
    let port = primary.port;
    // Neither the standby nor another server on the primary's machine is meant.
    let fixed = format!(
        "reports = host=127.0.0.1 port={port}\nnightly = host=pg01.example.com port={port}\n\
         replica = host=127.0.0.2 port={port}\nother = host=127.0.0.1 port=1"
    );
    let proxy = proxy(&server, &pgbouncer, (&primary, &primary), None, &fixed).await;
    eventually("both databases are named", async || {
        findings(&proxy).await.iter().any(|finding| {
            finding.check == "pgbouncer-follows"
                && finding.severity() == pb::finding::Severity::Warn
                && finding.message.starts_with("PgBouncer's databases nightly, reports have the")
        })
    })
    .await;
}

#[tokio::test]
async fn a_password_that_was_changed_since_pgbouncer_got_it_is_found() {
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    let postgres = Observer::new(server.options());
    let role = "SET password_encryption = 'scram-sha-256'; CREATE ROLE app LOGIN PASSWORD 'one'";
    sql.simple_query(role).await.expect("created");
    let secret = "SELECT rolpassword FROM pg_authid WHERE rolname = 'app'";
    let known = salts(&format!("\"app\" \"{}\"\n", value(&sql, secret).await));
    let current = postgres.salts().await.expect("an answer");
    assert_eq!((known.len(), outdated(&known, &current)), (1, Vec::new()), "{current:?}");
    sql.simple_query("ALTER ROLE app PASSWORD 'two'").await.expect("changed");
    assert_eq!(outdated(&known, &postgres.salts().await.expect("an answer")), ["app"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_is_refused_for_clients_that_are_older_than_their_secret() {
    let (server, primary) = (start_etcd().await, start_postgres().await);
    let pgbouncer = support::pgbouncer::start_pgbouncer(free_port(), primary.port, "").await;
    with_secret(&pgbouncer, "b2xk");
    // A pause also closes the servers of a database that stays in place.
    let reads = format!("reads = host=127.0.0.2 port={} dbname=postgres", primary.port);
    let proxy = proxy(&server, &pgbouncer, (&primary, &primary), None, &reads).await;
    let refuses = async || {
        let is_it = |it: &pb::Finding| {
            it.check == "pgbouncer-secrets" && it.severity() == pb::finding::Severity::Refuse
        };
        findings(&proxy).await.iter().any(is_it)
    };
    let _old = connect(pgbouncer.port, "reads").await.expect("connected");
    assert!(!refuses().await);
    tokio::time::sleep(WHOLE_SECONDS).await;
    with_secret(&pgbouncer, "bmV3");
    eventually("the proxy refuses", refuses).await;
}

/// PgBouncer shows times without fractions.
const WHOLE_SECONDS: std::time::Duration = std::time::Duration::from_secs(4);

fn with_secret(pgbouncer: &Pgbouncer, salt: &str) {
    let text = format!("\"postgres\" \"SCRAM-SHA-256$4096:{salt}$a:b\"\n\"pgbouncer\" \"\"\n");
    fs::write(pgbouncer.dir().join("users"), text).expect("writable");
}

#[tokio::test]
async fn a_new_secret_counts_as_unusable_until_a_client_has_logged_in_with_it() {
    let server = start_postgres().await;
    let pgbouncer = support::pgbouncer::start_pgbouncer(free_port(), server.port, "").await;
    let write = |salt: &str| with_secret(&pgbouncer, salt);
    let later = || tokio::time::sleep(WHOLE_SECONDS);
    // As after a restart of the proxy.
    let outdated = async || Keys::recall(pgbouncer.dir(), &[pgbouncer.console()]).outdated().await;
    write("b2xk");
    let old = connect(pgbouncer.port, "app").await.expect("connected");
    assert_eq!(outdated().await, [""; 0]);
    later().await;
    write("bmV3");
    assert_eq!(outdated().await, ["postgres"]);
    // At once, as a script does.
    let new = connect(pgbouncer.port, "app").await.expect("connected");
    assert_eq!(outdated().await, [""; 0]);

    // The client that has brought the key may be gone. A second server shows that PgBouncer can log in.
    later().await;
    write("bGFzdA==");
    assert_eq!(outdated().await, ["postgres"]);
    later().await;
    old.batch_execute("BEGIN").await.expect("a transaction");
    new.batch_execute("SELECT 1").await.expect("another server");
    assert_eq!(outdated().await, [""; 0]);
}

#[tokio::test]
async fn a_login_with_the_old_password_does_not_count_while_pgbouncer_is_not_reloaded() {
    tokio::join!(
        not_reloaded("scram-sha-256", "host"),
        not_reloaded("peer", "host"),
        not_reloaded("reject", "hostnossl"),
        not_reloaded("reject", "hostssl")
    );
}

/// At its socket, PgBouncer has the method `local` for users. Its rule for TCP begins with `tcp`.
async fn not_reloaded(local: &str, tcp: &str) {
    let server = start_postgres().await;
    let pgbouncer = support::pgbouncer::start_pgbouncer(free_port(), server.port, "").await;
    let change = |password: &str| {
        let secret = postgres_protocol::password::scram_sha_256(password.as_bytes());
        let text = format!("\"postgres\" \"{secret}\"\n\"pgbouncer\" \"\"\n");
        fs::write(pgbouncer.dir().join("users"), text).expect("writable");
    };
    let log_in = async |password: &str| {
        let mut config = login("127.0.0.1", pgbouncer.port, "postgres", "app");
        let mode = if tcp == "hostssl" { SslMode::Require } else { SslMode::Disable };
        let tls = MakeRustlsConnect::new(pgcm::tls::pin::any_server());
        let (client, connection) =
            config.password(password).ssl_mode(mode).connect(tls).await.expect("a login");
        tokio::spawn(connection);
        client
    };
    change("old");
    let hba = pgbouncer.dir().join("hba");
    fs::write(&hba, HBA.replace("@local@", local).replace("@tcp@", tcp)).expect("writable");
    let (own, pem) = (signed(cluster_ca(), &wish("pg01")), pgbouncer.dir().join("tls.pem"));
    fs::write(&pem, own.certificate + &own.key).expect("writable");
    let (hba, pem) = (hba.display(), pem.display());
    let settings = format!(
        "auth_type = hba\nauth_hba_file = {hba}\nclient_tls_sslmode = allow\n\
         client_tls_cert_file = {pem}\nclient_tls_key_file = {pem}"
    );
    let text = fs::read_to_string(&pgbouncer.file).expect("readable");
    fs::write(&pgbouncer.file, text.replace("auth_type = trust", &settings)).expect("writable");
    pgbouncer.command("RELOAD").await;
    let keys = Keys::recall(pgbouncer.dir(), &[pgbouncer.console()]);
    assert_eq!(keys.outdated().await, [""; 0]);

    // PgBouncer does not read a file again that has the same size and the same second.
    tokio::time::sleep(WHOLE_SECONDS).await;
    change("new");
    // A look while the user has no clients decides nothing.
    assert_eq!(keys.outdated().await, [""; 0]);
    let _old = log_in("old").await;
    assert_eq!(keys.outdated().await, ["postgres"]);
    // A PgBouncer that admits no more clients does not say which secret it has.
    pgbouncer.command("SET max_client_conn = 1").await;
    assert_eq!(keys.outdated().await, ["postgres"]);
    pgbouncer.command("SET max_client_conn = 100").await;
    // A login between the last look and the reload does not count either.
    tokio::time::sleep(WHOLE_SECONDS).await;
    let _late = log_in("old").await;
    tokio::time::sleep(WHOLE_SECONDS).await;
    pgbouncer.command("RELOAD").await;
    assert_eq!(keys.outdated().await, ["postgres"]);
    let _new = log_in("new").await;
    assert_eq!(keys.outdated().await, [""; 0]);
}

const HBA: &str = "local all pgbouncer trust\nhost all pgbouncer 127.0.0.1/32 trust\n\
                   local all all @local@\n@tcp@ all all 127.0.0.1/32 scram-sha-256\n";
