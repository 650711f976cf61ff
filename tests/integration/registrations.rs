//! What a planned failover finds of its agents before it begins. A real etcd, and agents that can be
//! told to err.

use crate::support;

use std::{sync::Arc, time::Duration};

use pgcm::{
    agent::{
        duplicate_name::DuplicateName,
        register::{self, Addresses},
    },
    exit::Exit,
    model::{
        finding::Severity,
        health::Verdict,
        registration::{AgentKind, Registration},
    },
    operation::options::OperationOptions,
    store::{Expect, Put, Store},
};
use pgcm_system::log::discard;
use pgcm_testing::{Says, equal};
use serde_json::Value;
use support::{
    etcd::{delete, put, start_etcd},
    eventually,
    failover::{is_locked, options, refusal, run, start, told},
    fake_cluster::Fault,
};
use tokio::{io::AsyncReadExt, net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;

#[tokio::test]
async fn an_expected_agent_that_is_not_registered_refuses() {
    let (_process, etcd, _cluster) = start().await;
    let expected_agents = vec!["app01/proxy".to_owned(), "app02/proxy".to_owned()];
    let strict = OperationOptions { expected_agents, ..options("one") };
    let report = run(&etcd, strict.clone()).await;
    assert_eq!(report.exit, Exit::Refused, "{report}");
    let refused: Vec<&str> = report
        .findings
        .iter()
        .filter(|found| found.refuses())
        .map(|found| found.finding.node.as_deref().unwrap_or_default())
        .collect();
    assert_eq!(refused, ["app02"], "{report}");
    // Two nodes: nobody else streams once the target is the primary.
    let words = told(&report, "sync-after-move", Severity::Warn);
    assert!(words.contains("pg01") && words.contains("strict=true"), "{words}");
    let overrides = vec!["agent-expected".to_owned()];
    let report = run(&etcd, OperationOptions { overrides, ..strict }).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
}

#[tokio::test]
async fn who_would_leave_clients_on_an_old_primary_is_never_overridden() {
    let (_process, etcd, cluster) = start().await;
    let overrides = vec!["proxy-missing".to_owned(), "no-proxy".to_owned()];
    let bold = OperationOptions { overrides, ..options("one") };
    for (gone, check, words) in [
        ("pg02/proxy", "proxy-missing", "no `pgcm proxy` of pg02 was found"),
        ("app01/proxy", "proxy-missing", "no `pgcm proxy` of pg02 was found"),
        ("pg01/proxy", "no-proxy", "no `pgcm proxy` with a PgBouncer was found"),
    ] {
        delete(&etcd, &format!("/agents/{gone}")).await;
        let report = run(&etcd, bold.clone()).await;
        assert_eq!(report.exit, Exit::Refused, "{gone}: {report}");
        let told = told(&report, check, Severity::Refuse);
        assert!(told.starts_with(words), "{gone}: {told}");
        assert!(!report.findings.iter().any(|found| found.overridden), "{gone}: {report}");
    }
    assert!(cluster.changes().is_empty() && !is_locked(&etcd).await);
}

#[tokio::test]
async fn an_agent_that_is_restarted_is_waited_for() {
    let (_process, etcd, cluster) = start().await;
    let entry = delete(&etcd, "/agents/pg02/supervise").await;
    cluster.fault("check", Fault::Waits);
    let returning = async {
        cluster.is_called("check", 1).await;
        put(&etcd, &entry.key, &entry.value).await;
        cluster.heal();
    };
    let (report, ()) = tokio::join!(run(&etcd, options("one")), returning);
    assert_eq!(report.exit, Exit::Done, "{report}");
}

#[tokio::test]
async fn a_failover_slot_without_a_usable_copy_on_the_target_refuses() {
    let (_process, etcd, cluster) = start().await;
    cluster.has_slots("pg01/supervise", &["cdc", "feed"]);
    cluster.has_slots("pg02/supervise", &["feed"]);
    let words = refusal(&etcd, options("one"), "logical-slots").await;
    assert!(words.starts_with("pg02 has no usable copy of the logical slots cdc, "), "{words}");
    let overrides = vec!["logical-slots".to_owned()];
    let bold = OperationOptions { overrides, dry_run: true, ..options("one") };
    assert_eq!(run(&etcd, bold).await.exit, Exit::Done);
    cluster.has_slots("pg02/supervise", &["feed", "cdc", "left-over"]);
    assert_eq!(run(&etcd, options("one")).await.exit, Exit::Done);
}

#[tokio::test]
async fn a_target_that_sorts_text_differently_refuses() {
    let (_process, etcd, cluster) = start().await;
    cluster.sorts_by("pg01/supervise", "libc 2.36");
    cluster.sorts_by("pg02/supervise", "libc 2.41");
    let words = refusal(&etcd, options("one"), "collations").await;
    assert!(words.starts_with("pg02 sorts text by libc 2.41, and pg01 by libc 2.36"), "{words}");
    cluster.sorts_by("pg02/supervise", "libc 2.36");
    assert_eq!(run(&etcd, options("one")).await.exit, Exit::Done);
}

#[tokio::test]
async fn a_target_that_does_not_preload_a_library_of_the_primary_refuses() {
    let (_process, etcd, cluster) = start().await;
    let dry = || run(&etcd, OperationOptions { dry_run: true, ..options("one") });
    cluster.preloads("pg01/supervise", "pg_stat_statements, \"$libdir/timescaledb\"");
    assert_eq!(dry().await.exit, Exit::Done, "an older agent does not say what it has");
    for (libraries, lacks) in [
        ("", "lacks pg_stat_statements, timescaledb, so"),
        ("pg_stat_statements", "lacks timescaledb, so"),
    ] {
        cluster.preloads("pg02/supervise", libraries);
        let report = dry().await;
        assert_eq!(report.exit, Exit::Refused, "{report}");
        let words = told(&report, "extensions", Severity::Refuse);
        let expected = format!("shared_preload_libraries on pg02 {lacks}");
        assert!(words.starts_with(&expected), "{words}");
    }
    // No query of an application needs it.
    cluster.preloads("pg02/supervise", "timescaledb,auto_explain");
    let report = dry().await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    let words = told(&report, "extensions", Severity::Warn);
    assert!(words.says("lacks pg_stat_statements; add"), "{words}");
}

#[tokio::test]
async fn a_target_with_other_settings_for_clients_is_named() {
    let (_process, etcd, cluster) = start().await;
    let dry = || run(&etcd, OperationOptions { dry_run: true, ..options("one") });
    let quiet = async || {
        !dry().await.findings.iter().any(|one| one.finding.check.name() == "client-settings")
    };
    cluster.has_setting("pg01/supervise", "search_path = app,public");
    assert!(quiet().await, "an older agent does not say what it has");
    cluster.has_setting("pg02/supervise", "search_path = public");
    let words = told(&dry().await, "client-settings", Severity::Warn);
    let expected =
        "search_path is \"public\" there and \"app,public\" on pg01, so queries may not find";
    assert!(words.contains(expected), "{words}");
    cluster.has_setting("pg02/supervise", "search_path = App,public");
    assert!(quiet().await, "they are equal");
}

#[tokio::test]
async fn a_pgbouncer_with_an_old_password_refuses() {
    let (_process, etcd, cluster) = start().await;
    cluster.knows_secret("pg01/supervise", "app:new");
    cluster.knows_secret("app01/proxy", "app:old");
    let words = refusal(&etcd, options("one"), "pgbouncer-secrets").await;
    assert!(words.starts_with("the PgBouncer on app01 has an old secret of app"), "{words}");
    cluster.knows_secret("app01/proxy", "app:new");
    assert_eq!(run(&etcd, options("one")).await.exit, Exit::Done);
}

#[tokio::test]
async fn named_endpoints_are_asked_instead_of_registered_ones() {
    let (_process, etcd, cluster) = start().await;
    let mut endpoints = Vec::new();
    for entry in etcd.get_prefix("/agents/").await.expect("etcd").entries {
        let agent: serde_json::Value = serde_json::from_str(&entry.value).expect("JSON");
        endpoints.push(agent["api"].as_str().expect("an address").to_owned());
        let there = Expect::ModRevision(entry.mod_revision);
        etcd.delete_if(&entry.key, there).await.expect("deleted");
    }
    let report = run(&etcd, OperationOptions { endpoints, ..options("one") }).await;
    assert_eq!((report.exit, cluster.primary().as_str()), (Exit::Done, "pg02"), "{report}");
}

#[tokio::test]
async fn an_agent_that_is_not_as_it_must_be_is_named_with_the_remedy() {
    let (_process, etcd, cluster) = start().await;
    let look = || run(&etcd, OperationOptions { dry_run: true, ..options("one") });
    for (call, check, remedy) in [
        ("health", "agent-health", "see its log there (journalctl -u"),
        ("check", "agent-checks", "see its log"),
    ] {
        cluster.fault(&format!("pg01/supervise {call}"), Fault::Fail);
        let words = told(&look().await, check, Severity::Refuse);
        assert!(words.contains("pg01/supervise") && words.says(remedy), "{words}");
        cluster.heal();
    }
    cluster.is_of_version("app01/proxy", "9.9.9");
    let words = told(&look().await, "versions", Severity::Warn);
    assert!(words.contains("9.9.9") && words.says("install one version"), "{words}");
    cluster.heal();
    assert_eq!(look().await.exit, Exit::Done);
}

#[tokio::test]
async fn an_agent_whose_checks_are_slow_is_asked_once_more() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("pg01/supervise check", Fault::Waits);
    let answers = async {
        cluster.is_called("pg01/supervise check", 2).await;
        cluster.heal();
    };
    let usual = OperationOptions { health_check_timeout: Duration::from_secs(5), ..options("one") };
    let (report, ()) = tokio::join!(run(&etcd, usual), answers);
    assert_eq!((report.exit, cluster.primary().as_str()), (Exit::Done, "pg02"), "{report}");
}

#[tokio::test]
async fn an_address_at_which_another_agent_answers_refuses() {
    let (_process, etcd, cluster) = start().await;
    let own = redirect(&etcd, "pg01/proxy", "pg01/supervise").await;
    let words = refusal(&etcd, options("one"), "agent-address").await;
    let expected = "where pg01/proxy is registered; set api.supervise-listen";
    assert!(words.starts_with("pg01/supervise answers at") && words.contains(expected), "{words}");
    assert!(cluster.changes().is_empty() && !is_locked(&etcd).await);
    etcd.put_if(&[], &[own]).await.expect("etcd takes it");
    assert_eq!(run(&etcd, options("one")).await.exit, Exit::Done);
}

/// Its API closes each connection, because it has nothing to show.
#[tokio::test]
async fn an_agent_that_cannot_read_its_certificates_is_named_with_the_remedy() {
    let (_process, etcd, _cluster) = start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    register_at(&etcd, "app01/proxy", address.into()).await;
    tokio::spawn(async move {
        while let Ok((mut caller, _)) = listener.accept().await {
            // If something were unread, the caller would see a reset.
            let _ = caller.read(&mut [0; 1 << 14]).await;
        }
    });
    let report = run(&etcd, OperationOptions { dry_run: true, ..options("one") }).await;
    let words = told(&report, "agent-health", Severity::Refuse);
    let remedy = "cannot read its certificates; run on that machine: runuser -u postgres -- pgcm";
    assert!(words.says("app01/proxy cannot be reached") && words.says(remedy), "{words}");
}

#[tokio::test]
async fn a_certificate_that_ends_soon_is_told() {
    let (_process, etcd, cluster) = start().await;
    cluster.degrade("app01/proxy", "certificate");
    let report = run(&etcd, options("one")).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert_eq!(told(&report, "certificate", Severity::Warn), "certificate: told to be degraded");
}

/// Registers `agent` at the address of `other`; returns what was there.
pub(crate) async fn redirect(etcd: &Store, agent: &str, other: &str) -> Put {
    let (_, there) = registered(etcd, other).await;
    register_at(etcd, agent, there["api"].clone()).await
}

/// Registers `agent` at `address`; returns what was there.
pub(crate) async fn register_at(etcd: &Store, agent: &str, address: Value) -> Put {
    let (own, mut changed) = registered(etcd, agent).await;
    changed["api"] = address;
    put(etcd, &own.key, &changed.to_string()).await;
    own
}

async fn registered(etcd: &Store, agent: &str) -> (Put, Value) {
    let entry = etcd.get(&format!("/agents/{agent}")).await.expect("etcd").expect("registered");
    let value = serde_json::from_str(&entry.value).expect("JSON");
    (Put::new(entry.key, entry.value), value)
}

#[tokio::test]
async fn a_view_that_cannot_be_read_and_an_agent_of_no_known_kind_refuse() {
    let (_process, etcd, cluster) = start().await;
    cluster.calls_itself("app01/proxy", "toaster");
    let (_, agent) = registered(&etcd, "app01/proxy").await;
    let endpoints = vec![agent["api"].as_str().expect("an address").to_owned()];
    let named = OperationOptions { endpoints, dry_run: true, ..options("one") };
    let words = told(&run(&etcd, named).await, "agent-kind", Severity::Refuse);
    assert!(words.contains("`toaster`") && words.contains("failover.endpoints"), "{words}");
    put(&etcd, "/cluster", "nonsense").await;
    let report = run(&etcd, OperationOptions { dry_run: true, ..options("one") }).await;
    let words = told(&report, "no-primary", Severity::Refuse);
    assert!(
        words.says("/cluster in etcd cannot be read") && words.says("supervise will rewrite it"),
        "{words}"
    );
}

/// The registration of a proxy on app01 that listens at `api`.
pub(crate) fn app01(api: &str) -> Registration {
    let (host, api) = ("app01".into(), api.parse().expect("an address"));
    Registration { host, kind: AgentKind::Proxy, api, version: "1".into(), postgres: None }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_machines_of_one_name_each_refuse_until_one_is_gone() {
    let server = start_etcd().await;
    let ttl = Duration::from_secs(2);
    let (mut agents, mut switches) = (Vec::new(), Vec::new());
    for api in ["10.0.0.5:8081", "10.0.0.6:8081"] {
        let registration = app01(api);
        let stop = CancellationToken::new();
        let switch = stop.clone();
        let (duplicate, seen) = watch::channel(None);
        let (etcd, api) = (server.client(), watch::channel(registration.api.ip()).1);
        let addresses = Addresses { api, postgres: None };
        let (own, registration) = watch::channel(registration);
        tokio::spawn(register::run(etcd, own, addresses, ttl, duplicate, stop, discard()));
        agents.push(DuplicateName { own: registration, duplicate: seen, ttl });
        switches.push(switch);
    }
    let seen_by = async |agent: &DuplicateName| {
        agent.finding().map(|it| (it.check.clone(), it.severity, it.to_string()))
    };
    for (agent, other) in agents.iter().zip(["10.0.0.6:8081", "10.0.0.5:8081"]) {
        let (check, severity, words) =
            eventually("it is told of the other", || seen_by(agent)).await;
        assert_eq!((check.name(), severity), ("agent-name", Severity::Refuse));
        assert!(words.contains(other) && words.says("its own `name` in [node]"), "{words}");
        let verdict = async || agent.component().map(|it| it.verdict);
        eventually("its health says so", async || equal(verdict().await, Some(Verdict::Degraded)))
            .await;
    }
    switches[1].cancel();
    let alone = || async { seen_by(&agents[0]).await.is_none() };
    eventually("it is alone with its name", alone).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registration_is_under_a_lease_and_heals_and_goes_with_its_agent() {
    let server = start_etcd().await;
    let etcd = server.client();
    let registration = app01("127.0.0.1:8081");
    let key = registration.key();
    let stop = CancellationToken::new();
    let switch = stop.clone();
    let ttl = Duration::from_secs(2);
    let (nobody, _) = watch::channel(None);
    let (address, seen) = watch::channel(registration.api.ip());
    let own = watch::Sender::new(registration.clone());
    let seen = Addresses { api: seen, postgres: None };
    let run = register::run(Arc::clone(&etcd), own, seen, ttl, nobody, stop, discard());
    let task = tokio::spawn(run);
    let (etcd, key) = (&etcd, key.as_str());
    let entry = || async move { etcd.get(key).await.expect("done") };
    let first = eventually("it is registered", entry).await;
    assert_ne!(first.lease, None);
    assert_eq!(serde_json::from_str::<Registration>(&first.value).expect("done"), registration);
    etcd.backend().revoke(first.lease.unwrap()).await.expect("done");
    eventually("a lost lease is replaced", || async {
        entry().await.is_some_and(|found| found.lease != first.lease)
    })
    .await;
    put(etcd, key, "nonsense").await;
    eventually("an overwritten key heals", || async {
        entry().await.is_some_and(|found| found.value == first.value)
    })
    .await;
    address.send_replace([10, 0, 0, 7].into());
    eventually("a new address of the machine is registered", || async {
        entry().await.is_some_and(|found| found.value.contains("10.0.0.7:8081"))
    })
    .await;
    switch.cancel();
    task.await.expect("done");
    assert_eq!(entry().await, None);
}
