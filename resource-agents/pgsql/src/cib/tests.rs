use super::*;

/// A node for tests, online, with the given attributes.
pub(crate) fn node(name: &str, transient: &[(&str, &str)], data_status: Option<&str>) -> Node {
    let names = Names::of("Postgresql");
    Node {
        id: name.trim_start_matches("pg").to_owned(),
        name: name.to_owned(),
        online: true,
        expected: true,
        is_remote: false,
        transient: transient
            .iter()
            .map(|&(key, value)| {
                let key = match key {
                    "status" => names.status.clone(),
                    "score" => names.score.clone(),
                    "address" => names.address.clone(),
                    "shutdown-lsn" => names.shutdown_lsn.clone(),
                    other => panic!("no attribute {other}"),
                };
                (key, value.to_owned())
            })
            .collect(),
        permanent: data_status
            .map(|value| (names.data_status, value.to_owned()))
            .into_iter()
            .collect(),
        preferences: BTreeMap::new(),
        target_of: BTreeSet::new(),
        promotes: BTreeSet::new(),
    }
}

pub(crate) fn cib(nodes: Vec<Node>) -> Cib {
    let nodes = nodes.into_iter().map(|node| (node.name.clone(), node)).collect();
    Cib { nodes, fences: true, ..Cib::default() }
}

#[test]
fn whoever_takes_writes_beside_the_primary_is_stale() {
    let names = Names::of("Postgresql");
    let primary = |data| node("pg01", &[("status", "PRI")], data);
    let stale = |own, data| {
        let cib = cib(vec![primary(data), node("pg02", &[("status", "HS:sync")], own)]);
        cib.primary_instead_of("pg02", &names).is_some()
    };
    for own in [None, Some("DISCONNECT"), Some("STREAMING|QUORUM"), Some("STREAMING|SYNC")] {
        assert!(stale(own, Some("LATEST")), "{own:?}");
    }
    // Pacemaker promoted it: it ended the old primary's claim, and keeps its own until its first monitor.
    assert!(!stale(Some("STREAMING|SYNC"), Some("DISCONNECT")));
    assert!(!stale(Some("LATEST"), Some("LATEST")), "neither of two yields");
}

#[test]
fn two_primaries_are_none() {
    let names = Names::of("Postgresql");
    let nodes = ["pg01", "pg02"].map(|name| node(name, &[("status", "PRI")], None));
    assert_eq!(cib(nodes.into()).primary_other_than("pg03", &names), None);
}

#[test]
fn the_highest_score_that_allows_promotion_is_next() {
    let names = Names::of("Postgresql");
    let mut cib = cib(vec![
        node("pg01", &[("score", "1000")], None),
        node("pg02", &[("score", "-INFINITY")], None),
        node("pg03", &[("score", "100")], None),
        node("pg04", &[("score", "10")], None),
        node("pg05", &[("score", "100")], None),
    ]);
    let next = |cib: &Cib| {
        let next = cib.promotable_other_than("pg01", &names);
        next.iter().map(|node| node.name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(next(&cib), ["pg03", "pg05"]);
    for banned in ["pg03", "pg05"] {
        let node = cib.nodes.get_mut(banned).expect("there");
        node.preferences.insert("Postgresql".to_owned(), -INFINITY);
    }
    assert_eq!(next(&cib), ["pg04"]);
}
