//! Renders the configuration as commented TOML, for `show-config`.

use crate::config::{
    Config, EventCommand,
    section::{Field, Section},
};

/// Prints every section and key with its comment and its value in `config`.
pub fn render(config: &Config) -> String {
    let mut out = String::from(
        "# pgcm: every setting with its default. Write durations as \"5s\" or \"200ms\".\n",
    );
    comment(&mut out, &["", " The cluster manager: `pacemaker` or `patroni`."]);
    let manager = toml::Value::try_from(config.manager);
    out.push_str(&manager.map(|name| format!("manager = {name}\n")).unwrap_or_default());
    comment(
        &mut out,
        &["", " Where pgcm keeps the state of the cluster: `etcd`, `consul` or `kubernetes`."],
    );
    out.push_str(&format!("store = \"{}\"\n", config.store.section()));
    section(&mut out, "node", &config.node);
    section(&mut out, "etcd", &config.etcd);
    section(&mut out, "consul", &config.consul);
    section(&mut out, "kubernetes", &config.kubernetes);
    section(&mut out, "pacemaker", &config.pacemaker);
    section(&mut out, "patroni", &config.patroni);
    section(&mut out, "postgres", &config.postgres);
    section(&mut out, "pgbouncer", &config.pgbouncer);
    section(&mut out, "proxy", &config.proxy);
    for template in &config.proxy.templates {
        section(&mut out, "[proxy.templates]", template);
    }
    section(&mut out, "api", &config.api);
    section(&mut out, "web", &config.web);
    section(&mut out, "failover", &config.failover);
    section(&mut out, "log", &config.log);
    for command in &config.events {
        section(&mut out, "[events]", command);
    }
    if config.events.is_empty() {
        out.push_str(&example());
    }
    out
}

/// The section for an event, as a comment: it is for those who have a command.
fn example() -> String {
    let mut text = String::new();
    section(&mut text, "[events]", &EventCommand::default());
    let is_setting = |line: &str| !line.is_empty() && !line.starts_with('#');
    let shown = |line: &str| format!("{}{line}\n", if is_setting(line) { "#" } else { "" });
    text.lines().map(shown).collect()
}

fn section<S: Section>(out: &mut String, name: &str, values: &S) {
    out.push('\n');
    comment(out, S::DOC);
    out.push_str(&format!("[{name}]\n"));
    // This cannot fail: a section contains only plain values, and TOML supports all of them.
    let table = toml::Table::try_from(values).unwrap_or_default();
    // A list of tables has sections of its own.
    let is_shown = |field: &&Field| !table.get(field.key).is_some_and(has_tables);
    for (index, field) in S::FIELDS.iter().filter(is_shown).enumerate() {
        if index > 0 {
            out.push('\n');
        }
        comment(out, field.doc);
        if let Some(value) = table.get(field.key) {
            out.push_str(&format!("{} = {value}\n", field.key));
        }
    }
}

fn has_tables(value: &toml::Value) -> bool {
    value.as_array().is_some_and(|all| all.iter().any(toml::Value::is_table))
}

fn comment(out: &mut String, lines: &[&str]) {
    out.extend(lines.iter().map(|line| format!("#{line}\n")));
}

#[cfg(test)]
mod tests {
    use pgcm_testing::Says;

    use super::*;

    #[test]
    fn what_is_shown_reads_back_as_the_defaults() {
        let text = render(&Config::default());
        let read: Config = toml::from_str(&text).expect("show-config prints valid TOML");
        assert_eq!(read, Config::default());
    }

    #[test]
    fn commands_for_events_are_shown_as_an_example_or_as_they_are() {
        let text = render(&Config::default());
        assert!(text.says("\n#[[events]]\n# Events such as"), "{text}");
        let command = EventCommand { command: vec!["notify".to_owned()], ..Default::default() };
        let config = Config { events: vec![command.clone(), command], ..Config::default() };
        let text = render(&config);
        assert_eq!(toml::from_str::<Config>(&text).expect("valid TOML"), config);
    }

    #[test]
    fn every_key_has_a_comment() {
        let text = render(&Config::default());
        let bare = text.lines().zip(text.lines().skip(1)).find(|(before, line)| {
            line.contains(" = ") && !line.starts_with('#') && !before.starts_with('#')
        });
        assert_eq!(bare, None);
    }
}
