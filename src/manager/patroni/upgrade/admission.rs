//! What an upgrade adds to Patroni's dynamic configuration so that the clusters can replicate, and how that is undone. No IO.

use serde_json::{Value, json};

use crate::manager::{
    patroni::{
        roles::{RULES, is_list},
        upgrade::changes::{Change, at, change, merged},
    },
    upgrade::{RULE_MARK, Settings},
};

/// The key of the dynamic configuration that has the values from before [`admitted`].
pub(super) const BEFORE: &str = "pgcm-upgrade";
/// Patroni takes these only from its dynamic configuration, and they win over `ALTER SYSTEM`.
pub(super) const DYNAMIC: [&str; 4] =
    ["max_replication_slots", "max_wal_senders", "max_worker_processes", "wal_level"];

pub(super) fn is_our_rule(rule: &str) -> bool {
    rule.ends_with(RULE_MARK)
}

/// The changes that make `rules` the first ones, and the only ones of pgcm, in each list of the `dynamic` configuration. A list
/// that the member's `own` files hide gets none.
fn with_rules(dynamic: &Value, own: &Value, rules: &[String]) -> impl Iterator<Item = Change> {
    RULES.into_iter().filter_map(move |key| {
        let old = dynamic["postgresql"][key].as_array().filter(|it| !it.is_empty())?;
        let ours = if is_list(&own["postgresql"][key]) { &[] } else { rules };
        let others = old.iter().filter(|it| !it.as_str().is_some_and(is_our_rule)).cloned();
        Some(change(
            &["postgresql", key],
            Value::from_iter(ours.iter().map(|it| json!(it)).chain(others)),
        ))
    })
}

/// The patch that adds `rules` and `settings` to the `dynamic` configuration, and notes the values that it replaces.
pub(super) fn admitted(
    dynamic: &Value,
    own: &Value,
    rules: &[String],
    settings: &Settings,
) -> Value {
    let mut all = Vec::new();
    for (name, value) in settings {
        let path = ["postgresql", "parameters", name];
        if dynamic[BEFORE][name].is_null() {
            // Patroni drops a null, and pgcm must still know the name.
            all.push(change(&[BEFORE, name], json!([at(dynamic, &path)])));
        }
        all.push(change(&path, &**value));
    }
    if !settings.is_empty() && dynamic["postgresql"]["parameters"].is_null() {
        all.push(change(&[BEFORE, "parameters"], json!([])));
    }
    merged(all.into_iter().chain(with_rules(dynamic, own, rules)))
}

/// The patch that undoes [`admitted`]. `wal_level` stays if the cluster `needs_logical`.
pub(super) fn revoked(dynamic: &Value, needs_logical: bool) -> Value {
    let before = dynamic[BEFORE].as_object().cloned().unwrap_or_default();
    let mut restored = serde_json::Map::new();
    for name in DYNAMIC.into_iter().filter(|it| *it != "wal_level" || !needs_logical) {
        restored.extend(before.get(name).map(|old| (name.to_owned(), old[0].clone())));
    }
    let mut now = dynamic["postgresql"]["parameters"].as_object().into_iter().flatten();
    let is_only_ours =
        before.contains_key("parameters") && now.all(|(name, _)| restored.contains_key(name));
    let mut all = vec![change(&[BEFORE], Value::Null)];
    if !restored.is_empty() {
        all.push(change(&["postgresql", "parameters"], (!is_only_ours).then_some(restored)));
    }
    merged(all.into_iter().chain(with_rules(dynamic, &Value::Null, &[])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::patroni::upgrade::changes::tests::{own, patched};

    #[test]
    fn each_list_of_rules_that_patroni_may_write_gets_ours() {
        let (ours, theirs) = (format!("host all a all reject{RULE_MARK}"), "local all all peer");
        let shared = json!({"postgresql": {"pg_hba": [theirs], "pg_hba_primary": [theirs], "pg_hba_replica": [theirs]}});
        let own = json!({"postgresql": {"pg_hba_replica": [theirs]}});
        assert_eq!(
            admitted(&shared, &own, std::slice::from_ref(&ours), &Settings::new())["postgresql"],
            json!({"pg_hba": [ours, theirs], "pg_hba_primary": [ours, theirs], "pg_hba_replica": [theirs]})
        );
    }

    #[test]
    fn what_was_admitted_twice_is_revoked_whole() {
        let rules = [format!("host all a all reject{RULE_MARK}")];
        let settings = Settings::from([
            ("wal_level".into(), "logical".into()),
            ("max_wal_senders".into(), "20".into()),
        ]);
        for before in [
            json!({"postgresql": {"use_slots": true}}),
            json!({"postgresql": {"pg_hba": ["local all all peer"], "parameters": {"max_wal_senders": 5}}}),
            json!({"postgresql": {"pg_hba_primary": ["local all all peer"], "pg_hba_replica": []}}),
        ] {
            let once = patched(&before, admitted(&before, &own(), &rules, &settings));
            let twice = patched(&once, admitted(&once, &own(), &rules, &settings));
            assert_eq!(
                (&twice, &twice["postgresql"]["parameters"]["wal_level"]),
                (&once, &json!("logical"))
            );
            assert_eq!(patched(&twice, revoked(&twice, false)), before);
            assert_eq!(patched(&before, revoked(&before, false)), before);
            assert_eq!(
                patched(&twice, revoked(&twice, true))["postgresql"]["parameters"]["wal_level"],
                "logical"
            );
        }
    }
}
