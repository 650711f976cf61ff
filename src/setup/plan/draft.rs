//! Finds out what a machine has: its settings, its address and its PgBouncers.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr, TcpListener},
};

use pgcm_system::{address, files};

use crate::{
    agent::proxy::{lines, render::LAST_GOOD},
    checks::pool_sizes,
    config::{Config, TemplateFile, edit, section::secs, source::Form},
    haproxy,
    machine::{changes::NewFile, place::Place},
    manager::setup::Local,
    model::invitation::{Front, Node},
    setup::{
        SetupOptions,
        error::SetupError,
        node,
        plan::words,
        pooler::{self, Pooler, Search, routes::Map, survey::Managed},
        record::Record,
    },
    wiring,
};

/// A plan before etcd and PgBouncer are known.
pub(in crate::setup) struct Draft {
    pub place: Place,
    /// The present text of pgcm's configuration, if there is one.
    pub(super) text: Option<String>,
    /// The settings that pgcm has found out.
    pub found: Config,
    /// `None` on an application machine.
    pub local: Option<Local>,
    pub system_identifier: String,
    pub nodes: Vec<Node>,
    pub fronts: Vec<Front>,
    pub files: Vec<NewFile>,
    /// What the operator should know besides the notes about PgBouncer's files.
    pub notes: Vec<String>,
    /// The record of this machine, if it has joined already.
    pub before: Option<Record>,
}

impl Draft {
    pub(in crate::setup) fn new(
        place: Place,
        local: Option<Local>,
        system_identifier: String,
    ) -> Result<Self, SetupError> {
        let text = files::optional(files::read_commented(&place.config()))?;
        let mut found = local.as_ref().map(|it| it.found.clone()).unwrap_or_default();
        place.fill(&mut found);
        let (nodes, fronts, files, notes, before) = Default::default();
        let draft = Self {
            place,
            text,
            found,
            local,
            system_identifier,
            nodes,
            fronts,
            files,
            notes,
            before,
        };
        if draft.given()?.source.form != Form::Own {
            return Err(SetupError::OldForm(draft.place.config()));
        }
        Ok(draft)
    }

    pub(super) fn completed(&self, found: &Config) -> Result<(String, Config), SetupError> {
        let edit = if self.before.is_some() { edit::changed } else { edit::completed };
        Ok(edit(&self.place.config(), self.text.as_deref().unwrap_or_default(), found)?)
    }

    /// What the operator has written.
    pub(in crate::setup) fn given(&self) -> Result<Config, SetupError> {
        let text = self.text.as_deref().unwrap_or_default();
        Ok(edit::completed(&self.place.config(), text, &Config::default())?.1)
    }

    /// Whether the operator has written the key at `path`. Even its default then stays, because other machines may use it.
    pub(in crate::setup) fn names(&self, path: &[&str]) -> bool {
        let table =
            self.text.as_deref().and_then(|it| files::without_mark(it).parse::<toml::Table>().ok());
        table.is_some_and(|it| {
            path.iter().try_fold(&toml::Value::Table(it), |it, key| it.get(key)).is_some()
        })
    }

    /// The operator's settings, with what was found so far.
    pub(in crate::setup) fn config(&self) -> Result<Config, SetupError> {
        let config = self.completed(&self.found)?.1;
        match &self.local {
            Some(Local { found, .. }) if found.node.name != config.node.name => {
                Err(SetupError::OtherName {
                    given: config.node.name,
                    real: found.node.name.clone(),
                })
            }
            _ => Ok(config),
        }
    }

    /// Sets the address, unless the name resolves to it. A node has the one that its cluster knows.
    pub(in crate::setup) async fn find_address(
        &mut self,
        name: &str,
        other: Option<IpAddr>,
    ) -> Result<(), SetupError> {
        let addresses = |is_own: bool| {
            let those = self.nodes.iter().filter(move |it| (it.name == name) == is_own);
            those.flat_map(|it| it.addresses.iter().copied()).find(|it| !it.is_loopback())
        };
        let wanted = addresses(true).or_else(|| address::towards(other.or(addresses(false))?));
        if wiring::address(&self.config()?, name).await.ok() != wanted {
            self.found.node.address = wanted.map(|it| it.to_string()).unwrap_or_default();
        }
        let address = wiring::address(&self.config()?, name).await;
        let address = address.map_err(|_| SetupError::NoAddress(self.place.config()))?;
        self.nodes
            .iter_mut()
            .filter(|it| it.name == name)
            .for_each(|it| it.addresses.insert(0, address));
        let any: IpAddr = if address.is_ipv4() { [0; 4].into() } else { [0_u16; 8].into() };
        let Config { api, web, .. } = &mut self.found;
        for listen in [
            &mut api.supervise_listen,
            &mut api.proxy_listen,
            &mut web.supervise_listen,
            &mut web.proxy_listen,
        ] {
            let Ok(first) = listen.parse::<SocketAddr>() else { continue };
            // Another cluster or another program may have the usual port.
            let is_free = |it: &SocketAddr| TcpListener::bind(it).is_ok();
            let all = (first.port()..=u16::MAX).step_by(10).map(|port| SocketAddr::new(any, port));
            *listen = all.into_iter().find(is_free).unwrap_or(first).to_string();
        }
        Ok(())
    }

    /// The cluster as this machine sees it, which has the name `name`.
    pub(in crate::setup) fn map(&self, name: &str) -> Result<Map<'_>, SetupError> {
        let primary = self.nodes.iter().find(|it| it.is_primary).ok_or(SetupError::NoPrimary)?;
        let own = self.nodes.iter().find(|it| it.name == name);
        Ok(Map { nodes: &self.nodes, primary, own, fronts: &self.fronts })
    }

    /// Adds what only this machine can see on the way to the primary.
    pub(in crate::setup) async fn find_fronts(
        &mut self,
        name: &str,
        setup_options: &SetupOptions,
    ) -> Result<(), SetupError> {
        let mut here = vec![[127, 0, 0, 1].into(), std::net::Ipv6Addr::LOCALHOST.into()];
        here.extend(wiring::address(&self.config()?, name).await);
        for section in haproxy::sections() {
            self.fronts.extend(section.fronts(&self.nodes, &here).await);
        }
        let map = self.map(name)?;
        let port = map.primary.port;
        if setup_options.databases.is_empty()
            && let Some(address) = pooler::unknown_floating(map).await?
        {
            // Machines that join later learn it from there.
            self.found.proxy.floating_address = address.to_string();
            self.fronts.push(Front::floating(address, port));
        }
        Ok(())
    }

    /// What the proxy of this machine has already.
    pub(in crate::setup) fn managed(&self) -> Managed {
        self.before.as_ref().map(|_| Managed::of(&self.found)).unwrap_or_default()
    }

    /// The PgBouncers of this machine that pgcm does not manage yet. A node needs none.
    pub(in crate::setup) async fn find_pooler(
        &mut self,
        name: &str,
        setup_options: &SetupOptions,
    ) -> Result<Option<Pooler>, SetupError> {
        self.find_fronts(name, setup_options).await?;
        let (map, managed) = (self.map(name)?, self.managed());
        let (is_node, floating) = (map.own.is_some(), map.floating().next());
        let pooler = match pooler::find(map, &managed, setup_options).await? {
            Search::Found(pooler) => *pooler,
            Search::Others(others) if self.before.is_some() => {
                let note = floating.filter(|_| is_node).map(words::left_alone);
                self.notes.push(note.unwrap_or_else(|| words::not_taken(&others)));
                return Ok(None);
            }
            Search::Others(others) if is_node => {
                self.notes.extend(floating.filter(|_| !others.is_empty()).map(words::left_alone));
                self.found.pgbouncer.admin_sockets.clear();
                return Ok(None);
            }
            Search::Others(others) if others.is_empty() => return Err(SetupError::NoPgbouncer),
            Search::Others(others) => {
                return Err(SetupError::NoDatabase(others[..others.len().min(5)].join("; ")));
            }
        };
        let Config { pgbouncer, proxy, .. } = &mut self.found;
        if managed.sockets.is_empty() {
            pgbouncer.admin_sockets.clear();
            if proxy.hold_without_primary.get().is_zero() {
                proxy.hold_without_primary = secs(50);
            }
        }
        if self.before.is_none() {
            proxy.floating_address.clear();
        }
        pgbouncer.admin_sockets.extend(pooler.processes.iter().map(|it| it.socket.clone()));
        if let Some(address) = pooler.floating {
            proxy.floating_address = address.to_string();
        }
        if is_node {
            // The other nodes probably have the same pools.
            let (pools, accepted) = (
                vec![pooler.connections; self.nodes.len()],
                node::connections(&self.config()?).await,
            );
            self.notes.extend(pool_sizes::compare(&pools, accepted).map(|it| it.to_string()));
        }
        let former =
            pooler.files.iter().flat_map(|(it, _)| &it.changed).map(|it| lines::place(&it.old));
        let former = former.chain(std::mem::take(&mut self.found.proxy.former_places));
        self.found.proxy.former_places = Vec::from_iter(BTreeSet::from_iter(former));
        self.found.proxy.templates.retain(|_| !managed.sockets.is_empty());
        for (adopted, text) in &pooler.files {
            let (source, target) = (adopted.template.clone(), adopted.target.clone());
            // The plan has tested it. With the copy the proxy uses it at once, and cannot come to another verdict.
            for path in [source.clone(), files::beside(&target, LAST_GOOD)] {
                self.files.push(NewFile { mode: 0o640, ..NewFile::secret(path, text.clone()) });
            }
            self.found.proxy.templates.push(TemplateFile {
                source,
                target,
                ..TemplateFile::default()
            });
        }
        self.files.extend(pooler.auth_file.clone().map(|(path, text)| NewFile::secret(path, text)));
        Ok(Some(pooler))
    }
}
