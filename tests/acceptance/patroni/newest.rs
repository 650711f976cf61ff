//! Settings that Patroni has from version 5 on. These tests need `DEBIAN=sid`.

use pgcm_testing::{Says, eventually};
use serde_json::{Value, json};

use super::{asynchronous::asynchronous, members_use, patch, pause};
use crate::{
    docker::cluster::{Cluster, NODES, others},
    flowing_load,
    planned::move_under_load,
};

/// What Patroni logs while it puts off an election.
const DEFERRED: &str = "seconds until leader race";

#[tokio::test]
async fn a_planned_failover_does_not_wait_for_the_backoff_and_doctor_says_what_does() {
    let cluster = Cluster::whole().await;
    let _usual = cluster.afterwards("pg01", &patch(&json!({"primary_race_backoff": null})));
    cluster.shell("pg01", &patch(&json!({"primary_race_backoff": 60}))).await;
    members_use(&cluster, "/primary_race_backoff", &json!(60)).await;
    let begun = cluster.shell("pg01", "date +@%s").await;
    move_under_load(&cluster, "with primary_race_backoff").await;
    for node in NODES {
        let log = format!("journalctl --unit patroni --since {}", begun.trim());
        let log = cluster.shell(node, &log).await;
        assert!(log.contains("no action") && !log.contains(DEFERRED), "{node}: {log}");
    }
    let doctor = cluster.exec("app01", &["pgcm", "doctor"]).await;
    assert!(doctor.text().says("Patroni puts off each election"), "{doctor}");
}

#[tokio::test]
async fn the_primary_moves_only_to_a_site_whose_standby_can_be_synchronous() {
    let cluster = Cluster::whole().await;
    let (far, mut put_back) = (cluster.primary().await, Vec::new());
    // Patroni reads its site only when it starts.
    let edit =
        |script| format!("sed -i '{script}' /etc/patroni/config.yml; systemctl restart patroni");
    for node in others(far) {
        put_back.push(cluster.afterwards(node, &edit("/^site:/d")));
        cluster.shell(node, &edit("1i site: near")).await;
        cluster.becomes_whole().await;
    }
    move_under_load(&cluster, "to the site").await;
    let _any = cluster.afterwards("pg01", &patch(&json!({"synchronous_cross_site": null})));
    cluster.shell("pg01", &patch(&json!({"synchronous_cross_site": "local_only"}))).await;
    members_use(&cluster, "/synchronous_cross_site", &json!("local_only")).await;

    let primary = cluster.primary().await;
    let near = NODES.into_iter().find(|it| ![far, primary].contains(it)).unwrap();
    let load = flowing_load(&cluster).await;
    eventually("pgcm refuses the other site before it changes anything", async || {
        let tried =
            cluster.exec("app01", &["pgcm", "failover", "--dry-run", "--target", far]).await;
        (tried.status == 4 && tried.text().says("synchronous_cross_site keeps it"))
            .then_some(())
            .ok_or(tried.to_string())
    })
    .await;
    let report = cluster.fails_over(&[]).await;
    load.flows().await;
    let seen = load.stop_without_errors("within one site").await;
    assert_eq!((cluster.primary().await, seen.lost(&cluster).await), (near, 0), "{report}");
}

#[tokio::test]
async fn no_client_meets_the_settings_of_a_standby_on_the_new_primary() {
    let cluster = Cluster::whole().await;
    let roles = |primary: Value, replica: Value| {
        patch(
            &json!({"postgresql": {"parameters_primary": primary, "parameters_replica": replica}}),
        )
    };
    let _alike = cluster.afterwards("pg01", &roles(Value::Null, Value::Null));
    cluster.shell("pg01", &roles(json!({"app.writes": true}), json!({"app.writes": false}))).await;
    members_use(&cluster, "/postgresql/parameters_primary/app.writes", &json!(true)).await;
    let alter = |change: &str| {
        format!(
            "psql -X postgresql://app:app@127.0.0.1:6432/app -c 'CREATE TABLE IF NOT EXISTS acknowledged (id text PRIMARY KEY)' \
             -c 'ALTER TABLE acknowledged {change}'"
        )
    };
    let _unchecked = cluster.afterwards("app01", &alter("DROP CONSTRAINT writes"));
    let add =
        alter("ADD CONSTRAINT writes CHECK (current_setting($$app.writes$$)::bool) NOT VALID");
    cluster.shell("app01", &add).await;

    let begun = cluster.shell("pg01", "date +@%s").await;
    move_under_load(&cluster, "with settings for each role").await;
    is_writable_as_soon_as_it_is_back(&cluster).await;
    // Without a standby to wait for, nothing else holds clients or wakes Patroni.
    let _synchronous = asynchronous(&cluster).await;
    move_under_load(&cluster, "with settings for each role, asynchronous").await;

    // Nobody holds clients in a crash. They may lose their connection, but no write may fail on the new primary.
    let _patient = cluster.afterwards("pg01", &patch(&json!({"primary_start_timeout": null})));
    cluster.shell("pg01", &patch(&json!({"primary_start_timeout": 0}))).await;
    members_use(&cluster, "/primary_start_timeout", &json!(0)).await;
    crash_without_a_refused_write(&cluster, "CONT").await;
    // While the old primary's supervise is silent, proxies look for the new primary themselves.
    crash_without_a_refused_write(&cluster, "STOP").await;
    for node in NODES {
        let log = cluster
            .shell(node, &format!("journalctl --unit pgcm-supervise --since {}", begun.trim()))
            .await;
        assert!(
            log.contains("publish.primary") && !log.contains("publish.settings.late"),
            "{node}: {log}"
        );
    }
}

/// A primary that restarts has its settings already, so proxies need not wait for Patroni or for the next poll.
async fn is_writable_as_soon_as_it_is_back(cluster: &Cluster) {
    let (primary, resume) = (cluster.primary().await, pause(cluster).await);
    let restart = r#"set -e
        data=$(echo /var/lib/postgresql/*/main); bin=$(dirname $(cut -d ' ' -f 1 $data/postmaster.opts))
        status() { curl -so /dev/null -w '%{http_code}' http://$(hostname):9446/$1; }
        cd /; runuser -u postgres -- $bin/pg_ctl -D $data stop >&2
        for _ in $(seq 300); do [ $(status primary) = 503 ] && break; sleep 0.1; done
        status primary; echo
        runuser -u postgres -- $bin/pg_ctl -D $data -l /tmp/restart.log restart >&2
        status writable"#;
    assert_eq!(cluster.shell(primary, restart).await.trim(), "503\n200");
    drop(resume);
    cluster.becomes_whole().await;
}

/// Sends `signal` to the primary's supervise, and ends its Postgres under load.
async fn crash_without_a_refused_write(cluster: &Cluster, signal: &str) {
    let send = |signal| format!("systemctl kill --kill-whom=main --signal={signal} pgcm-supervise");
    let (old, load) = (cluster.primary().await, flowing_load(cluster).await);
    let thaw = cluster.afterwards(old, &send("CONT"));
    cluster.shell(old, &send(signal)).await;
    let first_yes = format!(
        "timeout 120 sh -c 'while :; do for node in {}; do curl -sfo /dev/null http://$node:9446/writable && \
         exec psql -XAt postgresql://app:app@$node/app -c \"SHOW app.writes\"; done; done'",
        Vec::from_iter(others(old)).join(" ")
    );
    let crash = "kill -QUIT $(head -n 1 /var/lib/postgresql/*/main/postmaster.pid)";
    let (writes, _) = tokio::join!(cluster.shell("app01", &first_yes), cluster.shell(old, crash));
    assert_eq!(writes.trim(), "True", "when supervise first calls the new primary writable");
    cluster.has_other_primary_than(old).await;
    load.flows().await;
    let seen = load.stop_and_print(&format!("with settings for each role, crash, {signal}")).await;
    assert!(!seen.errors.iter().any(|it| it.contains("check constraint")), "{:?}", seen.errors);
    drop(thaw);
    cluster.becomes_whole().await;
}
