//! Adds settings to a configuration, and keeps all that the operator has written.

use std::path::Path;

use toml_edit::{DocumentMut, Item};

use crate::config::{
    Config, TemplateFile,
    load::{ConfigError, parse},
};

const SHIPPED: &str = include_str!("../../deploy/packages/config.toml");

/// The `text` of the file at `path`, with those settings of `found` that it leaves at their default. Also returns what that
/// text says.
///
/// # Errors
/// If the text is not a valid configuration, before or afterwards.
pub fn completed(path: &Path, text: &str, found: &Config) -> Result<(String, Config), ConfigError> {
    edited(path, text, found, |given, usual| given == usual)
}

/// The same with all settings of `found`.
///
/// # Errors
/// If the text is not a valid configuration, before or afterwards.
pub fn changed(path: &Path, text: &str, found: &Config) -> Result<(String, Config), ConfigError> {
    edited(path, text, found, |_, _| true)
}

/// `may_replace` gets the value that the `text` gives a setting, and its default.
fn edited(
    path: &Path,
    text: &str,
    found: &Config,
    may_replace: fn(&toml::Value, &toml::Value) -> bool,
) -> Result<(String, Config), ConfigError> {
    let wrong = |reason: String| ConfigError::Parse { path: path.to_owned(), reason };
    let table = |config: &Config| toml::Table::try_from(config).map_err(|it| wrong(it.to_string()));
    let [usual, given, found] =
        [&Config::default(), &parse(path, Some(text), &[])?, found].map(table);
    let (usual, given, found) = (usual?, given?, found?);
    let text = pgcm_system::files::without_mark(text);
    // Of the package's file only the head is kept. Its examples would end up in the wrong sections.
    let (head, text) = match SHIPPED.split_once("\n\n") {
        Some((head, _)) if text == SHIPPED => (format!("{head}\n\n"), ""),
        _ => (String::new(), text),
    };
    let mut document: DocumentMut = text.parse().map_err(|it| wrong(format!("{it}")))?;
    for (name, value) in &found {
        let Some(section) = value.as_table() else {
            if *value != given[name] && may_replace(&given[name], &usual[name]) {
                document[name] = item(value);
            }
            continue;
        };
        for (key, value) in section {
            if *value != given[name][key] && may_replace(&given[name][key], &usual[name][key]) {
                document.entry(name).or_insert(toml_edit::table())[key] = item(value);
            }
        }
    }
    let text = head + document.to_string().trim_start();
    let config = parse(path, Some(&text), &[])?;
    Ok((text, config))
}

/// Templates are written without their defaults.
fn item(value: &toml::Value) -> Item {
    let (mut value, usual) = (value.clone(), toml::Table::try_from(TemplateFile::default()));
    let usual = usual.unwrap_or_default();
    for template in value.as_array_mut().into_iter().flatten().filter_map(|it| it.as_table_mut()) {
        template.retain(|key, value| usual.get(key) != Some(value));
    }
    value.to_string().parse::<toml_edit::Value>().map(Item::Value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Manager, render::render};

    #[test]
    fn settings_and_comments_of_the_operator_stay() {
        let mut found = Config { manager: Manager::Patroni, ..Config::default() };
        (found.node.name, found.postgres.port) = ("found".to_owned(), 5433);
        found.proxy.templates[0].source = "/other".into();
        let whole = render(&Config::default()).replace("port = 5432", "port = 7");
        let (_, config) = completed(Path::new("file"), SHIPPED, &found).expect("valid");
        assert_eq!(config, Config { source: config.source.clone(), ..found.clone() });
        for text in [
            format!("{SHIPPED}[postgres]\n# Ours.\nport = 7\n"),
            "\u{feff}# Ours.\r\npostgres.port = 7\r\n".to_owned(),
            format!("{whole}# Ours.\n"),
        ] {
            let (text, config) = completed(Path::new("file"), &text, &found).expect("valid");
            let mut expected = Config { source: config.source.clone(), ..found.clone() };
            expected.postgres.port = 7;
            assert_eq!(config, expected);
            assert!(text.contains("# Ours."), "{text}");
        }
    }
}
