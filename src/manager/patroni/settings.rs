//! The settings of one Patroni, from its files and variables, and what follows from them for pgcm. No IO.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::{
    config::{self, Config, Manager, Servers},
    manager::{patroni::yaml, setup::Local},
    model::StoreKind,
};

/// The stores that `pgcm init` cannot use.
const OTHER_STORES: [&str; 4] = ["zookeeper", "exhibitor", "kubernetes", "raft"];

#[derive(Clone, Default)]
pub(super) struct Settings {
    pub(super) all: Value,
    /// Relative paths begin here.
    directory: PathBuf,
}

/// Puts `new` over `old`. Null removes a key.
pub(super) fn patch(old: &mut Value, new: Value) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in new {
                patch(old.entry(key).or_insert(Value::Null), value);
            }
        }
        (old, new) => *old = new,
    }
}

/// The setting that the variable `PATRONI_<name>` stands for, if pgcm needs it.
fn of_variable(name: &str) -> Option<Vec<&str>> {
    Some(match name.split_once('_') {
        None if ["name", "scope"].contains(&name) => vec![name],
        Some((section @ ("restapi" | "ctl"), key @ ("username" | "password"))) => {
            vec![section, "authentication", key]
        }
        Some(("superuser", "username")) => {
            vec!["postgresql", "authentication", "superuser", "username"]
        }
        Some((
            section @ ("restapi" | "ctl" | "postgresql" | "etcd" | "etcd3" | "consul" | "citus"),
            key,
        )) => {
            vec![section, key]
        }
        Some((section, key)) if OTHER_STORES.contains(&section) => vec![section, key],
        _ => return None,
    })
}

/// The host and the port in `place`, such as `a,b:5432`. Of several hosts, the first.
pub(super) fn split(place: &str) -> (&str, Option<u16>) {
    let parts = place.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.map_or((place, None), |(host, port)| (host, Some(port)));
    (host.split(',').next().unwrap_or(host).trim().trim_matches(['[', ']']), port)
}

fn url(scheme: &str, host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("{scheme}://[{host}]:{port}")
    } else {
        format!("{scheme}://{host}:{port}")
    }
}

impl Settings {
    /// Later `files` win over earlier ones, and `variables` over all.
    pub(super) fn new(
        files: Vec<Value>,
        variables: &[(String, String)],
        directory: PathBuf,
    ) -> Self {
        let mut all = Value::Null;
        files.into_iter().filter(Value::is_object).for_each(|file| patch(&mut all, file));
        for (name, value) in variables.iter().filter(|(_, value)| !value.is_empty()) {
            let name = name.strip_prefix("PATRONI_").unwrap_or_default().to_lowercase();
            let Some(path) = of_variable(&name) else { continue };
            let nested = |inner: Value, key: &str| json!({key: inner});
            patch(&mut all, path.into_iter().rfold(value.as_str().into(), nested));
        }
        Self { all, directory }
    }

    /// The value at a `path` such as `/restapi/listen`.
    pub(super) fn text(&self, path: &str) -> Option<&str> {
        self.all.pointer(path)?.as_str().filter(|it| !it.is_empty())
    }

    fn file(&self, path: &str) -> Option<PathBuf> {
        self.text(path).map(|it| self.directory.join(it))
    }

    pub(super) fn is_citus(&self) -> bool {
        self.all["citus"].is_object()
    }

    pub(super) fn before_stop(&self) -> Option<&str> {
        self.text("/postgresql/before_stop")
    }

    pub(super) fn postgres_port(&self) -> u16 {
        self.text("/postgresql/listen").and_then(|it| split(it).1).unwrap_or(5432)
    }

    /// The user and the password of the REST API.
    pub(super) fn login(&self) -> Option<(String, String)> {
        let of = |section: &str| {
            let [user, password] = ["username", "password"]
                .map(|key| self.text(&format!("/{section}/authentication/{key}")));
            user.zip(password)
        };
        let (user, password) =
            of("restapi").or_else(|| self.text("/restapi/auth")?.split_once(':'))?;
        Some((user.to_owned(), password.to_owned()))
    }

    /// The URL at which `patronictl` reaches this member.
    pub(super) fn api(&self) -> String {
        let place = self.text("/restapi/connect_address").or(self.text("/restapi/listen"));
        let (host, port) = split(place.unwrap_or_default());
        let host = if ["", "*", "0.0.0.0", "::"].contains(&host) { "127.0.0.1" } else { host };
        let scheme = if self.text("/restapi/certfile").is_some() { "https" } else { "http" };
        url(scheme, host, port.unwrap_or(8008))
    }

    fn patroni(&self, system_cas: &Path) -> config::Patroni {
        let mut section = config::Patroni { api: self.api(), ..config::Patroni::default() };
        if section.api.starts_with("https") {
            let trusted = self.file("/ctl/cacert").or(self.file("/restapi/cafile"));
            section.ca_file = trusted.unwrap_or(system_cas.to_owned());
            let is_asked = self.text("/restapi/verify_client").is_some_and(|it| it != "none");
            let pair = |of: &str| {
                let certificate = self.file(&format!("/{of}/certfile"))?;
                Some((
                    certificate.clone(),
                    self.file(&format!("/{of}/keyfile")).unwrap_or(certificate),
                ))
            };
            let own = pair("ctl").or_else(|| pair("restapi").filter(|_| is_asked));
            (section.cert_file, section.key_file) = own.unwrap_or_default();
        }
        section
    }

    /// The addresses and certificates of its etcd or Consul. Patroni's user or token is not among them.
    fn servers(&self, system_cas: &Path) -> Option<Servers> {
        let name =
            ["consul", "etcd3", "etcd"].into_iter().find(|name| self.all[name].is_object())?;
        let (kind, scheme, port, host) = match name {
            "consul" => (StoreKind::Consul, "scheme", 8500, Some("127.0.0.1")),
            _ => (StoreKind::Etcd, "protocol", 2379, None),
        };
        let text = |key: &str| self.text(&format!("/{name}/{key}"));
        let file = |key: &str| self.file(&format!("/{name}/{key}"));
        // A variable has a list in YAML, with or without brackets.
        let listed = match &self.all[name]["hosts"] {
            Value::String(list) => {
                yaml::read(list).ok().filter(Value::is_array).unwrap_or(list.as_str().into())
            }
            list => list.clone(),
        };
        let listed = listed.as_array().cloned().unwrap_or(vec![listed]);
        let hosts = listed.iter().filter_map(Value::as_str).flat_map(|it| it.split(','));
        let mut hosts: Vec<&str> = hosts.map(|it| it.trim().trim_matches(['\'', '"'])).collect();
        hosts.retain(|it| !it.is_empty());
        if hosts.is_empty() || kind == StoreKind::Consul {
            hosts = vec![text("url").or(text("proxy")).or(text("host")).or(host)?];
        }
        let port = text("port").and_then(|it| it.parse().ok()).unwrap_or(port);
        let endpoint = |place: &str| {
            let (scheme, rest) =
                place.split_once("://").unwrap_or((text(scheme).unwrap_or("http"), place));
            let (host, given) =
                split(rest.rsplit('@').next().unwrap_or(rest).trim_end_matches('/'));
            url(scheme, host, given.unwrap_or(port))
        };
        let mut section = Servers {
            datacenter: text("dc").unwrap_or_default().to_owned(),
            endpoints: hosts.into_iter().map(endpoint).collect(),
            ..Servers::usual(kind)
        };
        if section.endpoints[0].starts_with("https") {
            section.ca_file = file("cacert").unwrap_or(system_cas.to_owned());
            section.cert_file = file("cert").unwrap_or_default();
            section.key_file = file("key").or(file("cert")).unwrap_or_default();
        }
        Some(section)
    }

    /// `None` without a scope, a name or a data directory. `exists` says which files there are.
    pub(super) fn local(&self, exists: impl Fn(&Path) -> bool) -> Option<Local> {
        let system_cas = config::system_cas(exists);
        let mut found = Config {
            manager: Manager::Patroni,
            patroni: self.patroni(system_cas),
            ..Config::default()
        };
        found.node.name = self.text("/name").or(self.text("/postgresql/name"))?.to_owned();
        if let Some(user) = self.text("/postgresql/authentication/superuser/username") {
            found.postgres.user = user.to_owned();
        }
        let without_store = match (
            self.servers(system_cas),
            OTHER_STORES.iter().find(|it| self.all[it].is_object()),
        ) {
            (Some(servers), _) => {
                found.set_servers(servers);
                None
            }
            (None, Some(other)) => Some(format!("Patroni uses {other}")),
            (None, None) => Some("Patroni's configuration lists no member of etcd".to_owned()),
        };
        let (cluster, data) = (self.text("/scope")?.to_owned(), self.file("/postgresql/data_dir")?);
        Some(Local { cluster, data, found, without_store, ..Local::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAST: &str =
        "scope: main\nname: pg01\npostgresql: {data_dir: data, listen: 'a,b:5433'}\n";

    fn settings(file: &str, variables: &[(&str, &str)]) -> Settings {
        let files = [LEAST, file].map(|it| yaml::read(it).expect("YAML")).into();
        let variables =
            variables.iter().map(|(name, value)| (format!("PATRONI_{name}"), (*value).to_owned()));
        Settings::new(files, &variables.collect::<Vec<_>>(), "/srv".into())
    }

    fn local(file: &str, variables: &[(&str, &str)]) -> Local {
        settings(file, variables).local(|_| true).expect("complete")
    }

    #[test]
    fn each_way_to_name_etcd_gives_its_urls() {
        for (file, variable, expected) in [
            ("etcd3: {hosts: 'a:1, b'}", "", "http://a:1 http://b:2379"),
            (
                "etcd3: {hosts: [a, '[fd00::1]:2'], protocol: https}",
                "",
                "https://a:2379 https://[fd00::1]:2",
            ),
            ("etcd: {host: a, port: 7}", "", "http://a:7"),
            ("etcd3: {url: 'https://user:secret@a:1/'}", "", "https://a:1"),
            ("etcd3: {hosts: a}", "'b:1','c:1'", "http://b:1 http://c:1"),
            ("", "[\"b:1\", c]", "http://b:1 http://c:2379"),
        ] {
            let local = local(file, &[("ETCD3_HOSTS", variable)]);
            assert_eq!(local.found.etcd.endpoints.join(" "), expected, "{file} {variable}");
            assert_eq!(local.without_store, None);
        }
        let other = local("", &[("ZOOKEEPER_HOSTS", "a")]).without_store;
        assert_eq!(other.as_deref(), Some("Patroni uses zookeeper"));
    }

    #[test]
    fn each_way_to_name_consul_gives_its_url_and_not_its_token() {
        for (file, variable, expected) in [
            ("consul: {token: hunter2}", "", "http://127.0.0.1:8500"),
            ("consul: {host: a, port: 8501, scheme: https}", "", "https://a:8501"),
            ("consul: {url: 'https://a', host: b}", "", "https://a:8500"),
            ("", "a:1", "http://a:1"),
        ] {
            let local = local(file, &[("CONSUL_HOST", variable)]);
            assert_eq!(local.found.servers().describe(), format!("Consul at {expected}"));
            assert!(!format!("{local:?}").contains("hunter2"));
        }
    }

    #[test]
    fn variables_win_and_no_secret_becomes_a_setting() {
        let file = "restapi: {listen: '0.0.0.0:8009', certfile: own.pem, cafile: /ca.pem, authentication: {username: a, \
                    password: old}}\netcd3: {hosts: a, username: patroni, password: hunter2}";
        let variables =
            [("RESTAPI_PASSWORD", "hunter2"), ("NAME", "db1"), ("POSTGRESQL_DATA_DIR", "other")];
        let (settings, local) = (settings(file, &variables), local(file, &variables));
        assert_eq!(settings.login(), Some(("a".into(), "hunter2".into())));
        assert_eq!((settings.postgres_port(), &*local.data), (5433, Path::new("/srv/other")));
        let Config { node, patroni, etcd, .. } = &local.found;
        assert_eq!(
            (&*node.name, &*patroni.api, &*etcd.username),
            ("db1", "https://127.0.0.1:8009", "")
        );
        assert_eq!((&*patroni.ca_file, &*patroni.cert_file), (Path::new("/ca.pem"), Path::new("")));
        assert!(!format!("{local:?}").contains("hunter2"));
    }
}
