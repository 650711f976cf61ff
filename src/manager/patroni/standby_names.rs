//! Makes Patroni write a `synchronous_standby_names` that it has missed, in a cluster without `synchronous_mode`.
//!
//! A Patroni that learns of a new value while its Postgres starts remembers that value, but does not write it, also not at
//! a promotion (4.0.7, `reload_config`). The value changes whenever pgcm switches the mode off after a move. If that member
//! became the primary, its commits would wait for no standby, or for the wrong one. A reload makes it write the value.
//!
//! A reload also applies edits that the operator has not applied yet, so pgcm uses it only just after a start, and once.

use std::time::Duration;

use pgcm_postgres::observer::{LocalPostgres, PostgresError};
use pgcm_system::{clock, error::chain};
use serde_json::Value;
use slog::warn;
use tokio::time::Instant;

use crate::manager::{
    TaskContext,
    patroni::{PatroniManager, answers::Dynamic, roles::Role, settings::Settings, values::is_true},
};

/// A Postgres of this age has just started, also if supervise has not seen that.
const YOUNG: Duration = Duration::from_secs(10 * 60);
/// How long the values are compared. Patroni learns only in its next cycle that the start is over.
const WATCH: Duration = Duration::from_secs(120);
/// How long a Patroni that was woken has to write the value by itself.
const PATIENCE: Duration = Duration::from_secs(5);
/// Time until a request that has failed is sent again.
const RETRY: Duration = Duration::from_secs(20);

/// Watches the setting after each start of this member's Postgres. Ends at the stop.
pub(super) async fn run(manager: &PatroniManager, mut context: TaskContext) {
    let (mut watched, mut seen_starting) = (None, None);
    while context.next_poll().await.is_some() {
        if !applies(&manager.dynamic.lock()) {
            continue;
        }
        let started = match manager.postgres.last_start_unix_ms().await {
            Ok(started) => started,
            Err(error) => {
                if matches!(error, PostgresError::Connect(it) if it.accepts_nobody()) {
                    seen_starting = Some(Instant::now());
                }
                continue;
            }
        };
        // The age includes the recovery, which can take hours.
        let age = Duration::from_millis(clock::unix_ms().saturating_sub(started));
        let is_fresh = seen_starting.take().map_or(age, |it| age.min(it.elapsed())) < YOUNG;
        if watched.replace(started) != Some(started) && is_fresh {
            watch(manager, &mut context).await;
        }
    }
}

/// Compares the values after each poll for [`WATCH`]. If they differ, it wakes Patroni. If that does not help, it reloads it.
async fn watch(manager: &PatroniManager, context: &mut TaskContext) {
    let ends = Instant::now() + WATCH;
    let (mut due, mut is_woken) = (Instant::now(), false);
    while Instant::now() < ends && context.next_poll().await.is_some() {
        let Some((expected, found)) = difference(manager).await else {
            (due, is_woken) = (Instant::now(), false);
            continue;
        };
        if Instant::now() < due {
            continue;
        }
        let asked =
            if is_woken { manager.api.schedule_reload().await } else { manager.api.wake().await };
        if let Err(error) = asked {
            warn!(context.log, "Postgres has started without Patroni's synchronous_standby_names, and pgcm cannot \
                make Patroni write them; run `patronictl reload` for this member";
                "event" => "patroni.names.fail", "error" => %chain(&error));
            due = Instant::now() + RETRY;
        } else if is_woken {
            warn!(context.log, "Postgres has started without Patroni's synchronous_standby_names, so pgcm reloads \
                Patroni; if they still differ, see in the log of Postgres whether it accepts the value";
                "event" => "patroni.names.reload", "expected" => expected, "found" => found);
            // Otherwise the reload comes with Patroni's next cycle.
            let _ = manager.api.wake().await;
            return;
        } else {
            // The operator may have changed the value in the member's own files a moment ago.
            manager.own_files.forget_settings();
            (due, is_woken) = (Instant::now() + PATIENCE, true);
        }
    }
}

/// The value that Postgres should have, and the one that it has, if they are known to differ.
async fn difference(manager: &PatroniManager) -> Option<(String, String)> {
    let now = Some(manager.dynamic.lock().clone()).filter(applies)?;
    let found = manager.postgres.standby_names_in_main_file().await.ok()??;
    let files = manager.own_files.settings(&manager.api);
    let role =
        if manager.postgres.in_recovery().await.ok()? { Role::Replica } else { Role::Primary };
    let expected = expected(&now, files.as_ref(), role)?;
    (expected != found).then(|| (expected.to_owned(), found))
}

/// Whether Patroni has answered, and gives Postgres the operator's value. In maintenance mode pgcm leaves it alone.
fn applies(now: &Dynamic) -> bool {
    *now != Dynamic::default() && !now.is_synchronous() && !is_true(&now.pause)
}

/// The operator's value, if that is known. The member's own `files` take precedence, but pgcm may not see them.
fn expected<'a>(now: &'a Dynamic, files: Option<&'a Settings>, role: Role) -> Option<&'a str> {
    let own = files.map_or(&Value::Null, |it| &it.all["postgresql"]);
    match role.parameter(&[own, &now.postgresql], "synchronous_standby_names") {
        Value::Null => files.map(|_| ""),
        names => names.as_str(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with_names(names: Option<&str>) -> Value {
        let parameters = names.map(|it| json!({"synchronous_standby_names": it}));
        json!({"postgresql": {"parameters": parameters}})
    }

    #[test]
    fn the_own_files_take_precedence_and_no_names_are_expected_only_if_they_are_seen() {
        for (shared, files, value) in [
            (Some("shared"), None, Some("shared")),
            (Some("shared"), Some(None), Some("shared")),
            (Some("shared"), Some(Some("own")), Some("own")),
            (Some("shared"), Some(Some("")), Some("")),
            (None, Some(Some("own")), Some("own")),
            (None, Some(None), Some("")),
            (None, None, None),
        ] {
            let now = serde_json::from_value(with_names(shared)).expect("a configuration");
            let settings = files.map(|it| Settings::new(vec![with_names(it)], &[], "/".into()));
            assert_eq!(
                expected(&now, settings.as_ref(), Role::Replica),
                value,
                "{shared:?} {files:?}"
            );
        }
    }

    #[test]
    fn the_names_of_patronis_own_mode_are_left_alone() {
        for (config, is_compared) in [
            (json!({"ttl": 30}), true),
            (json!({"ttl": 30, "synchronous_mode": true}), false),
            (json!({"ttl": 30, "synchronous_mode": "quorum"}), false),
            (json!({"ttl": 30, "pause": true}), false),
            (json!({}), false),
        ] {
            let now = serde_json::from_value(config.clone()).expect("a configuration");
            assert_eq!(applies(&now), is_compared, "{config}");
        }
    }
}
