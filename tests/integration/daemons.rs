//! `pgcm supervise` and `pgcm proxy` as they are run: what wakes them, and what they write into etcd.

use std::{fs, os::unix::fs::FileExt, time::Duration};

use pgcm::{
    model::cluster::{CLUSTER, MASTER},
    pgbouncer::exclusive,
    store::Store,
};
use pgcm_system::poke::{self, Urgency};
use pgcm_testing::equal;

use crate::{
    support::{
        certificates,
        daemon::{Daemon, postgres_section, say, start_configured, supervise, tools},
        etcd::start_etcd,
        eventually,
        pgbouncer::start_unrouted,
        pgcm::Pgcm,
        postgres::{start_postgres, start_standby},
        stage::HEALTHY,
    },
    web::proxy,
};

/// The published address of the primary.
async fn master(etcd: &Store) -> Option<String> {
    etcd.get(MASTER).await.expect("etcd answers").map(|entry| entry.value)
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_clusters_on_a_machine_each_hears_its_wake_ups() {
    // The units create it.
    fs::create_dir_all(exclusive::DIRECTORY).expect("created");
    let postgres = start_postgres().await;
    let mut clusters = Vec::new();
    for resource in ["Orders", "Reports"] {
        let (server, tools) = (start_etcd().await, tools());
        say(&tools, &HEALTHY.replace("Postgresql", resource));
        let sections = format!(
            "[pacemaker]\nresource = \"{resource}\"\npoll-interval = \"10m\"\n{}",
            postgres_section(&postgres)
        );
        let supervise = Daemon::start("supervise", &server, &sections, tools.path());
        let etcd = server.client();
        eventually("it is published", async || master(&etcd).await.is_some()).await;
        // Only a wake-up brings it back before the next poll.
        server.etcdctl("del /postgres/master");
        clusters.push((etcd, supervise, server, tools));
    }
    poke::poke_all(Urgency::Now).expect("both listen");
    for (etcd, ..) in &clusters {
        eventually("it is published again", async || master(etcd).await.is_some()).await;
    }
}

/// Without compaction etcd keeps every value. When it is full, no new primary can be published.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_cluster_writes_less_than_100_kb_an_hour_into_etcd() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let _standby = start_standby(&postgres, "pg02").await;
    let pgbouncer = start_unrouted("").await;
    let _proxy = proxy(&server, &pgbouncer).await;
    let _supervise = supervise(&server, &postgres, &tools).await;
    let etcd = server.client();
    let agents = async || etcd.get_prefix("/agents/").await.expect("etcd answers").entries.len();
    eventually("both are registered", async || agents().await == 2).await;
    // A standby that was just found may serve readers from the second poll on.
    let has_readers = async || {
        let view = etcd.get(CLUSTER).await.expect("etcd answers");
        view.is_some_and(|entry| entry.value.contains("readers"))
    };
    eventually("the standby may serve readers", has_readers).await;
    // Postgres writes a little by itself. If a slow standby lags then, that is a change, and the test begins again.
    eventually("nothing is written for long enough", async || {
        server.etcdctl("del /postgres/master");
        eventually("the view is written", async || master(&etcd).await.is_some()).await;
        let before = etcd.get_all(&[MASTER, CLUSTER]).await.expect("etcd answers");
        let sizes = before.entries.iter().map(|entry| entry.key.len() + entry.value.len());
        let bytes = u32::try_from(sizes.sum::<usize>()).expect("a short view");
        // At 100 kB an hour, the next write may come after this time.
        tokio::time::sleep(HOUR * bytes / 100_000).await;
        equal(etcd.get_all(&[MASTER, CLUSTER]).await.expect("etcd answers"), before)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_with_a_new_address_is_published_there_without_a_restart() {
    // The tests have a container of their own. Other tests read the file, so its old lines stay in place.
    const HOSTS: &str = "/etc/hosts";
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    say(&tools, &HEALTHY.replace("\"pg01\"", "\"moving\""));
    let hosts = fs::File::options().write(true).open(HOSTS).expect("writable");
    let length = hosts.metadata().expect("a file").len();
    // This machine has none of these addresses, so pgcm looks for another one.
    let name_leads_to = |address: &str| {
        hosts.write_all_at(format!("\n{address} moving\n").as_bytes(), length).expect("writable");
    };
    name_leads_to("203.0.113.1");
    let sections = format!(
        "[node]\nname = \"moving\"\naddress = \"\"\n[api]\nregistration-ttl = \"2s\"\n{}",
        postgres_section(&postgres)
    );
    let _supervise = Daemon::start("supervise", &server, &sections, tools.path());
    let etcd = server.client();
    for address in ["203.0.113.1", "203.0.113.2"] {
        name_leads_to(address);
        let is_published = async || equal(master(&etcd).await.unwrap_or_default(), address);
        eventually(address, is_published).await;
        // As a standby, it would be published there by the primary.
        let expected = format!("\"postgres\":\"{address}\"");
        let is_registered = async || {
            let agent = etcd.get("/agents/moving/supervise").await.expect("etcd answers");
            agent.is_some_and(|entry| entry.value.contains(&expected))
        };
        eventually(&expected, is_registered).await;
    }
    hosts.set_len(length).expect("writable");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_with_an_ipv6_address_is_asked_there() {
    let (server, dir) = (start_etcd().await, tempfile::tempdir().expect("a directory"));
    let text = format!(
        "[node]\nname = \"app01\"\naddress = \"::1/128\"\n[etcd]\nendpoints = [\"{}\"]\n\
         [pgbouncer]\nadmin-sockets = []\n[web]\nproxy-listen = \"\"\n\
         [api]\nsupervise-listen = \"[::]:8080\"\nproxy-listen = \"[::]:0\"\n{}",
        server.url(),
        certificates::settings(dir.path(), "app01")
    );
    let _proxy = start_configured("proxy", dir.path(), &text);
    let pgcm = Pgcm::new(&server);
    let answers = async || {
        let (_, status, _) = pgcm.run(&["status", "--output", "json"]);
        let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
        let agent = &status["agents"][0];
        let is_there = agent["api"].as_str().is_some_and(|api| api.starts_with("[::1]:"));
        is_there && agent["error"].is_null()
    };
    eventually("it answers", answers).await;
}
