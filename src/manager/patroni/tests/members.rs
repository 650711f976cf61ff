//! Settings, tags and members as Patroni reads them.

use pgcm_testing::Says;

use super::*;
use crate::manager::patroni::answers::Own;

#[test]
fn modes_in_quotes_are_off() {
    let off = dynamic(r#"{"synchronous_mode": "off", "failsafe_mode": "false"}"#);
    let found = obstacles::of_cluster(&cluster(), &off, "pg01", Some("pg02"));
    assert_eq!(found.iter().map(|it| it.check.name()).collect::<Vec<_>>(), ["failsafe-mode"]);
    let members = observation(&cluster(), &off).members;
    let roles: Vec<_> = members.iter().map(|it| (it.is_asynchronous, it.is_potential)).collect();
    assert_eq!(roles, [(false, false), (true, false), (true, false)]);
    assert!(dynamic(r#"{"synchronous_mode": "Quorum"}"#).is_synchronous());
    assert!(dynamic(r#"{"loop_wait": "30"}"#).answers_within() > Duration::from_secs(60));
}

#[test]
fn a_member_with_odd_values_hides_no_other() {
    let odd = json!({"name": "ext", "role": "replica", "state": "running", "api_url": null, "host": 5, "port": 99_999, "tags": null});
    let cluster = json!({"members": [{"name": "pg01", "role": "leader"}, odd], "pause": null});
    let seen = observation(&serde_json::from_value(cluster).expect("readable"), &dynamic("{}"));
    assert!(seen.is_primary("pg01"));
    assert!(seen.members[1].unfit.as_ref().is_some_and(|why| why.says("no api_url")));
}

#[test]
fn a_leader_whose_promotion_has_not_ended_is_the_leader() {
    let cluster = json!({"members": [{"name": "pg02", "role": "promoted", "state": "running"}]});
    let seen = observation(&serde_json::from_value(cluster).expect("readable"), &dynamic("{}"));
    assert!(seen.is_primary("pg02"));
}

#[test]
fn the_site_of_a_standby_decides_whether_it_can_be_synchronous_before_and_after_a_move() {
    for (mode, sites, now, afterwards) in [
        ("any", ["a", "a", "b"], true, true),
        ("balanced", ["a", "b", ""], true, true),
        ("local_only", ["a", "a", "b"], false, false),
        ("local_only", ["", "a", "b"], true, false),
        ("Remote_Only", ["a", "b", "a"], false, true),
        ("remote_only", ["a", "b", "b"], true, false),
        ("remote_only", ["a", "b", ""], false, false),
        ("prefer_local", ["a", "a", "b"], true, true),
        ("prefer_local", ["a", "a", ""], false, false),
    ] {
        let mut cluster = cluster();
        cluster.members.iter_mut().zip(sites).for_each(|(it, site)| it.site = site.to_owned());
        let config = json!({"synchronous_mode": true, "synchronous_cross_site": mode});
        let seen = observation(&cluster, &dynamic(&config.to_string())).members;
        assert!(seen[0].unfit.is_none() && !seen[1].is_never_synchronous, "{mode} {sites:?}");
        assert_eq!(
            [seen[2].is_potential, seen[2].unfit.is_none(), !seen[2].is_never_synchronous],
            [now, now, afterwards],
            "{mode} {sites:?}"
        );
    }
}

#[test]
fn a_standby_confirms_commits_only_while_the_primary_sees_it() {
    let row = |name, state, sync_state| json!({"application_name": name, "state": state, "sync_state": sync_state});
    for (rows, expected) in [
        (json!(null), false),
        (json!([row("pg02", "streaming", "async"), row("barman", "streaming", "sync")]), false),
        (json!([row("pg02", "catchup", "sync")]), false),
        (json!([row("pg02", "backup", "async"), row("pg02", "streaming", "sync")]), true),
    ] {
        let own = Own { replication: rows.clone(), ..Own::default() };
        assert_eq!(own.is_confirmed_by("pg02"), expected, "{rows}");
    }
}

#[test]
fn doctor_is_told_of_elections_that_are_put_off() {
    assert!(obstacles::deferred_elections(&dynamic(r#"{"primary_race_backoff": 0}"#)).is_none());
    let found =
        obstacles::deferred_elections(&dynamic(r#"{"primary_race_backoff": 60, "loop_wait": 5}"#));
    assert!(found.expect("a suggestion").to_string().says("at least 5 s"));
}

#[test]
fn each_tag_has_its_effect() {
    let third = |tags: serde_json::Value| {
        let mut cluster = cluster();
        cluster.members[2].tags = serde_json::from_value(tags).expect("tags");
        let seen =
            observation(&cluster, &dynamic(r#"{"synchronous_mode": true}"#)).members.remove(2);
        (seen.unfit.is_some(), seen.is_potential, seen.is_detached, seen.priority)
    };
    assert_eq!(
        third(json!({"nostream": "false", "failover_priority": "3"})),
        (false, true, false, 3)
    );
    assert_eq!(third(json!({"nostream": "on"})), (true, false, true, 1));
    assert_eq!(third(json!({"failover_priority": "0"})), (true, false, false, 0));
    assert_eq!(third(json!({"sync_priority": "0"})), (false, false, false, 1));
    assert_eq!(third(json!({"sync_priority": 0, "nosync": false})), (false, true, false, 1));
}

#[test]
fn a_member_that_is_never_promoted_can_be_synchronous_unless_it_has_nosync() {
    for has_nosync in [false, true] {
        let mut cluster = cluster();
        let tags = json!({"nofailover": true, "nosync": has_nosync});
        cluster.members[2].tags = serde_json::from_value(tags).expect("tags");
        let seen = observation(&cluster, &dynamic(r#"{"synchronous_mode": true}"#));
        assert_eq!(seen.members[2].is_never_synchronous, has_nosync);
    }
}

#[test]
fn a_target_that_patroni_would_not_promote_is_found_before_the_pause() {
    let own = |text: serde_json::Value| serde_json::from_value::<Own>(text).expect("an answer");
    assert_eq!(obstacles::watchdog("pg02", &own(json!({}))), None);
    let failed = obstacles::watchdog("pg02", &own(json!({"watchdog_failed": true})));
    assert_eq!(failed.map(|it| it.severity), Some(Severity::Refuse));
    let target = &cluster().members[1];
    let at_url = |text| obstacles::api_url(target, &Ok(own(text))).map(|it| it.severity);
    assert_eq!(at_url(json!({"role": "replica", "patroni": {"name": "pg02"}})), None);
    assert_eq!(at_url(json!({"role": "master"})), Some(Severity::Refuse));
    assert_eq!(
        at_url(json!({"role": "replica", "patroni": {"name": "pg03"}})),
        Some(Severity::Refuse)
    );
    let config = r#"{"synchronous_mode": true, "failsafe_mode": true, "postgresql": {"pre_promote": "fence"}}"#;
    let found = obstacles::of_cluster(&cluster(), &dynamic(config), "pg01", Some("pg02"));
    assert!(
        matches!(&found[..], [one] if one.to_string().says("pre_promote on pg02")),
        "{found:?}"
    );
}

#[test]
fn standbys_that_are_too_far_behind_for_patroni_could_not_take_over() {
    let found = |config: &str, behind: [u64; 2]| {
        let senders =
            [walsender("pg02", behind[0]), walsender("pg03", behind[1]), walsender("barman", 0)];
        let seen = observation(&cluster(), &dynamic(config));
        crate::checks::replication::too_far_behind(&seen, &senders)
    };
    let far = found("{}", [3 << 20, 2 << 20]).expect("the default is 1 MB");
    assert!(far.message.says("even pg03 lacks 2048 kB"), "{far}");
    assert_eq!(found("{}", [3 << 20, 1 << 20]), None);
    assert_eq!(found(r#"{"maximum_lag_on_failover": "33554432"}"#, [3 << 20; 2]), None);
    assert_eq!(found(r#"{"synchronous_mode": true}"#, [3 << 20; 2]), None);
}
