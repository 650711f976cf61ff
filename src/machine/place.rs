//! Where the files of one cluster are on this machine, and what its units are called.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{
    config::{Config, load::DEFAULT_PATH},
    machine::MachineError,
};

pub(crate) const DIRECTORY: &str = "/etc/pgsql-cluster-manager";

/// The name of the second place of a cluster begins with this.
const SECOND: &str = "upgrade";

/// The first cluster of a machine has no name, and the paths that are pgcm's defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Place {
    name: Option<String>,
}

/// `text` as a part of the name of a file, a unit or a user.
pub(crate) fn plain(text: &str) -> String {
    let plain = |it: char| if it.is_ascii_alphanumeric() || it == '_' { it } else { '-' };
    text.trim_matches('/').chars().map(plain).collect()
}

impl Place {
    /// The one whose configuration is `file`, or the first.
    pub(crate) fn of(file: Option<&Path>) -> Result<Self, MachineError> {
        let Some(file) = file.filter(|it| *it != Path::new(DEFAULT_PATH)) else {
            return Ok(Self::default());
        };
        let place = Self { name: file.file_stem().map(|it| plain(&it.to_string_lossy())) };
        if place.config() == file {
            Ok(place)
        } else {
            Err(MachineError::OddPlace(file.to_owned()))
        }
    }

    /// The first place, and all others that have a directory.
    pub(crate) fn all() -> Vec<Self> {
        let names = fs::read_dir(DIRECTORY).into_iter().flatten().flatten();
        let names =
            names.filter_map(|it| Some(it.file_name().to_str()?.strip_suffix(".d")?.to_owned()));
        [None].into_iter().chain(names.map(Some)).map(|name| Self { name }).collect()
    }

    /// A place for `cluster` that is not in use. `file` is the operator's choice.
    pub(crate) fn free(file: Option<&Path>, cluster: &str) -> Result<Self, MachineError> {
        let mut place = Self::of(file)?;
        if file.is_none() && place.record().exists() {
            place.name = Some(plain(cluster));
        }
        let used = [place.record(), place.tls("host.key")].into_iter().find(|it| it.exists());
        used.map_or(Ok(place), |file| Err(MachineError::Occupied(file)))
    }

    /// Whether nobody has set pgcm up here, also not by hand.
    pub(crate) fn is_unused(&self) -> bool {
        !self.tls("host.key").exists()
    }

    /// The place of the second supervise that a major upgrade of this cluster needs.
    pub(crate) fn second(&self) -> Self {
        let name = self.name.as_ref().map(|name| format!("-{name}")).unwrap_or_default();
        Self { name: Some(format!("{SECOND}{name}")) }
    }

    /// The reverse of [`Self::second`]. Any other place stays the same.
    pub(crate) fn usual(self) -> Self {
        match self.name().strip_prefix(SECOND) {
            Some("") => Self::default(),
            Some(rest) if rest.starts_with('-') => Self { name: Some(rest[1..].to_owned()) },
            _ => self,
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or("config")
    }

    pub(crate) fn config(&self) -> PathBuf {
        Path::new(DIRECTORY).join(format!("{}.toml", self.name()))
    }

    pub(crate) fn directory(&self) -> PathBuf {
        self.name
            .as_ref()
            .map_or(DIRECTORY.into(), |name| Path::new(DIRECTORY).join(format!("{name}.d")))
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory().join(name)
    }

    pub(crate) fn tls(&self, name: &str) -> PathBuf {
        self.file("tls").join(name)
    }

    /// The file with the password for a major upgrade.
    pub(crate) fn upgrade_password(&self) -> PathBuf {
        self.file("upgrade.password")
    }

    pub(crate) fn record(&self) -> PathBuf {
        self.file("joined.json")
    }

    pub(crate) fn unit(&self, kind: impl std::fmt::Display) -> String {
        format!(
            "pgcm-{kind}{}",
            self.name.as_ref().map(|name| format!("@{name}")).unwrap_or_default()
        )
    }

    /// What follows `pgcm` in each command for this cluster. Empty, or it ends with a space.
    pub(crate) fn options(&self) -> String {
        self.name
            .as_ref()
            .map(|_| format!("--config-file {} ", self.config().display()))
            .unwrap_or_default()
    }

    /// Makes `config` use the certificates of this place.
    pub(crate) fn fill(&self, config: &mut Config) {
        let api = &mut config.api;
        [api.ca_file, api.certificate_file, api.key_file] =
            ["ca.pem", "host.pem", "host.key"].map(|it| self.tls(it));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::AgentKind;

    #[test]
    fn the_first_place_has_the_defaults_and_others_have_a_name() {
        let mut config = Config::default();
        let first = Place::of(Some(Path::new(DEFAULT_PATH))).expect("a place");
        first.fill(&mut config);
        assert_eq!(
            (config, first.unit(AgentKind::Proxy)),
            (Config::default(), "pgcm-proxy".to_owned())
        );
        let shop = Place::of(Some(&Path::new(DIRECTORY).join("shop.toml"))).expect("a place");
        assert_eq!(shop.unit(AgentKind::Proxy), "pgcm-proxy@shop");
        assert_eq!(shop.second().unit(AgentKind::Supervise), "pgcm-supervise@upgrade-shop");
        for place in [first, shop] {
            assert_eq!([place.second().usual(), place.clone().usual()], [place.clone(), place]);
        }
        for odd in [
            "/tmp/shop.toml",
            "/etc/pgsql-cluster-manager/a b.toml",
            "/etc/pgsql-cluster-manager/shop",
        ] {
            assert!(Place::of(Some(Path::new(odd))).is_err(), "{odd}");
        }
    }
}
