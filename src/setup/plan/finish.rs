//! Makes a plan of a draft: the units, the files and the record.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use pgcm_system::user::Identity;

use crate::{
    checks::load_balancer,
    config::{Config, source::sha256},
    haproxy::{self, change::Change},
    machine::{
        changes::{Changes, NewFile},
        systemd,
    },
    manager::profile,
    model::{AgentKind, CLUSTER, Machine},
    setup::{
        error::SetupError,
        owners,
        plan::{Application, Plan, Signer, draft::Draft, words::notes},
        pooler::Pooler,
        record::Record,
        units,
    },
    store::Store,
    tls::pin,
    wiring,
};

impl Draft {
    /// The units in the order of their start. Adds their drop-ins to the files.
    async fn units(
        &mut self,
        config: &Config,
        user: &Identity,
        pooler: Option<&Pooler>,
    ) -> Vec<String> {
        let tls = self.place.file("tls");
        let mut read: Vec<&Path> = config.pgbouncer.admin_sockets.iter().map(|it| &**it).collect();
        let servers = config.servers();
        read.extend([&*servers.ca_file, &servers.cert_file]);
        let mut all = Vec::new();
        if let Some(local) = &self.local {
            // Each may be a link, as in Pigsty.
            let own = || local.file.iter().chain([&local.data]);
            let own = Vec::from_iter(own().cloned().chain(own().flat_map(fs::canonicalize)));
            let read = [
                &read[..],
                &Vec::from_iter(own.iter().map(PathBuf::as_path)),
                &[&*config.postgres.socket_dir],
                &profile::of(config.manager).files(config),
            ]
            .concat();
            let text = format!(
                "[Service]\nSupplementaryGroups=haclient\n{}",
                systemd::access(&read, &[&tls])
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
                systemd::access(&read, &write)
            );
            let stand_in = self.drop_in(&self.place.unit(units::STAND_IN));
            self.files.push(NewFile::public(stand_in, text.clone()));
            all.push((self.place.unit(AgentKind::Proxy), text));
        }
        if let Some(unit) = self.local.as_ref().and_then(units::hand_over)
            && match self.before {
                Some(_) => self.has(&unit),
                None => systemd::systemctl(&["is-enabled", &unit]).await.is_err(),
            }
        {
            let mut needed = units::on_the_way();
            needed.extend(all.iter().map(|(it, _)| it.clone()));
            let after: String = needed.iter().map(|it| format!("After={it}.service\n")).collect();
            all.push((
                unit,
                format!(
                    "[Unit]\n{after}[Service]\nEnvironment=\"OPTIONS={}\"\n",
                    self.place.options()
                ),
            ));
        }
        for (unit, text) in &all {
            self.files.push(NewFile::public(self.drop_in(unit), text.clone()));
        }
        all.into_iter().map(|(unit, _)| unit).filter(|it| !self.has(it)).collect()
    }

    /// Whether an earlier command has enabled this `unit`.
    fn has(&self, unit: &String) -> bool {
        self.before.as_ref().is_some_and(|it| it.changes.units.contains(unit))
    }

    /// The drop-ins of an earlier command stay as they are. systemd adds their paths up.
    fn drop_in(&self, unit: &str) -> PathBuf {
        let usual = systemd::drop_in(unit);
        let later = (51..).map(|number| usual.with_file_name(format!("{number}-joined.conf")));
        later.take_while(|_| self.before.is_some()).find(|it| !it.exists()).unwrap_or(usual)
    }

    /// This machine as the store will list it, and the pin of its cluster. Adds the files of a new member.
    fn member(&mut self, config: &Config, parts: &Parts) -> Result<(Machine, String), SetupError> {
        let agents = [
            (AgentKind::Supervise, self.local.is_some()),
            (AgentKind::Proxy, parts.pooler.is_some()),
        ];
        let agents = agents.into_iter().filter_map(|(kind, runs)| runs.then_some(kind)).collect();
        let Application { key, signer, trusted, pin } = match &parts.member {
            Member::New(application) => application,
            Member::Known { machine, pin } => {
                return Ok((Machine { agents, ..machine.clone() }, pin.clone()));
            }
        };
        self.files.push(NewFile::public(config.api.ca_file.clone(), trusted.clone()));
        self.files.push(NewFile::secret(config.api.key_file.clone(), key.clone()));
        let key = pin::of_key(&crate::tls::issue::public_key(key)?);
        let (pin, signs) = (pin.clone().unwrap_or(key.clone()), matches!(signer, Signer::Own(_)));
        Ok((Machine { name: parts.name.clone(), agents, key, signs }, pin))
    }

    /// Completes the plan.
    pub(in crate::setup) async fn finish(mut self, parts: Parts) -> Result<Plan, SetupError> {
        self.found.failover.hold_for_manager |= self.local.is_some() && self.before.is_none();
        let (text, config) = self.completed(&self.found)?;
        let units = self.units(&config, &parts.user, parts.pooler.as_ref()).await;
        let (machine, pin) = self.member(&config, &parts)?;
        let Parts { user, pooler, store, member, .. } = parts;
        let application = if let Member::New(it) = member { Some(it) } else { None };
        let certificate = application.as_ref().map(|_| &config.api.certificate_file);
        let targets =
            Vec::from_iter(pooler.iter().flat_map(|it| &it.files).map(|(it, _)| &*it.target));
        let loans = owners::loans(&targets, &user).await?;
        let record = Record {
            is_complete: false,
            is_without_etcd: false,
            stays_at_primary: false,
            pin,
            machine,
            system_identifier: self.system_identifier.clone(),
            user: user.name.clone(),
            keeps_keys: store.get(CLUSTER).await?.is_some(),
            changes: Changes::plan(units, self.files.iter().map(|it| &it.path).chain(certificate))?,
            config: (self.text.clone(), sha256(&text)),
            owners: loans.iter().map(|it| it.owner.clone()).collect(),
            adopted: pooler.iter().flat_map(|it| &it.files).map(|(it, _)| it.clone()).collect(),
            fronts: Some(self.fronts.clone()),
            before: self.before.clone().map(Box::new),
        };
        let (seen, notes) = (
            self.seen(&config, pooler.as_ref()),
            [notes(pooler.as_ref()), self.notes.clone()].concat(),
        );
        let mut steps = self.steps(&config, &record);
        let hosts = store.hosts().await?;
        // Until then, HAProxy must disconnect the clients of a demoted node that has no pgcm.
        let is_last =
            self.nodes.iter().all(|it| it.name == record.machine.name || hosts.contains(&it.name));
        let awaits_proxies = self.before.is_some() && {
            let agents = store.agents().await?;
            let mut others = self.nodes.iter().filter(|it| it.name != record.machine.name);
            others.any(|it| !agents.contains(&format!("{}/proxy", it.name)))
        };
        let is_last = is_last && !awaits_proxies;
        let ports = load_balancer::ports(&wiring::consoles(&config));
        let sections = if is_last { haproxy::for_writers(&ports) } else { Vec::new() };
        let haproxy = Change::rerouting(haproxy::of_cluster(sections, &[]).await);
        steps.extend(haproxy.steps());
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
            loans,
            user,
            store,
            application,
            haproxy,
            awaits_proxies,
        })
    }
}

/// What [`Draft::finish`] needs from `init` or `join`.
pub(in crate::setup) struct Parts {
    pub name: String,
    pub user: Identity,
    pub pooler: Option<Pooler>,
    pub store: Arc<Store>,
    pub member: Member,
}

/// Whether the cluster knows this machine already.
pub(in crate::setup) enum Member {
    New(Application),
    Known { machine: Machine, pin: String },
}
