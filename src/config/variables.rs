//! Settings from the environment, for containers: `PGCM__FAILOVER__PAUSE_EXPIRY=10s`. They win over the file.

use toml::{Table, Value};

use crate::config::Config;

/// Kubernetes makes variables with one underscore from the names of Services, such as `PGCM_POSTGRES_PORT`.
const PREFIX: &str = "PGCM__";

/// The variables of this process that are meant as settings, with their values.
pub fn of_environment() -> Vec<(String, String)> {
    let all = std::env::vars_os()
        .map(|(name, value)| (name.display().to_string(), value.display().to_string()));
    all.filter(|(name, _)| name.starts_with(PREFIX)).collect()
}

/// Changes the setting of the variable `name`. The error says what is wrong with the variable.
pub(super) fn apply(config: &mut Config, name: &str, text: &str) -> Result<(), String> {
    let mut all = Value::try_from(&*config).map_err(|error| error.to_string())?;
    let mut path = name.trim_start_matches(PREFIX).split("__");
    let setting =
        path.try_fold(&mut all, |table, part| table.get_mut(part.to_lowercase().replace('_', "-")));
    let setting = setting.filter(|it| !it.is_table());
    let setting = setting
        .ok_or("there is no such setting; write PGCM__SECTION__KEY, as in PGCM__NODE__NAME")?;
    let text = text.trim();
    let as_toml =
        format!("value = {text}").parse::<Table>().ok().and_then(|mut it| it.remove("value"));
    *setting = match (&*setting, as_toml) {
        (Value::Array(_), Some(list @ Value::Array(_))) => list,
        (Value::Array(_), _) => {
            Vec::from_iter(text.split(',').map(str::trim).filter(|it| !it.is_empty())).into()
        }
        (Value::String(_), _) | (_, None) => text.into(),
        (_, Some(value)) => value,
    };
    let changed: Config = all.try_into().map_err(|error| error.message().to_owned())?;
    *config = Config { source: config.source.clone(), ..changed };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_has_the_type_of_its_setting() {
        for (name, value, file) in [
            ("STORE", "consul", "store = 'consul'"),
            ("NODE__NAME", "17\n", "node.name = '17'"),
            ("POSTGRES__PORT", "5433", "postgres.port = 5433"),
            ("FAILOVER__HOLD_FOR_MANAGER", "true", "failover.hold-for-manager = true"),
            ("FAILOVER__ENDPOINTS", "[::1]:1, b:2", "failover.endpoints = ['[::1]:1', 'b:2']"),
            ("PGBOUNCER__ADMIN_SOCKETS", "", "pgbouncer.admin-sockets = []"),
            ("EVENTS", "[{command = ['a']}]", "[[events]]\ncommand = ['a']"),
        ] {
            let mut config = Config::default();
            assert_eq!(apply(&mut config, &format!("{PREFIX}{name}"), value), Ok(()), "{name}");
            assert_eq!(config, toml::from_str(file).unwrap(), "{name}");
        }
    }

    #[test]
    fn a_wrong_name_or_value_is_refused() {
        for (name, value, words) in [
            ("NODE_NAME", "a", "no such setting"),
            ("NODE", "a", "no such setting"),
            ("POSTGRES__PORT", "many", "expected u16"),
            ("FAILOVER__PAUSE_EXPIRY", "25", "such as \"5s\""),
        ] {
            let error =
                apply(&mut Config::default(), &format!("{PREFIX}{name}"), value).unwrap_err();
            assert!(error.contains(words), "{name}: {error}");
        }
    }
}
