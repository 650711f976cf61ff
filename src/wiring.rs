//! Builds objects from the configuration that several subcommands need.

use std::{net::IpAddr, path::PathBuf, sync::Arc};

use pgcm_system::{
    address::{self, AddressError, OwnAddress},
    files::{self, FileError},
    log::Format,
};
use slog::{Level, Logger};

use crate::{
    config::{
        self, Config,
        load::{ConfigError, Inputs},
    },
    http_client::HttpClientError,
    manager::profile,
    model::StoreKind,
    pgbouncer::Console,
    store::{
        Store,
        consul::Consul,
        document::Document,
        etcd::{
            Etcd, EtcdOptions,
            tls::{Tls, TlsError},
        },
    },
    tls::{CertificateFiles, Certificates},
};

#[derive(Debug, thiserror::Error)]
pub enum PartsError {
    #[error("cannot find the name of this machine; set node.name")]
    NoName(#[source] AddressError),
    #[error("cannot find the address at which others reach this machine; set node.address")]
    NoAddress(#[source] AddressError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Client(#[from] HttpClientError),
    #[error(
        "this pgcm was built without the feature `kubernetes`; install a release, or choose another store"
    )]
    NoKubernetes,
}

/// Reads the configuration, and lets the cluster manager judge its own settings.
pub fn load(inputs: &Inputs) -> Result<Config, ConfigError> {
    let config = inputs.load()?;
    config.store.use_for_hints();
    let problems = profile::of(config.manager).problems(&config);
    if problems.is_empty() {
        Ok(config)
    } else {
        Err(ConfigError::Check { path: config.source.path, problems })
    }
}

/// Name and address of this machine.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
}

/// # Errors
/// If this machine has no address in the configured network. Or if the configuration has neither an address nor a
/// network, and the host name does not resolve to exactly one address.
pub(crate) async fn identity(config: &Config) -> Result<Identity, PartsError> {
    let name = node_name(config)?;
    let address = address(config, &name).await.map_err(PartsError::NoAddress)?;
    Ok(Identity { name, address })
}

/// The address at which others reach this machine, whose name is `name`.
pub(crate) async fn address(config: &Config, name: &str) -> Result<IpAddr, AddressError> {
    match config.node.address.parse::<OwnAddress>() {
        Ok(address) => address.find(),
        // The name is that of the machine with Postgres, or only pgcm knows it.
        Err(_) if !config.postgres.host.is_empty() || config.node.name.starts_with('*') => {
            address::only_ipv4(&address::host_name()?).await.map(IpAddr::V4)
        }
        Err(_) => address::only_ipv4(name).await.map(IpAddr::V4),
    }
}

pub(crate) fn node_name(config: &Config) -> Result<String, PartsError> {
    let group = config.node.name.strip_prefix('*');
    if !config.node.name.is_empty() && group.is_none() {
        return Ok(config.node.name.clone());
    }
    let host = address::host_name().map_err(PartsError::NoName)?;
    if let Some(group) = group {
        // The group's certificate is for names with one more part.
        let first = host.split('.').next().unwrap_or_default();
        return Ok(format!("{first}{group}"));
    }
    // pgcm on all machines must call a node as the cluster does.
    Ok(profile::of(config.manager).node_name(&host).unwrap_or(host))
}

/// # Errors
/// If a secret or a certificate cannot be read. This does not connect yet.
pub fn store(config: &Config) -> Result<Arc<Store>, PartsError> {
    let document = match config.store {
        StoreKind::Etcd => return etcd(config),
        StoreKind::Consul => Document::new(Consul::new(&config.consul)?),
        #[cfg(feature = "kubernetes")]
        StoreKind::Kubernetes => {
            Document::new(crate::store::kubernetes::Kubernetes::new(&config.kubernetes))
        }
        #[cfg(not(feature = "kubernetes"))]
        StoreKind::Kubernetes => return Err(PartsError::NoKubernetes),
    };
    Ok(Arc::new(Store::new(Arc::new(document), "")))
}

fn etcd(config: &Config) -> Result<Arc<Store>, PartsError> {
    let etcd = Etcd::new(EtcdOptions {
        endpoints: config.etcd.endpoints.clone(),
        call_timeout: config.etcd.call_timeout.get(),
        user: etcd_user(&config.etcd)?,
        tls: etcd_tls(&config.etcd)?,
        quota_bytes: u64::from(config.etcd.quota_mb) << 20,
    });
    let store = Store::new(Arc::new(etcd), &config.etcd.namespace);
    Ok(Arc::new(store.with_primary_key(&config.etcd.primary_key)))
}

fn etcd_user(section: &config::Etcd) -> Result<Option<(String, String)>, FileError> {
    if section.username.is_empty() {
        return Ok(None);
    }
    Ok(Some((section.username.clone(), files::read_secret(&section.password_file)?)))
}

fn etcd_tls(section: &config::Etcd) -> Result<Option<Tls>, TlsError> {
    let given = |path: &PathBuf| !path.as_os_str().is_empty();
    if !given(&section.ca_file) {
        return Ok(None);
    }
    let tls = Tls::trusting(&section.ca_file)?;
    if !given(&section.cert_file) {
        return Ok(Some(tls));
    }
    tls.showing(&section.cert_file, &section.key_file).map(Some)
}

/// Paths of the API certificates.
pub(crate) fn certificate_files(config: &Config) -> CertificateFiles {
    let config::Api { ca_file, certificate_file, key_file, .. } = &config.api;
    CertificateFiles {
        ca: ca_file.clone(),
        certificate: certificate_file.clone(),
        key: key_file.clone(),
    }
}

/// The certificates of this machine, whose name is `host`.
pub(crate) fn certificates(config: &Config, host: &str, log: Logger) -> Arc<Certificates> {
    Arc::new(Certificates::new(certificate_files(config), host, log))
}

pub(crate) fn log_format(config: &Config) -> Format {
    match config.log.format.as_str() {
        "text" => Format::Text,
        "json" => Format::Json,
        _ => Format::Auto,
    }
}

pub(crate) fn log_level(config: &Config) -> Level {
    // `config::check` accepts only valid levels.
    config.log.level.parse().unwrap_or(Level::Info)
}

/// One console for each PgBouncer process.
pub(crate) fn consoles(config: &Config) -> Vec<Console> {
    let section = &config.pgbouncer;
    let limit = section.query_timeout.get();
    let console = |socket: &std::path::PathBuf| {
        Console::new(socket.clone(), section.admin_user.clone(), limit)
            .with_password(config.console_password())
    };
    section.admin_sockets.iter().map(console).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_with_the_same_configuration_have_different_names() {
        let node = config::Node { name: "*.web.apps".to_owned(), ..config::Node::default() };
        let name = node_name(&Config { node, ..Config::default() }).expect("a name");
        let host = address::host_name().expect("a host name");
        let (first, group) = name.split_once('.').expect("a group");
        assert!(group == "web.apps" && !first.is_empty() && host.starts_with(first), "{name}");
    }
}
