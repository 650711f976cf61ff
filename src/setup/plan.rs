//! All that a machine needs to join. Making a plan changes nothing.

use std::{
    fs,
    net::{IpAddr, SocketAddr, TcpListener},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use pgcm_system::{address, files, user::Identity};

use crate::{
    checks::pgbouncer_files,
    config::{
        Config, TemplateFile, edit,
        section::secs,
        source::{Form, sha256},
    },
    etcd::Etcd,
    haproxy,
    manager::{profile, setup::Local},
    model::{
        AgentKind, CLUSTER, Machine,
        invitation::{Front, Node},
    },
    rpc::{authority::Authority, pb},
    setup::{
        Wishes,
        error::SetupError,
        place::Place,
        pooler::{self, Pooler, Search, edit::shown, ways::Map},
        record::Record,
        units,
    },
    tls::{issue::Pair, pin},
    wiring,
};

/// A plan before etcd and PgBouncer are known.
pub(super) struct Draft {
    pub place: Place,
    /// The present text of pgcm's configuration, if there is one.
    text: Option<String>,
    /// The settings that pgcm has found out.
    pub found: Config,
    /// `None` on an application machine.
    pub local: Option<Local>,
    pub system_identifier: String,
    pub nodes: Vec<Node>,
    pub fronts: Vec<Front>,
    pub files: Vec<NewFile>,
}

/// A file that the user of the services can read.
pub(super) struct NewFile {
    pub path: PathBuf,
    pub text: String,
    pub mode: u32,
    /// Otherwise that user owns it.
    pub is_roots: bool,
}

/// Who signs the certificate of this machine.
pub(super) enum Signer {
    Own(Pair),
    Other(Box<Authority>, pb::Applicant),
}

pub(crate) struct Plan {
    pub place: Place,
    pub config: Config,
    /// What was found, what will be done, and what else the operator should know.
    pub seen: Vec<String>,
    pub steps: Vec<String>,
    pub notes: Vec<String>,
    pub nodes: Vec<Node>,
    pub(super) record: Record,
    pub(super) files: Vec<NewFile>,
    pub(super) user: Identity,
    pub(super) etcd: Arc<Etcd>,
    /// The private key of this machine.
    pub(super) key: String,
    pub(super) signer: Signer,
}

impl NewFile {
    pub(super) fn secret(path: PathBuf, text: String) -> Self {
        Self { path, text, mode: 0o600, is_roots: false }
    }

    pub(super) fn public(path: PathBuf, text: String) -> Self {
        Self { path, text, mode: 0o644, is_roots: true }
    }
}

impl Draft {
    pub(super) fn new(
        place: Place,
        local: Option<Local>,
        system_identifier: String,
    ) -> Result<Self, SetupError> {
        let text = match files::read_commented(&place.config()) {
            Err(error) if error.is_missing() => None,
            text => Some(text?),
        };
        let mut found = local.as_ref().map(|it| it.found.clone()).unwrap_or_default();
        place.fill(&mut found);
        let (nodes, fronts, files) = Default::default();
        let draft = Self { place, text, found, local, system_identifier, nodes, fronts, files };
        if draft.given()?.source.form != Form::Own {
            return Err(SetupError::OldForm(draft.place.config()));
        }
        Ok(draft)
    }

    fn completed(&self, found: &Config) -> Result<(String, Config), SetupError> {
        Ok(edit::completed(&self.place.config(), self.text.as_deref().unwrap_or_default(), found)?)
    }

    /// What the operator has written.
    pub(super) fn given(&self) -> Result<Config, SetupError> {
        Ok(self.completed(&Config::default())?.1)
    }

    /// The same with what was found so far.
    pub(super) fn config(&self) -> Result<Config, SetupError> {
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
    pub(super) async fn find_address(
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

    /// The PgBouncers of this machine, which has the name `name`. A node needs none.
    pub(super) async fn find_pooler(
        &mut self,
        name: &str,
        wishes: &Wishes,
    ) -> Result<Option<Pooler>, SetupError> {
        let primary = self.nodes.iter().find(|it| it.is_primary).ok_or(SetupError::NoPrimary)?;
        let own = self.nodes.iter().find(|it| it.name == name);
        let mut here = vec![[127, 0, 0, 1].into(), std::net::Ipv6Addr::LOCALHOST.into()];
        here.extend(wiring::address(&self.config()?, name).await);
        for section in haproxy::sections() {
            self.fronts.extend(section.fronts(&self.nodes, &here).await);
        }
        let map = Map { nodes: &self.nodes, primary, own, fronts: &self.fronts };
        let pooler = match pooler::find(map, wishes).await? {
            Search::Found(pooler) => *pooler,
            Search::Others(_) if own.is_some() => {
                self.found.pgbouncer.admin_sockets.clear();
                return Ok(None);
            }
            Search::Others(others) if others.is_empty() => return Err(SetupError::NoPgbouncer),
            Search::Others(others) => {
                return Err(SetupError::NoDatabase(others[..others.len().min(5)].join("; ")));
            }
        };
        self.found.pgbouncer.admin_sockets =
            pooler.processes.iter().map(|it| it.socket.clone()).collect();
        self.found.proxy.hold_without_primary = secs(50);
        self.found.proxy.templates.clear();
        for (adopted, text) in &pooler.files {
            let (source, target) = (adopted.template.clone(), adopted.target.clone());
            self.files
                .push(NewFile { mode: 0o640, ..NewFile::secret(source.clone(), text.clone()) });
            self.found.proxy.templates.push(TemplateFile {
                source,
                target,
                ..TemplateFile::default()
            });
        }
        self.files.extend(pooler.auth_file.clone().map(|(path, text)| NewFile::secret(path, text)));
        Ok(Some(pooler))
    }

    /// The units in the order of their start. Adds their drop-ins to the files.
    async fn units(
        &mut self,
        config: &Config,
        user: &Identity,
        pooler: Option<&Pooler>,
    ) -> Vec<String> {
        let tls = self.place.file("tls");
        let mut read: Vec<&Path> = config.pgbouncer.admin_sockets.iter().map(|it| &**it).collect();
        read.extend([&*config.etcd.ca_file, &config.etcd.cert_file]);
        let mut all = Vec::new();
        if self.local.is_some() {
            let read = [
                &read[..],
                &[&*config.postgres.socket_dir],
                &profile::of(config.manager).files(config),
            ]
            .concat();
            let text = format!(
                "[Service]\nSupplementaryGroups=haclient\n{}",
                units::access(&read, &[&tls])
            );
            all.push((self.place.unit(AgentKind::Supervise), text));
        }
        if let Some(pooler) = pooler {
            let mut write: Vec<&Path> =
                pooler.files.iter().filter_map(|(it, _)| it.target.parent()).collect();
            write.dedup();
            write.push(&tls);
            let text = format!(
                "[Service]\nUser={}\nGroup={}\n{}",
                user.name,
                user.gid,
                units::access(&read, &write)
            );
            all.push((self.place.unit(AgentKind::Proxy), text));
        }
        let hand_over = self
            .local
            .as_ref()
            .and_then(|it| Some(format!("pgcm-hand-over@{}", it.unit.as_ref()?)));
        if let Some(unit) = hand_over
            && units::systemctl(&["is-enabled", &unit]).await.is_err()
        {
            let poolers =
                pooler.iter().flat_map(|it| &it.processes).filter_map(|it| it.unit.as_ref());
            let after: String = all
                .iter()
                .map(|(it, _)| it)
                .chain(poolers)
                .map(|it| format!("After={it}.service\n"))
                .collect();
            all.push((
                unit,
                format!(
                    "[Unit]\n{after}[Service]\nEnvironment=\"OPTIONS={}\"\n",
                    self.place.options()
                ),
            ));
        }
        self.files.extend(
            all.iter().map(|(unit, text)| NewFile::public(units::drop_in(unit), text.clone())),
        );
        all.into_iter().map(|(unit, _)| unit).collect()
    }

    /// Completes the plan.
    pub(super) async fn finish(mut self, parts: Parts) -> Result<Plan, SetupError> {
        let Parts { name, user, pooler, etcd, key, signer, trusted, pin } = parts;
        self.found.failover.hold_for_manager = self.local.is_some();
        let (text, config) = self.completed(&self.found)?;
        let units = self.units(&config, &user, pooler.as_ref()).await;
        self.files.push(NewFile::public(config.api.ca_file.clone(), trusted));
        self.files.push(NewFile::secret(config.api.key_file.clone(), key.clone()));
        let agents =
            [(AgentKind::Supervise, self.local.is_some()), (AgentKind::Proxy, pooler.is_some())];
        let machine = Machine {
            name,
            agents: agents.into_iter().filter_map(|(kind, runs)| runs.then_some(kind)).collect(),
            key: pin::of_key(&crate::tls::issue::public_key(&key)?),
            signs: matches!(signer, Signer::Own(_)),
        };
        let record = Record {
            is_complete: false,
            pin: pin.unwrap_or(machine.key.clone()),
            machine,
            system_identifier: self.system_identifier.clone(),
            user: user.name.clone(),
            keeps_keys: etcd.get(CLUSTER).await?.is_some(),
            units,
            created: created(
                self.files.iter().map(|it| &it.path).chain([&config.api.certificate_file]),
            )?,
            config: (self.text.clone(), sha256(&text)),
            owners: pooler.as_ref().map_or(Ok(Vec::new()), owners)?,
            adopted: pooler.iter().flat_map(|it| &it.files).map(|(it, _)| it.clone()).collect(),
        };
        let (seen, notes) = (self.seen(&config, pooler.as_ref()), notes(pooler.as_ref()));
        let steps = self.steps(&config, &record);
        let Self { place, mut files, nodes, .. } = self;
        let mode = fs::metadata(place.config()).map_or(0o644, |it| it.mode() & 0o777 | 0o040);
        files.push(NewFile { mode, ..NewFile::public(place.config(), text) });
        Ok(Plan {
            place,
            config,
            seen,
            steps,
            notes,
            nodes,
            record,
            files,
            user,
            etcd,
            key,
            signer,
        })
    }

    fn seen(&self, config: &Config, pooler: Option<&Pooler>) -> Vec<String> {
        let node =
            |it: &Node| format!("{}{}", it.name, if it.is_primary { " (primary)" } else { "" });
        let mut seen = Vec::from_iter(self.local.as_ref().map(|it| {
            format!(
                "{}: {} of {}, at port {}",
                it.source, config.node.name, it.cluster, config.postgres.port
            )
        }));
        seen.push(format!(
            "the nodes {}",
            self.nodes.iter().map(node).collect::<Vec<_>>().join(", ")
        ));
        seen.push(format!(
            "etcd at {}; pgcm's keys begin with {}",
            config.etcd.endpoints.join(", "),
            config.etcd.namespace
        ));
        let processes = pooler.iter().flat_map(|it| &it.processes);
        seen.extend(processes.map(|it| format!("PgBouncer with {}", it.files.first().display())));
        seen.extend(
            pooler.is_none().then(|| "no PgBouncer here that leads to this cluster".to_owned()),
        );
        seen
    }

    fn steps(&self, config: &Config, record: &Record) -> Vec<String> {
        let mut steps = vec![format!(
            "write {}, and a certificate for {}",
            self.place.config().display(),
            record.machine.name
        )];
        if record.machine.signs {
            steps.push(format!(
                "keep the key of the cluster's CA in {}",
                config.api.ca_directory.display()
            ));
        }
        for adopted in &record.adopted {
            let mut step = format!(
                "write {} from now on, from {}:",
                adopted.target.display(),
                adopted.template.display()
            );
            let changed = adopted.changed.iter().flat_map(|it| [("-", &it.old), ("+", &it.new)]);
            for (sign, line) in changed.chain(adopted.added.iter().map(|it| ("+", it))) {
                step += &format!("\n    {sign} {}", shown(line));
            }
            steps.push(step);
        }
        steps.extend(
            record
                .owners
                .iter()
                .map(|(path, ..)| format!("give {} to {}", path.display(), record.user)),
        );
        steps.push(format!("enable and start {}", record.units.join(", ")));
        let changes = self.local.iter().flat_map(|_| profile::of(config.manager).setup().changes());
        steps.extend(changes.map(|it| (*it).to_owned()));
        steps
    }
}

/// What [`Draft::finish`] needs from `init` or `join`.
pub(super) struct Parts {
    pub name: String,
    pub user: Identity,
    pub pooler: Option<Pooler>,
    pub etcd: Arc<Etcd>,
    pub key: String,
    pub signer: Signer,
    /// The cluster's CAs.
    pub trusted: String,
    /// That of the cluster's tokens. `None`: this machine makes them.
    pub pin: Option<String>,
}

/// These `files`, each after its directories that do not exist yet.
fn created<'a>(files: impl Iterator<Item = &'a PathBuf>) -> Result<Vec<PathBuf>, SetupError> {
    let mut all: Vec<PathBuf> = Vec::new();
    for file in files {
        if file.exists() {
            return Err(SetupError::Occupied(file.clone()));
        }
        let missing: Vec<&Path> = file
            .ancestors()
            .take_while(|it| !it.exists() && !all.iter().any(|known| known == it))
            .collect();
        all.extend(missing.into_iter().rev().map(Path::to_owned));
    }
    Ok(all)
}

/// What `pgcm proxy` must own to replace PgBouncer's files, with its present owner.
fn owners(pooler: &Pooler) -> Result<Vec<(PathBuf, u32, u32)>, SetupError> {
    let (Identity { uid, gid, .. }, mut all) = (&pooler.user, Vec::new());
    for path in pooler.files.iter().flat_map(|(it, _)| it.target.ancestors().take(2)) {
        let found = fs::symlink_metadata(path)
            .map_err(|source| SetupError::Change { path: path.to_owned(), source })?;
        let is_owned = found.uid() == *uid && (found.is_dir() || found.gid() == *gid);
        if !is_owned
            && found.is_dir()
            && !path.file_name().is_some_and(|it| it.to_string_lossy().contains("bouncer"))
        {
            return Err(SetupError::SharedDirectory(path.to_owned()));
        }
        let owner = (path.to_owned(), found.uid(), found.gid());
        if !is_owned && !all.contains(&owner) {
            all.push(owner);
        }
    }
    Ok(all)
}

fn notes(pooler: Option<&Pooler>) -> Vec<String> {
    let mut notes = Vec::new();
    for process in pooler.iter().flat_map(|it| &it.processes) {
        notes.extend(pgbouncer_files::problems(
            &process.files,
            std::slice::from_ref(&process.socket),
        ));
        if !process.fixed.is_empty() {
            notes.push(format!(
                "these databases of PgBouncer stay where they are, but wait in a failover too: {}; if one leads to the primary, \
                 add --database NAME",
                process.fixed.join(", ")
            ));
        }
    }
    let changed = pooler.iter().flat_map(|it| &it.files).flat_map(|(it, _)| &it.changed);
    if changed.into_iter().any(|it| it.way == pooler::edit::Way::Local) {
        notes.push(
            "this PgBouncer will lead to the primary also while its node is a standby, so clients that come here to read will \
             read there"
                .to_owned(),
        );
    }
    notes.dedup();
    notes
}
