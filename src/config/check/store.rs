//! Checks of the section of the store that is in use.

use std::path::Path;

use crate::{
    config::{Config, Etcd, Servers},
    model::StoreKind,
};

pub(super) fn problems(config: &Config, found: &mut Vec<String>) {
    match config.store {
        StoreKind::Etcd => {
            servers(&config.servers(), "etcd.username and etcd.password-file", 2379, found);
            etcd_keys(&config.etcd, found);
        }
        StoreKind::Consul => {
            servers(&config.servers(), "a token in consul.token-file", 8500, found);
            let namespace = &config.consul.namespace;
            let is_odd = |part: &str| ["", ".", ".."].contains(&part) || part.contains(['"', '\\']);
            if namespace.trim_matches('/').split('/').any(is_odd) {
                found.push(format!(
                    "consul.namespace is `{namespace}`; give a path such as pgcm/main"
                ));
            }
        }
        StoreKind::Kubernetes => {
            let (name, namespace) = (&config.kubernetes.name, &config.kubernetes.namespace);
            let namespace = Some(("namespace", namespace)).filter(|it| !it.1.is_empty());
            for (key, value) in
                namespace.into_iter().chain([("name", name)]).filter(|it| !is_label(it.1))
            {
                found.push(format!(
                    "kubernetes.{key} is `{value}`; give at most 63 small letters and digits, with hyphens between them"
                ));
            }
        }
    }
}

/// Whether `name` is a label of DNS, as Kubernetes wants it.
fn is_label(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && name.trim_matches('-') == name
        && name.chars().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '-')
}

/// `login` names the settings for secrets, and `port` is the usual one.
fn servers(servers: &Servers, login: &str, port: u16, found: &mut Vec<String>) {
    let Servers { endpoints, ca_file, cert_file, key_file, .. } = servers;
    let section = servers.kind.section();
    if endpoints.is_empty() {
        found.push(format!("{section}.endpoints is empty; name at least one member's client URL"));
    }
    for endpoint in endpoints {
        if endpoint.contains('@') {
            // The URL is not quoted, because errors that name the member are sent to other machines.
            found.push(format!(
                "{section}.endpoints has a URL with a user or password in it; give them as {login}"
            ));
        } else if !endpoint.starts_with("http://") && !endpoint.starts_with("https://") {
            found.push(format!(
                "{section}.endpoints has `{endpoint}`; give a URL such as http://pg01:{port}"
            ));
        }
    }
    let given = |path: &Path| !path.as_os_str().is_empty();
    let secure = |endpoint: &String| endpoint.starts_with("https://");
    if endpoints.iter().any(secure) {
        if !endpoints.iter().all(secure) {
            found.push(format!(
                "{section}.endpoints has http:// and https://; give all as https://"
            ));
        }
        if !given(ca_file) {
            found.push(format!(
                "{section}.endpoints has https://, but {section}.ca-file is empty; name the file of the CA that signed \
                 the members' certificates, or the system's, such as /etc/ssl/certs/ca-certificates.crt"
            ));
        }
    } else if given(ca_file) || given(cert_file) {
        found.push(format!(
            "{section}.ca-file and {section}.cert-file are for https://, but {section}.endpoints has http://"
        ));
    }
    if given(cert_file) != given(key_file) {
        found.push(format!(
            "{section}.cert-file and {section}.key-file need each other; give both or none"
        ));
    }
}

fn etcd_keys(etcd: &Etcd, found: &mut Vec<String>) {
    let namespace = &etcd.namespace;
    if !namespace.starts_with('/') || namespace.len() < 2 || namespace.ends_with('/') {
        found.push(format!(
            "etcd.namespace is `{namespace}`; it must start with a slash and must not end with one, such as /postgres"
        ));
    }
    let below = etcd.primary_key.strip_prefix(&format!("{namespace}/")).unwrap_or_default();
    let first = below.split('/').next().unwrap_or_default();
    if ["agents", "cluster", "events", "failover", "history", "machines"].contains(&first) {
        found.push(format!(
            "etcd.primary-key is `{}`, but pgcm keeps other values in {namespace}/{first}; give another key",
            etcd.primary_key
        ));
    }
}
