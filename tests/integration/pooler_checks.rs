//! What the checks find of a PgBouncer and its configuration, each provoked on a real one.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::support;

use std::{
    collections::{BTreeMap, HashSet},
    fs,
    path::Path,
    sync::Arc,
    time::Duration,
};

use nix::sys::signal::Signal;
use pgcm::{
    agent::{
        checks::Checks,
        pause::PauseStatus,
        proxy::{
            ProxyState,
            checks::ProxyChecks,
            destinations::{Destinations, Placement},
            logins::Refused,
        },
    },
    checks::{MoveParameters, pgbouncer as checks},
    model::{
        finding::{Finding, Severity},
        health::{Component, Verdict},
    },
    pgbouncer::{Console, files::Files, sandbox},
};
use pgcm_testing::{Says, hang_limit};
use support::{
    eventually, free_port,
    pgbouncer::{Pgbouncer, start_pgbouncer, start_pgbouncer_with},
    postgres::{connect, start_postgres, start_receivewal, value},
    process::directory,
};
use tokio::sync::watch;

const SECOND: Duration = Duration::from_secs(1);
const TERMS: MoveParameters = MoveParameters {
    operation: String::new(),
    disconnectable: Vec::new(),
    answer_within: None,
    pause_timeout: SECOND,
    pause_expiry: Duration::from_secs(25),
    target: None,
};

pub(crate) async fn findings(consoles: &[Console]) -> Vec<Finding> {
    checks::findings(&checks::look(consoles).await, &TERMS, false).await
}

/// The checks of a proxy that follows, and whose PgBouncer has the database `fixed` always at the same place.
fn proxy_checks(pgbouncer: &Pgbouncer, pause: watch::Receiver<PauseStatus>) -> ProxyChecks {
    let state = ProxyState { proven: true, ready: true, ..ProxyState::default() };
    let fixed = HashSet::from(["fixed".to_owned()]);
    let placement = Placement { fixed, ..Placement::default() };
    let destinations = Destinations { placement, ..Destinations::default() };
    ProxyChecks {
        node: "app01".to_owned(),
        consoles: vec![pgbouncer.console()],
        file: pgbouncer.file.clone(),
        proxy: watch::channel(state).1,
        pauser: pause,
        destinations: watch::channel(Arc::new(destinations)).1,
        logins: watch::channel(Refused::default()).1,
        keys: pgcm::pgbouncer::secrets::Keys::default(),
    }
}

async fn component(proxy: &ProxyChecks, name: &str) -> Component {
    let components = proxy.health().await.components;
    components.into_iter().find(|component| component.name == name).expect("named")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_somebody_stopped_is_named_and_a_planned_pause_is_not() {
    let databases = "[databases]\napp = host=127.0.0.9\nfixed = host=127.0.0.9\n";
    let pgbouncer = start_pgbouncer_with(databases, "").await;
    let pause = watch::Sender::new(PauseStatus::default());
    let proxy = proxy_checks(&pgbouncer, pause.subscribe());
    let stopped = async || {
        let mut found = proxy.findings(&TERMS).await;
        found.retain(|one| matches!(one.check.name(), "pgbouncer-paused" | "pgbouncer-disabled"));
        found
    };
    for (stop, start, severity) in [
        ("PAUSE", "RESUME", Severity::Refuse),
        ("KILL", "RESUME", Severity::Refuse),
        ("DISABLE", "ENABLE", Severity::Warn),
    ] {
        pgbouncer.command(&format!("{stop} fixed")).await;
        assert_eq!(stopped().await, [], "{stop}");
        assert_eq!(component(&proxy, "pgbouncer").await.verdict, Verdict::Healthy, "{stop}");
        pgbouncer.command(&format!("{stop} app")).await;
        let found = stopped().await;
        let [found] = &found[..] else { panic!("{stop}: {found:?}") };
        assert_eq!(found.severity, severity, "{stop}");
        assert!(found.to_string().says(&format!(": app; run {start} NAME")), "{found:?}");
        let health = component(&proxy, "pgbouncer").await;
        if severity == Severity::Refuse {
            assert_eq!((health.verdict, health.message), (Verdict::Degraded, found.to_string()));
        } else {
            assert_eq!(health.verdict, Verdict::Healthy, "somebody may have disabled it for good");
        }
        for database in ["app", "fixed"] {
            pgbouncer.command(&format!("{start} {database}")).await;
        }
        assert_eq!(component(&proxy, "pgbouncer").await.verdict, Verdict::Healthy, "{start}");
    }
    let console = pgbouncer.session().await;
    pause.send_modify(|status| status.paused = true);
    console.pause(hang_limit()).await.unwrap();
    assert_eq!(stopped().await, []);
    console.resume().await.unwrap();
    assert_eq!(component(&proxy, "pgbouncer").await.verdict, Verdict::Healthy);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pgbouncer_that_soon_refuses_clients_is_no_longer_healthy() {
    let postgres = start_postgres().await;
    let pgbouncer = start_pgbouncer(free_port(), postgres.port, "max_client_conn = 10").await;
    let proxy = proxy_checks(&pgbouncer, watch::channel(PauseStatus::default()).1);
    assert_eq!(component(&proxy, "resources").await.verdict, Verdict::Healthy);
    let mut clients = Vec::new();
    let full = loop {
        match connect(pgbouncer.port, "app").await {
            Ok(client) => clients.push(client),
            Err(error) => break error,
        }
    };
    assert!(format!("{full:?}").contains("max_client_conn"), "{full:?}");
    let health = component(&proxy, "resources").await;
    assert_eq!(health.verdict, Verdict::Degraded, "{health:?}");
    assert!(health.message.says(" of 10 client connections are in use"), "{health:?}");
    let found = proxy.findings(&TERMS).await;
    let told = found.iter().find(|finding| finding.check.name() == "resources");
    assert_eq!(told.map(|told| told.severity), Some(Severity::Warn), "{found:?}");
    drop(clients);
    eventually("there is room again", async || {
        component(&proxy, "resources").await.verdict == Verdict::Healthy
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn checks_name_what_would_make_a_pause_hurt() {
    let postgres = start_postgres().await;
    let extra = "query_wait_timeout = 10\nquery_timeout = 7\nclient_login_timeout = 9\n\
                 server_login_retry = 15\npool_mode = session\ntcp_user_timeout = 3000";
    let pgbouncer = start_pgbouncer(free_port(), postgres.port, extra).await;
    let client = connect(pgbouncer.port, "app").await.unwrap();
    assert_eq!(value(&client, "SELECT 1").await, "1");
    pgbouncer.session().await;
    let consoles = [pgbouncer.console()];
    let found = findings(&consoles).await;
    let names: Vec<&str> = found.iter().map(|finding| finding.check.name()).collect();
    for expected in ["client-limits", "login-retry", "session-pools", "tcp-user-timeout"] {
        assert!(names.contains(&expected), "{expected} in {names:?}");
    }
    for limit in
        ["query_wait_timeout is 10 s", "query_timeout is 7 s", "client_login_timeout is 9 s"]
    {
        let told = |finding: &Finding| {
            finding.message.starts_with(limit)
                && finding.to_string().contains("raise it to at least 50 or lower --pause-expiry")
        };
        assert!(found.iter().any(told), "{limit}: {found:?}");
    }
    for (check, words) in [
        ("login-retry", "server_login_retry is 15 s at "),
        ("login-retry", "set it to 0.2"),
        ("session-pools", "database app, user postgres"),
        ("session-pools", "end them, or set pool_mode to transaction"),
        ("tcp-user-timeout", "disconnects an export whose reader pauses for 3s"),
    ] {
        let told =
            |finding: &Finding| finding.check.name() == check && finding.to_string().says(words);
        assert!(found.iter().any(told), "{words}: {found:?}");
    }
    drop(client);
    eventually("the session ends", || async {
        let found = findings(&consoles).await;
        !found.iter().any(|finding| finding.check.name() == "session-pools")
    })
    .await;
    consoles[0].connect().await.unwrap().pause(hang_limit()).await.unwrap();
    let found = findings(&consoles).await;
    let told = found.iter().find(|finding| finding.check.name() == "pgbouncer-paused");
    assert!(told.is_some_and(|told| told.remedy.says("run RESUME on its console")), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn default_tcp_settings_are_a_problem_only_where_pgcm_cannot_disconnect_clients() {
    let pgbouncer = start_pgbouncer(free_port(), 1, "").await;
    let found = findings(&[pgbouncer.console()]).await;
    let names =
        Vec::from_iter(found.iter().map(|it| it.check.name()).filter(|it| it.starts_with("tcp-")));
    let is_old = !pgbouncer.is_since((1, 24)).await;
    assert_eq!(names, Vec::from_iter(is_old.then_some("tcp-timeouts")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_for_replication_refuses_because_a_pause_never_ends() {
    let postgres = start_postgres().await;
    // pg_receivewal asks for this database.
    let databases = format!("[databases]\nreplication = host=127.0.0.1 port={}\n", postgres.port);
    let pgbouncer = start_pgbouncer_with(&databases, "").await;
    let consoles = [pgbouncer.console()];
    let is_told = async || {
        let found = findings(&consoles).await;
        let words = "clients for replication go through ";
        found
            .iter()
            .any(|one| one.check.name() == "session-pools" && one.to_string().contains(words))
    };
    assert!(!is_told().await);
    let dir = directory();
    let _receiver = start_receivewal(pgbouncer.port, dir.path());
    if pgbouncer.is_since((1, 23)).await {
        eventually("it is named", is_told).await;
        consoles[0].connect().await.unwrap().pause(SECOND).await.expect_err("it waits");
    } else {
        eventually("PgBouncer refuses it", async || {
            let log = fs::read_to_string(dir.path().join("log")).unwrap();
            log.contains("unsupported startup parameter")
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_on_a_standby_that_outlasts_a_pause_refuses() {
    let postgres = start_postgres().await;
    let pgbouncer = start_pgbouncer(free_port(), postgres.port, "").await;
    let consoles = [pgbouncer.console()];
    let client = connect(pgbouncer.port, "app").await.unwrap();
    let direct = connect(postgres.port, "postgres").await.unwrap();
    direct.simple_query("SELECT pg_advisory_lock(1)").await.unwrap();
    let waits = "SELECT pg_advisory_xact_lock(1)";
    let query = tokio::spawn(async move { client.simple_query(waits).await.is_ok() });
    let found = async |primary: &str| {
        let seen = checks::look(&consoles).await;
        checks::long_queries(&seen, primary.parse().ok(), TERMS.pause_timeout)
    };
    eventually("it is named", async || !found("127.0.0.2").await.is_empty()).await;
    let named = found("127.0.0.2").await.remove(0);
    assert_eq!((named.check.name(), named.severity), ("open-transactions", Severity::Refuse));
    assert!(named.message.says("a query on 127.0.0.1, which has run for "), "{named:?}");
    // The primary's supervise reports what runs there.
    assert_eq!(found("127.0.0.1").await, []);
    drop(direct);
    assert!(query.await.unwrap());
    assert_eq!(found("127.0.0.2").await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_of_a_shared_port_that_are_not_configured_are_named() {
    let postgres = start_postgres().await;
    let port = free_port();
    let one = start_pgbouncer(port, postgres.port, "so_reuseport = 1").await;
    let two = start_pgbouncer(port, postgres.port, "so_reuseport = 1").await;
    let is_about_them = |finding: &Finding| finding.check.name() == "pgbouncer-processes";
    let all_known = findings(&[one.console(), two.console()]).await;
    assert!(!all_known.iter().any(is_about_them), "{all_known:?}");
    let found = findings(&[one.console()]).await;
    let told = found.into_iter().find(is_about_them).expect("the other process is found");
    assert_eq!(told.severity, Severity::Refuse);
    let words = format!("2 processes listen on port {port}, but pgcm knows the consoles of 1");
    assert!(told.message.starts_with(&words), "{}", told.message);
    assert!(told.remedy.contains("pgbouncer.admin-sockets"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pgbouncer_that_is_away_or_shuts_down_is_named_with_its_remedy() {
    let postgres = start_postgres().await;
    let mut pgbouncer = start_pgbouncer(free_port(), postgres.port, "").await;
    let consoles = [pgbouncer.console()];
    let client = connect(pgbouncer.port, "app").await.unwrap();
    client.simple_query("BEGIN").await.unwrap();
    value(&client, "SELECT 1").await;
    // The first signal lets transactions end, and new ones no more begin.
    pgbouncer.signal(Signal::SIGINT);
    let found = |check: &'static str, words: &'static str| {
        let consoles = consoles.clone();
        async move {
            let found = findings(&consoles).await;
            let told = |finding: &&Finding| finding.check.name() == check;
            found.iter().find(told).is_some_and(|told| told.to_string().contains(words))
        }
    };
    // Versions differ in whether the console still answers meanwhile.
    eventually("the shutdown is seen", || async {
        found("pgbouncer-paused", "waits for transactions before it shuts down").await
            || found("pgbouncer-answer", "start it, or remove its socket from").await
    })
    .await;
    client.simple_query("COMMIT").await.unwrap();
    pgbouncer.stop();
    assert!(found("pgbouncer-answer", "start it, or remove its socket from").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_of_a_single_user_is_read_from_the_files() {
    let postgres = start_postgres().await;
    let pgbouncer = start_pgbouncer(free_port(), postgres.port, "").await;
    let consoles = [pgbouncer.console()];
    // pgcm need not have written the file that PgBouncer was started with.
    let limits = async || {
        checks::user_limits(&checks::look(&consoles).await, Path::new("/nonexistent"), &TERMS)
    };
    assert_eq!(limits().await, []);
    let file = fs::read_to_string(&pgbouncer.file).unwrap();
    let (included, limit) =
        (pgbouncer.dir().join("users.ini"), "reports = transaction_timeout='7'");
    fs::write(&included, format!("; app = transaction_timeout=1\n{limit}\n")).unwrap();
    // An included file continues the section.
    let include = format!("%include {}", included.display());
    // The other two count no time in which a client waits.
    let others = "reports = idle_transaction_timeout=1 query_timeout=1 query_wait_timeout = 7";
    let database = "[databases]\nreports = host=pg01 query_wait_timeout=7";
    for (users, key, place, kind) in [
        (limit, "transaction_timeout", &pgbouncer.file, "user"),
        (others, "query_wait_timeout", &pgbouncer.file, "user"),
        (database, "query_wait_timeout", &pgbouncer.file, "database"),
        (&include, "transaction_timeout", &included, "user"),
    ] {
        fs::write(&pgbouncer.file, format!("{file}\n[users]\n{users}\n")).unwrap();
        let found = limits().await;
        let [found] = &found[..] else { panic!("{found:?}") };
        assert_eq!((found.check.name(), found.severity), ("client-limits", Severity::Refuse));
        let words = format!("{key} is 7 s at {}, {kind} reports", place.display());
        assert!(found.message.starts_with(&words), "{}", found.message);
    }
    // 1.25 accepts such a limit, older ones refuse the whole file.
    let files = Files::of(&pgbouncer.file, &BTreeMap::new()).unwrap();
    let taken = sandbox::databases(&files).await;
    assert_eq!(taken.is_ok(), pgbouncer.is_since((1, 25)).await, "{taken:?}");
}

#[tokio::test]
async fn the_connections_of_all_pools_are_added_up() {
    let databases = "[databases]\nusual = host=a\nspare = host=a pool_size=5 reserve_pool=2\n\
                     capped = host=a max_db_connections=3\nother = host=b\nreaders = host=a,b\n";
    let pgbouncer = start_pgbouncer_with(databases, "default_pool_size = 40\n").await;
    let session = pgbouncer.session().await;
    let counted = |name: &str, host: &str| name != "other" && host != "a,b";
    assert_eq!(session.connection_limit(counted).await.unwrap(), 40 + 7 + 3);
}
