//! Each cluster manager and each store stays in its room, so the users of one never hear of the other.

use std::time::Duration;

use pgcm::{
    config::Manager,
    manager::profile::{self, Advice},
};

use crate::source::{self, File};

const OF_PACEMAKER: [&str; 7] =
    ["pacemaker", "corosync", "crm_", "crm ", "pcs ", "cibadmin", "ocf:"];
const OF_PATRONI: [&str; 1] = ["patroni"];

/// Where both are named.
const SHARED: [&str; 4] = [
    // Their settings.
    "config/",
    // The factory.
    "manager/mod.rs",
    "manager/profile.rs",
    // The names of their checks.
    "model/check.rs",
];

/// Names that scripts use, and the hidden commands that only a manager itself calls.
const KEPT: [&str; 4] =
    ["pacemaker_timeout_ms", "alias = ", "cli/before_stop.rs", "cli/resource_agent.rs"];

fn names(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| text.to_lowercase().contains(word))
}

#[test]
fn only_its_own_directory_names_a_manager() {
    for (room, words) in
        [("manager/pacemaker/", &OF_PACEMAKER[..]), ("manager/patroni/", &OF_PATRONI)]
    {
        let is_outside =
            |file: &File| !SHARED.iter().chain([&room]).any(|it| file.path.starts_with(it));
        let (outside, inside): (Vec<_>, Vec<_>) =
            source::below("src").into_iter().partition(is_outside);
        assert!(!source::lines(&inside, |line| names(line, words)).is_empty(), "{words:?}");
        let mut found = source::lines(&outside, |line| names(line, words));
        found.retain(|line| !KEPT.iter().any(|it| line.contains(it)));
        assert_eq!(found, [""; 0], "ask the manager's profile");
    }
}

#[test]
fn only_its_own_directory_and_the_factory_know_etcd() {
    let words = ["etcd_client", "etcd::", "EtcdOptions", "Etcd::new"];
    assert_eq!(outside(&["store/etcd/", "wiring.rs"], &words), [""; 0], "ask the Store");
}

#[test]
fn only_the_store_compares_revisions_and_names_leases() {
    let words = ["put_if(", "delete_if(", "Expect::", "LeaseId", "store.backend()"];
    assert_eq!(outside(&["store/"], &words), [""; 0], "give the Store a verb for it");
}

/// The lines that have one of the `words`, although they are not in one of the `rooms`.
fn outside(rooms: &[&str], words: &[&str]) -> Vec<String> {
    let is_inside = |file: &File| rooms.iter().any(|it| file.path.starts_with(it));
    let (inside, outside): (Vec<_>, Vec<_>) = source::below("src").into_iter().partition(is_inside);
    let has_word = |line: &str| words.iter().any(|it| line.contains(it));
    assert!(!source::lines(&inside, has_word).is_empty(), "{words:?}");
    source::lines(&outside, has_word)
}

#[test]
fn the_shared_crates_name_no_manager() {
    for dir in ["crates/postgres/src", "crates/system/src"] {
        let mut found = source::lines(&source::below(dir), |it| {
            names(it, &OF_PACEMAKER) || names(it, &OF_PATRONI)
        });
        // A query leaves out the sessions of Patroni.
        found.retain(|line| !line.contains("application_name"));
        assert_eq!(found, [""; 0]);
    }
}

#[test]
fn advice_is_that_of_the_manager_that_the_agents_report() {
    for (component, configured, own, other) in [
        ("patroni", Manager::Pacemaker, &OF_PATRONI[..], &OF_PACEMAKER[..]),
        ("quorum", Manager::Patroni, &OF_PACEMAKER, &OF_PATRONI),
    ] {
        let manager = profile::reported(["etcd", component].into_iter(), configured);
        for on in [Advice::Look, Advice::Failed("pg01"), Advice::RequestLeft(Duration::ZERO)] {
            let advice = manager.advice(on);
            assert!(names(&advice, own) && !names(&advice, other), "{advice}");
        }
    }
}
