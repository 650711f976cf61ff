//! Prints settings in pgcm's own form, without secrets, to replace an older form.

use std::path::Path;

use toml::{Table, Value};

use crate::config::{Config, TemplateFile, load::DEFAULT_PATH, render::render};

/// Prints the settings that differ from the defaults.
pub fn changed(config: &Config) -> String {
    let (advice, config) = without_secrets(config);
    // This cannot fail: TOML supports all values of a configuration.
    let table = |config: &Config| Table::try_from(config).unwrap_or_default();
    let mut changed = table(&config);
    remove_equal(&mut changed, &table(&Config::default()));
    // Its default differs between the forms, so it must be right while both are in the file.
    if let Value::Table(etcd) = changed.entry("etcd").or_insert(Table::new().into()) {
        etcd.insert("namespace".to_owned(), config.etcd.namespace.into());
    }
    let templates = changed.get_mut("proxy").and_then(|proxy| proxy.get_mut("templates"));
    let plain = Table::try_from(TemplateFile::default()).unwrap_or_default();
    let templates = templates.and_then(Value::as_array_mut).into_iter().flatten();
    templates.filter_map(Value::as_table_mut).for_each(|template| remove_equal(template, &plain));
    format!("{advice}{changed}")
}

/// Prints all settings with their comments.
pub fn all(config: &Config) -> String {
    let (advice, config) = without_secrets(config);
    format!("{advice}{}", render(&config).replacen("with its default", "with its value", 1))
}

fn remove_equal(table: &mut Table, defaults: &Table) {
    table.retain(|key, value| match (value, defaults.get(key)) {
        (Value::Table(inner), Some(Value::Table(defaults))) => {
            remove_equal(inner, defaults);
            !inner.is_empty()
        }
        (value, default) => Some(&*value) != default,
    });
}

/// Returns comments that say what is left out, and the rest.
fn without_secrets(config: &Config) -> (String, Config) {
    let (mut advice, mut config) = (String::new(), config.clone());
    if config.source.password.is_some() {
        let file = &mut config.pgbouncer.password_file;
        if file.as_os_str().is_empty() {
            *file = Path::new(DEFAULT_PATH).with_file_name("pgbouncer-password");
        }
        advice += &format!(
            "# Write the value of pgbouncer-password to {}, with mode 0600 and pgcm's user as the owner.\n",
            file.display()
        );
    }
    if !std::mem::take(&mut config.events).is_empty() {
        advice += "# Add your sections [[events]] as they are. They are not shown, because they can contain secrets.\n";
    }
    (advice, config)
}
