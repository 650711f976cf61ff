//! Settings that Patroni 5 gives Postgres only in one role, such as `parameters_primary` and `pg_hba_replica`. No IO.

use serde_json::Value;

/// The keys in the section `postgresql` that have parameters.
pub(super) const PARAMETERS: [&str; 4] =
    ["parameters_standby_leader", "parameters_replica", "parameters", "parameters_primary"];
/// The keys there that have rules for `pg_hba.conf`.
pub(super) const RULES: [&str; 3] = ["pg_hba", "pg_hba_primary", "pg_hba_replica"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Primary,
    Replica,
}

impl Role {
    /// What replaces `key` in this role, in the first of these `sections` that has it.
    fn instead<'a>(self, sections: &[&'a Value], key: &str) -> &'a Value {
        let suffix = if self == Self::Primary { "primary" } else { "replica" };
        first(sections.iter().map(|it| &it[format!("{key}_{suffix}")]))
    }

    /// The parameter `name` in this role. `sections` are the section `postgresql` of a member's own files and of the dynamic
    /// configuration, in that order.
    pub(super) fn parameter<'a>(self, sections: &[&'a Value], name: &str) -> &'a Value {
        let plain = sections.iter().map(|it| &it["parameters"][name]);
        first([&self.instead(sections, "parameters")[name]].into_iter().chain(plain))
    }

    /// Whether Patroni writes the rules of Postgres in this role. It writes none into a file that the operator has chosen.
    pub(super) fn writes_rules(self, sections: &[&Value]) -> bool {
        let plain = sections.iter().map(|it| &it["pg_hba"]);
        is_list(first([self.instead(sections, "pg_hba")].into_iter().chain(plain)))
            && self.parameter(sections, "hba_file").is_null()
    }
}

/// Whether this is a list with at least one item.
pub(super) fn is_list(value: &Value) -> bool {
    value.as_array().is_some_and(|it| !it.is_empty())
}

fn first<'a>(mut values: impl Iterator<Item = &'a Value>) -> &'a Value {
    values.find(|it| !it.is_null()).unwrap_or(&Value::Null)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_role_wins_over_the_own_files_and_its_own_parameters_hide_all_shared_ones() {
        let shared = json!({"parameters": {"a": 1, "b": 1, "c": 1}, "parameters_primary": {"a": 2},
            "parameters_replica": {"a": 3}});
        let own = json!({"parameters": {"a": 4, "b": 4}, "parameters_replica": {"c": 5}});
        let values = |role: Role| ["a", "b", "c"].map(|it| role.parameter(&[&own, &shared], it));
        assert_eq!(values(Role::Primary), [2, 4, 1]);
        assert_eq!(values(Role::Replica), [4, 4, 5]);
    }

    #[test]
    fn rules_are_written_in_each_role_that_has_some() {
        let rules = json!(["local all all peer"]);
        for (section, expected) in [
            (json!({}), [false, false]),
            (json!({"pg_hba": rules}), [true, true]),
            (json!({"pg_hba_primary": rules}), [true, false]),
            (json!({"pg_hba": rules, "pg_hba_primary": []}), [false, true]),
            (json!({"pg_hba": rules, "parameters_replica": {"hba_file": "/own"}}), [true, false]),
        ] {
            let found = [Role::Primary, Role::Replica].map(|it| it.writes_rules(&[&section]));
            assert_eq!(found, expected, "{section}");
        }
    }
}
