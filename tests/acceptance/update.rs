//! An update from the package of the last release, one machine after the other, while clients commit.
//!
//! `make update` boots the cluster with the old programs, and puts both packages into `target/update`.

use serde_json::Value;

use crate::{
    CLIENTS,
    docker::{
        cluster::{Cluster, MACHINES},
        load::Load,
    },
};

/// Installs `old` or `new`, which restarts the agents. Returns what `pgcm --version` prints then.
async fn install(cluster: &Cluster, machine: &str, package: &str) -> String {
    cluster.install(machine, &format!("target/update/{package}.deb"), "/root/pgcm.deb").await;
    cluster.exec(machine, &["dpkg", "--force-confold", "--install", "/root/pgcm.deb"]).await.done();
    cluster.becomes_whole().await;
    cluster.exec(machine, &["pgcm", "--version"]).await.done().trim().to_owned()
}

/// Lets the `pgcm` of `machine` move the primary.
async fn fail_over(cluster: &Cluster, machine: &str, load: &Load) {
    let before = cluster.primary().await;
    cluster.fails_over_from(machine, &[]).await;
    load.flows().await;
    cluster.becomes_whole().await;
    let after = cluster.primary().await;
    println!("pgcm of {machine} moved the primary from {before} to {after}");
    assert_ne!(after, before);
}

/// The entries as the `pgcm` of `machine` gives them, and their text.
async fn history(cluster: &Cluster, machine: &str) -> (Vec<Value>, String) {
    let json = ["pgcm", "history", "--last", "100", "--output", "json"];
    let entries = serde_json::from_str(&cluster.exec(machine, &json).await.done()).unwrap();
    let text = cluster.exec(machine, &json[..4]).await;
    assert_eq!(text.text(), text.stdout, "{machine} cannot read every entry");
    (entries, text.done())
}

#[tokio::test]
#[ignore = "needs two packages; `make update` runs it"]
async fn an_update_with_failovers_between_mixed_versions_costs_no_error_and_no_history() {
    let cluster = Cluster::whole().await;
    let mut old_version = String::new();
    for machine in MACHINES {
        old_version = install(&cluster, machine, "old").await;
    }
    let load = Load::start(&cluster, CLIENTS).await;
    load.every_client_commits().await;
    fail_over(&cluster, "app01", &load).await;
    let (old_entries, old_text) = history(&cluster, "app01").await;
    assert!(old_entries.iter().any(|entry| entry["change"]["outcome"] == "done"), "{old_text}");

    // pg01 is updated first and app01 last. So until then, one has the new `pgcm` and one the old.
    for machine in MACHINES {
        let version = install(&cluster, machine, "new").await;
        println!("{machine}: {old_version} became {version}");
        assert_ne!(version, old_version);
        for coordinator in ["pg01", "app01"] {
            fail_over(&cluster, coordinator, &load).await;
            history(&cluster, coordinator).await;
        }
    }

    let seen = load.stop_without_errors("update").await;
    assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
    let (entries, text) = history(&cluster, "app01").await;
    println!("{} old entries, {} now:\n{text}", old_entries.len(), entries.len());
    for old in &old_entries {
        let new = entries.iter().find(|new| new["key"] == old["key"]);
        let new = new.unwrap_or_else(|| panic!("the entry {old} is missing"));
        // A newer pgcm may print more keys.
        for (key, value) in old["change"].as_object().unwrap() {
            assert_eq!(new["change"].get(key), Some(value), "{key} of {}", old["key"]);
        }
    }
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let lines: Vec<_> = text.lines().map(words).collect();
    for old in old_text.lines() {
        assert!(lines.contains(&words(old)), "{old} is missing in:\n{text}");
    }
}
