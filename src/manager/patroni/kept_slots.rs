//! Patroni drops slots that it does not know. So those of a major upgrade are entered under `ignore_slots`.
//!
//! Under `slots` they would survive a failover. But Patroni restarts each standby to give it a copy, which fails readers.

use pgcm_postgres::upgrade::slots::PREFIX;
use serde_json::{Value, json};

/// The entries of others, and one for each of `names`. `None` if that is `old` already. Null removes the key.
pub(super) fn changed(old: &Value, names: &[String]) -> Option<Value> {
    let old = old.as_array().map_or(&[][..], Vec::as_slice);
    let is_others = |it: &&Value| !it["name"].as_str().is_some_and(|name| name.starts_with(PREFIX));
    let ours = names.iter().map(|name| json!({"name": name}));
    let new: Vec<Value> = old.iter().filter(is_others).cloned().chain(ours).collect();
    (new != old).then(|| if new.is_empty() { Value::Null } else { new.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entries_of_others_stay_and_ours_leave_nothing() {
        let names = [format!("{PREFIX}1")];
        for before in [Value::Null, json!([{"type": "physical"}])] {
            let during = changed(&before, &names).unwrap();
            assert_eq!(during.as_array().unwrap().last().unwrap()["name"], names[0]);
            assert_eq!(changed(&during, &names), None);
            assert_eq!(changed(&during, &[]), Some(before.clone()));
            assert_eq!(changed(&before, &[]), None);
        }
    }
}
