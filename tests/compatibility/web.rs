//! What supervise and proxy serve over HTTP.

use std::collections::BTreeSet;

use pgcm::agent::supervise::{
    decision::{NotPublished, Refused},
    publish::Outcome,
};

use crate::{
    machine::{Daemon, Metric, metrics},
    release::{assert_kept, assert_listed},
};

#[test]
fn metrics_keep_their_names_types_and_labels() {
    let mut today = BTreeSet::new();
    for daemon in ["supervise", "proxy"] {
        for Metric { name, kind, help, labels } in metrics(daemon) {
            assert!(!help.is_empty(), "{name} is not explained");
            today.insert(format!("{daemon} {name} {kind}"));
            let labels = labels.iter().map(|(label, value)| format!("{label}={value}"));
            today.extend(labels.map(|label| format!("{daemon} {name} {label}")));
        }
    }
    // Without a cluster there is only one of these results.
    let results = [
        Outcome::Written,
        Outcome::Unchanged,
        Outcome::Held(NotPublished::NoQuorum),
        Outcome::Refused(Refused::SameTimeline { node: "pg02".to_owned(), timeline: 1 }),
        Outcome::Outrun,
        Outcome::Failed(String::new()),
    ];
    let begin = "supervise pgcm_primary_publish_total result=";
    if today.iter().any(|line| line.starts_with(begin)) {
        today.extend(results.map(|result| format!("{begin}{}", result.name())));
    }
    assert_listed("metrics.txt", &today);
}

#[test]
fn routes_answer_as_before() {
    let (supervise, proxy) = (Daemon::start("supervise"), Daemon::start("proxy"));
    assert_kept("http.txt", |release| {
        let broken = |line: String| {
            let [daemon, path, wanted] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("`{line}` is not DAEMON PATH STATUS")
            };
            let (status, body) = if daemon == "proxy" { &proxy } else { &supervise }.get(path);
            (status != wanted).then(|| format!("{line}: it answers {status} {body}"))
        };
        release.lines("http.txt").into_iter().filter_map(broken).collect()
    });
}
