//! Waits until a new primary has the settings that Patroni 5 gives only to a primary.
//!
//! Patroni writes them at the end of its first cycle after the promotion (5.0.0, `Patroni._run_cycle`). By itself it begins
//! that cycle a second later, when Postgres has long accepted commits.

use std::time::Duration;

use pgcm_postgres::observer::files::ConfigFiles;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::manager::patroni::{
    PatroniManager,
    answers::Dynamic,
    roles::{Role, rules},
    values::{is_on, word},
};

/// The primary is not published during this time.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The only setting of the whole server that the first commits depend on.
const STANDBY_NAMES: &str = "synchronous_standby_names";

/// Whether a promotion of this member changes any of its settings.
pub(super) fn changes_settings(manager: &PatroniManager) -> bool {
    let own = manager.own_files.last_settings(&manager.api).unwrap_or_default();
    Expected::on_member(&own.all, &manager.dynamic.lock()) != Expected::default()
}

/// Returns when clients get the settings of a primary, or false after `limit`. Asks nobody if a standby has the same.
pub(super) async fn until_applied(manager: &PatroniManager, limit: Duration) -> bool {
    let own = manager.own_files.last_settings(&manager.api).unwrap_or_default();
    let shared = manager.dynamic.lock().clone();
    let expected = Expected::on_member(&own.all, &shared);
    let fits = async || manager.postgres.config_files().await.is_ok_and(|it| expected.is_in(&it));
    let applied = async {
        if manager.api.own().await.is_ok_and(|it| !it.has_role_settings()) {
            return;
        }
        // A Patroni that is woken now would drop from the quorum the standbys that have yet to connect.
        let is_early =
            shared.is_quorum() && !manager.postgres.commits().await.is_ok_and(|it| it.complete());
        if !is_early && !fits().await {
            // Without this, it only takes longer.
            let _ = manager.api.wake().await;
        }
        // Patroni reloads too, but it has to start `pg_ctl` first.
        while !(fits().await && manager.postgres.reload().await.is_ok()) {
            sleep(POLL_INTERVAL).await;
        }
    };
    expected == Expected::default() || timeout(limit, applied).await.is_ok()
}

/// What the files of a primary have, and those of a standby lack.
#[derive(Debug, Default, PartialEq)]
struct Expected<'a> {
    /// The value is null if only a standby has the parameter.
    parameters: Vec<(&'a str, &'a Value)>,
    /// Empty if nothing is expected.
    hba: Vec<String>,
    ident: Vec<String>,
}

impl<'a> Expected<'a> {
    /// For a member with the settings `own` in its own files.
    fn on_member(own: &'a Value, shared: &'a Dynamic) -> Self {
        let mut expected = Self::of(&[&own["postgresql"], &shared.postgresql]);
        // In that mode Patroni chooses the names itself.
        expected.parameters.retain(|(name, _)| *name != STANDBY_NAMES || !shared.is_synchronous());
        expected
    }

    /// `sections` are as for [`Role::parameter`].
    fn of(sections: &[&'a Value]) -> Self {
        let roles = [Role::Primary, Role::Replica];
        let names = roles.into_iter().flat_map(|role| role.own_parameters(sections));
        let parameters = names.filter_map(|name| {
            let [primary, replica] = roles.map(|role| role.parameter(sections, name));
            (primary != replica).then_some((name, primary))
        });
        let [hba, ident] =
            [("pg_hba", "hba_file"), ("pg_ident", "ident_file")].map(|(key, file)| {
                let [primary, replica] = roles.map(|role| role.rules(sections, key));
                let is_chosen = Role::Primary.has_chosen_file(sections, file);
                if is_chosen || primary == replica { Vec::new() } else { primary }
            });
        Self { parameters: parameters.collect(), hba, ident }
    }

    fn is_in(&self, files: &ConfigFiles) -> bool {
        let has_parameter = |(name, value): &(&str, &Value)| {
            let running = parameter(&files.of_sessions, name);
            // Clients do not notice the settings of the whole server, and Patroni ignores or replaces many of those.
            let is_noticed = running.is_some() || name.contains('.') || *name == STANDBY_NAMES;
            // Patroni does not write a value that Postgres already has.
            let found = parameter(&files.main, name).or(running.filter(|_| !value.is_null()));
            !is_noticed || found.map_or(value.is_null() || *value == "", |it| means(&it, value))
        };
        let has_rules = |text: &str, all: &[String]| all.is_empty() || rules([text]) == all;
        self.parameters.iter().all(has_parameter)
            && has_rules(&files.hba, &self.hba)
            && has_rules(&files.ident, &self.ident)
    }
}

/// The value of a parameter in lines of the form `name = 'value'`, as Patroni writes them.
fn parameter(text: &str, name: &str) -> Option<Value> {
    let mut lines = text.lines().filter_map(|line| line.strip_suffix('\'')?.split_once(" = '"));
    let (_, escaped) = lines.rfind(|(it, _)| it.eq_ignore_ascii_case(name))?;
    Some(escaped.replace("''", "'").replace(r"\\", r"\").into())
}

/// Whether the text `found` stands for this `value` of Patroni's configuration.
fn means(found: &Value, value: &Value) -> bool {
    word(found) == word(value) || value.as_bool().is_some_and(|it| it == is_on(found))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn files(main: &str, hba: &str) -> ConfigFiles {
        let [main, hba] =
            [main, hba].map(|it| format!("# Do not edit this file manually!\n{it}\n"));
        let of_sessions = "a = '2'\nb = 'x'\nc = 'off'\nsynchronous_commit = 'on'".to_owned();
        ConfigFiles { main, hba, ident: String::new(), of_sessions }
    }

    #[test]
    fn nothing_is_expected_that_a_standby_has_too() {
        for section in [
            json!({"parameters": {"a": 1}, "pg_hba": ["x"]}),
            json!({"parameters": {"a": 1}, "parameters_primary": {"a": 1}}),
            json!({"pg_hba_primary": ["x"], "pg_hba_replica": ["x"], "pg_ident_replica": ["y"]}),
            json!({"pg_hba_primary": ["x"], "parameters": {"hba_file": "/own"}}),
        ] {
            assert_eq!(Expected::of(&[&section]), Expected::default(), "{section}");
        }
    }

    #[test]
    fn what_patroni_never_writes_is_not_awaited() {
        let section = json!({"parameters_replica": {"restore_command": "x", "hot_standby_feedback": true},
            "parameters_primary": {"wal_keep_size": "4GB", "synchronous_commit": true, "misspelt": 1}});
        let main = "hot_standby_feedback = 'on'\nwal_keep_size = '128MB'\nrestore_command = 'x'";
        assert!(Expected::of(&[&section]).is_in(&files(main, "")));
    }

    #[test]
    fn the_synchronous_standbys_of_a_primary_are_awaited() {
        for (names, main, fits) in [
            ("ANY 1 (*)", "", false),
            ("ANY 1 (*)", "synchronous_standby_names = 'ANY 1 (*)'", true),
            ("", "", true),
        ] {
            let section = json!({"parameters_primary": {STANDBY_NAMES: names}});
            assert_eq!(Expected::of(&[&section]).is_in(&files(main, "")), fits, "{names}: {main}");
        }
    }

    #[test]
    fn the_files_fit_only_with_all_values_and_rules_of_the_primary() {
        let section = json!({"parameters": {"a": 1}, "parameters_replica": {"a": 2, "b": "x"},
            "parameters_primary": {"c": true, "app.d": r"it's \n"}, "pg_hba": ["one", "two"], "pg_hba_primary": ["# why", "one"]});
        let expected = Expected::of(&[&section]);
        let primary = "a = '1'\nc = 'True'\napp.d = 'it''s \\\\n'";
        assert!(expected.is_in(&files(primary, "# why\none")));
        for (main, hba) in [
            (primary, "one\ntwo"),
            (&primary.replace('1', "2"), "one"),
            (&primary.replace("c = 'True'", ""), "one"),
            (&format!("{primary}\nb = 'x'"), "one"),
            ("a = '1'\nc = 'True'", "one"),
        ] {
            assert!(!expected.is_in(&files(main, hba)), "{main}\n{hba}");
        }
    }
}
