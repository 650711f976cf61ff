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

    /// The names of the parameters that this role sets itself.
    pub(super) fn own_parameters<'a>(
        self,
        sections: &[&'a Value],
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        self.instead(sections, "parameters")
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, _)| &**name)
    }

    /// The list that this role has for `key`, such as `pg_hba`.
    fn list<'a>(self, sections: &[&'a Value], key: &str) -> &'a Value {
        first([self.instead(sections, key)].into_iter().chain(sections.iter().map(|it| &it[key])))
    }

    /// The [`rules`] in that list.
    pub(super) fn rules(self, sections: &[&Value], key: &str) -> Vec<String> {
        rules_in(self.list(sections, key))
    }

    /// Whether Patroni writes the rules of Postgres in this role.
    pub(super) fn writes_rules(self, sections: &[&Value]) -> bool {
        is_list(self.list(sections, "pg_hba")) && !self.has_chosen_file(sections, "hba_file")
    }

    /// Whether the operator has set this `parameter`, such as `hba_file`. Patroni writes no rules into such a file.
    pub(super) fn has_chosen_file(self, sections: &[&Value], parameter: &str) -> bool {
        !self.parameter(sections, parameter).is_null()
    }
}

/// The lines of these `texts` that are no comments, with one space between their words.
pub(super) fn rules<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let lines = texts.into_iter().flat_map(str::lines);
    let lines = lines.map(|it| Vec::from_iter(it.split_whitespace()).join(" "));
    lines.filter(|it| !it.is_empty() && !it.starts_with('#')).collect()
}

fn rules_in(list: &Value) -> Vec<String> {
    rules(list.as_array().into_iter().flatten().filter_map(Value::as_str))
}

/// The key of a plain list, such as `pg_hba`, that may refuse a login which the list of a role admits. Postgres takes the first
/// rule that matches, so a plain list is safe if it begins with the rules of each role.
///
/// A Patroni that starts next to a running Postgres gives it the plain lists until the end of its first cycle (5.0.0,
/// `Postgresql.__init__`).
pub(super) fn narrower_plain_list(sections: &[&Value]) -> Option<&'static str> {
    ["pg_hba", "pg_ident", "pg_hosts"].into_iter().find(|key| {
        let plain = rules_in(first(sections.iter().map(|it| &it[key])));
        let mut roles = [Role::Primary, Role::Replica].into_iter();
        !plain.is_empty() && roles.any(|it| !plain.starts_with(&it.rules(sections, key)))
    })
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

    #[test]
    fn a_plain_list_must_begin_with_the_rules_of_each_role() {
        for (section, expected) in [
            (json!({"pg_hba": ["a"]}), None),
            (json!({"pg_hba_primary": ["a"], "pg_hba_replica": ["b"]}), None),
            (json!({"pg_hba": ["a x", "b"], "pg_hba_replica": ["# why", "a   x"]}), None),
            (json!({"pg_hba": ["a"], "pg_hba_primary": ["a", "b"]}), Some("pg_hba")),
            (
                json!({"pg_hba": ["b reject", "a"], "pg_hba_primary": ["a", "b reject"]}),
                Some("pg_hba"),
            ),
            (json!({"pg_ident": ["a"], "pg_ident_replica": ["b"]}), Some("pg_ident")),
        ] {
            assert_eq!(narrower_plain_list(&[&section]), expected, "{section}");
        }
    }
}
