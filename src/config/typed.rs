//! Settings as people type them. What is clear is accepted, and the rest is named.

use std::path::PathBuf;

use pgcm_system::printable::invisible;
use toml::{
    Spanned,
    de::{DeArray, DeTable, DeValue},
};
use tonic::transport::Uri;

use crate::config::{Config, Manager, Patroni, source::Note};

/// Lists that other programs take as one text with commas.
const LISTS: [(&str, &str); 5] = [
    ("consul", "endpoints"),
    ("etcd", "endpoints"),
    ("failover", "endpoints"),
    ("failover", "expected-agents"),
    ("pgbouncer", "admin-sockets"),
];

/// Makes a list of each text that stands for one.
pub(super) fn wrap_lists(table: &mut DeTable<'_>) {
    for (section, key) in LISTS {
        if let Some(DeValue::Table(section)) = table.get_mut(section).map(Spanned::get_mut)
            && let Some(value) = section.get_mut(key).filter(|it| it.get_ref().is_str())
        {
            let mut list = DeArray::new();
            list.push(value.clone());
            *value.get_mut() = DeValue::Array(list);
        }
    }
}

/// Splits the items of lists at commas, and removes spaces around names and URLs.
pub(super) fn tidy(config: &mut Config) {
    let failover = &mut config.failover;
    for list in [
        &mut config.etcd.endpoints,
        &mut config.consul.endpoints,
        &mut failover.endpoints,
        &mut failover.expected_agents,
    ] {
        *list = list.iter().flat_map(|item| split(item)).collect();
    }
    let sockets = &mut config.pgbouncer.admin_sockets;
    *sockets =
        sockets.iter().flat_map(|it| split(&it.to_string_lossy())).map(PathBuf::from).collect();
    config.patroni.api = config.patroni.api.trim().to_owned();
}

fn split(item: &str) -> Vec<String> {
    // A password in a URL may have a comma.
    let parts: Vec<&str> = if item.contains('@') { vec![item] } else { item.split(',').collect() };
    parts.into_iter().map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

/// A warning if a file that does not name its manager seems to be for Patroni.
pub(super) fn forgotten_manager(config: &Config, is_named: bool) -> Option<Note> {
    let Patroni { api, username, .. } = &config.patroni;
    let is_filled = *api != Patroni::default().api || !username.is_empty();
    let words = "[patroni] is ignored, because the default manager is Pacemaker; write manager = \"patroni\" in the \
                 first line of the file";
    (!is_named && is_filled && config.manager == Manager::Pacemaker)
        .then(|| Note::Warning(words.to_owned()))
}

/// A warning if a file that does not name its store has the section of another one than etcd.
pub(super) fn forgotten_store(config: &Config, is_named: bool) -> Option<Note> {
    let usual = Config::default();
    let filled = [
        ("consul", config.consul != usual.consul),
        ("kubernetes", config.kubernetes != usual.kubernetes),
    ];
    let (name, _) =
        filled.into_iter().find(|it| it.1 && !is_named && config.store == usual.store)?;
    Some(Note::Warning(format!(
        "[{name}] is ignored, because the default store is etcd; write store = \"{name}\" in the first line of the file"
    )))
}

/// Warnings for names that are not what they seem to be. All machines may have the same, so they stay as they are.
pub(super) fn hidden_characters(config: &Config) -> Vec<Note> {
    let names = [
        ("etcd.namespace", &config.etcd.namespace),
        ("consul.namespace", &config.consul.namespace),
        ("node.name", &config.node.name),
    ];
    let warning = |(key, name): (&str, &String)| {
        let what = name.chars().find_map(invisible)?;
        Some(Note::Warning(format!("{key} has {what}; type it again")))
    };
    names.into_iter().filter_map(warning).collect()
}

/// Values with which a daemon cannot work. The file still loads, because other commands may not need them.
pub fn unusable(config: &Config) -> Vec<String> {
    let (servers, key) = (config.servers(), format!("{}.endpoints", config.store.section()));
    let endpoints = servers.endpoints.iter().map(|url| (&*key, url));
    let api = (config.manager == Manager::Patroni).then_some(("patroni.api", &config.patroni.api));
    let is_url = |url: &str| {
        let port = |uri: &Uri| {
            uri.port().is_some() || uri.authority().is_some_and(|it| it.as_str() == it.host())
        };
        url.parse::<Uri>()
            .is_ok_and(|uri| uri.host().is_some_and(|it| !it.is_empty()) && port(&uri))
    };
    let urls = endpoints.chain(api).filter(|(_, url)| !is_url(url));
    let urls = urls.map(|(key, url)| {
        format!("{key} has {url:?}, which is no URL; write it as http://HOST:PORT")
    });
    let sockets = config.pgbouncer.admin_sockets.iter();
    let sockets =
        sockets.filter(|it| it.is_dir() || (it.is_relative() && !it.exists())).map(|socket| {
            format!(
                "pgbouncer.admin-sockets has `{}`; give the whole path of the Unix socket, such as \
             /var/run/postgresql/.s.PGSQL.6432",
                socket.display()
            )
        });
    urls.chain(sockets).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::load::parse;

    fn loaded(text: &str) -> Config {
        parse(Path::new("config.toml"), Some(text), &[]).expect("must load")
    }

    #[test]
    fn a_list_may_be_one_text_with_commas() {
        for list in [
            r#""http://a:1,http://b:2""#,
            r#"["http://a:1, http://b:2"]"#,
            "[\"http://a:1 \", \"http://b:2\u{a0}\"]",
        ] {
            let config = loaded(&format!("[etcd]\nendpoints = {list}\n"));
            assert_eq!(config.etcd.endpoints, ["http://a:1", "http://b:2"], "{list}");
        }
    }

    #[test]
    fn a_section_for_patroni_without_a_manager_is_a_warning() {
        let warnings = |text: &str| loaded(text).source.warnings().count();
        let section = "[patroni]\napi = \"http://pg01:8008\"\n";
        assert_eq!(warnings(section), 1);
        for manager in ["patroni", "pacemaker"] {
            assert_eq!(warnings(&format!("manager = \"{manager}\"\n{section}")), 0);
        }
    }

    #[test]
    fn a_pasted_character_in_a_name_is_a_warning() {
        let config = loaded("etcd.namespace = \"/postgres\u{a0}\"");
        let found: Vec<_> = config.source.warnings().collect();
        assert_eq!(found, ["etcd.namespace has a no-break space (U+00A0); type it again"]);
    }

    #[test]
    fn what_no_daemon_could_connect_to_is_named() {
        assert_eq!(
            unusable(&loaded("etcd.endpoints = [\"http://[fd00::1]:2379\", \"http://a\"]")),
            [""; 0]
        );
        for (text, key) in [
            ("etcd.endpoints = [\"http://a:1 http://b:2\"]", "etcd.endpoints"),
            ("etcd.endpoints = [\"http://a:port\"]", "etcd.endpoints"),
            ("pgbouncer.admin-sockets = [\"127.0.0.1:6432\"]", "pgbouncer.admin-sockets"),
            ("pgbouncer.admin-sockets = [\"/\"]", "pgbouncer.admin-sockets"),
        ] {
            let found = unusable(&loaded(text));
            assert!(matches!(&found[..], [one] if one.starts_with(key)), "{text}: {found:?}");
        }
    }
}
