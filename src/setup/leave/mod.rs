//! Removes pgcm from this machine, or a machine that is gone from the cluster.

pub(crate) mod last_clients;
mod pooler;
mod settle;

use std::sync::Arc;

use pgcm_system::{error::chain, files, user::Identity};

use crate::{
    agent::proxy::{route::Route, writers::Writers},
    checks::load_balancer,
    config::{Config, load, source::sha256},
    haproxy::{self, change::Change},
    machine::{MachineError, place::Place},
    setup::{
        error::SetupError,
        leave::last_clients::LastClients,
        node,
        pooler::file_check,
        record::Record,
        store_access, undo,
        units::{self, HAND_OVER},
    },
    store::{Store, lock::Acquired, upgrade::Stored},
    wiring,
};

/// How this machine would leave now.
pub(crate) struct Departure {
    pub steps: Vec<String>,
    pub notes: Vec<String>,
    /// What the operator may paste afterwards.
    pub commands: Option<String>,
    /// It lists what is to be undone.
    record: Record,
    last_clients: Option<LastClients>,
    haproxy: Change,
}

pub(crate) struct Leaver {
    place: Place,
    config: Config,
    record: Record,
    user: Identity,
    store: Arc<Store>,
}

impl Leaver {
    /// If it `stays_at_primary`, no database gets its old address back.
    pub(crate) async fn new(place: Place, stays_at_primary: bool) -> Result<Self, SetupError> {
        let mut record =
            Record::read(&place)?.ok_or_else(|| SetupError::NotJoined(place.config()))?;
        record.stays_at_primary |= stays_at_primary;
        // A playbook may have put the old text back, which `undo` would take for a join that has started no daemon.
        if let Some(old) = record.config.0.as_ref().filter(|_| record.is_complete)
            && files::read_commented(&place.config()).is_ok_and(|it| it == *old)
        {
            record.config.1 = sha256(old);
        }
        let (config, user) = (load::load(&place.config())?, Identity::of(&record.user)?);
        let store = store_access::connect(&config, &user).await?;
        Ok(Self { place, config, record, user, store })
    }

    /// Changes nothing.
    pub(crate) async fn plan(&self) -> Result<Departure, SetupError> {
        // A join that has not ended leaves what was there before it.
        let Record { is_complete: has_joined, keeps_keys, .. } = self.record;
        let keeps_keys = keeps_keys && !has_joined;
        let mut record = Record { is_complete: false, keeps_keys, ..self.record.clone() };
        let (route, mut notes) = (self.route().await?, Vec::new());
        let stored = match self.stored().await {
            Ok(stored) => stored,
            Err(error) => {
                record.is_without_etcd = true;
                notes.push(format!(
                    "{}. So pgcm's keys there stay, and so do its changes in the cluster manager, which do no harm. If pgcm \
                     stays on other machines, run there later: pgcm leave {}",
                    chain(&error),
                    record.machine.name
                ));
                Stored { active: route.as_ref().map(|it| it.view.clone()), ..Stored::default() }
            }
        };
        // The new cluster has another unit of its manager.
        if stored.upgrade.is_some()
            && record.changes.units.iter().any(|it| it.starts_with(HAND_OVER))
        {
            let unit = node::watched(&self.config).await.as_ref().and_then(units::hand_over);
            record.changes.units.extend(unit.filter(|it| !self.record.changes.units.contains(it)));
        }
        let mut steps = vec![format!("stop and disable {}", record.changes.units.join(", "))];
        notes.extend(self.restore_files(&stored, &mut record, &mut steps).await?);
        let has_writers = route.as_ref().is_some_and(|it| it.writers.is_some());
        let last_clients = route.and_then(|it| self.last_clients(it));
        notes.extend(last_clients.as_ref().map(|it| it.note(&self.place)));
        // The rest of a command that has not ended must be undone in any case.
        if has_joined {
            let is_reloaded = last_clients.as_ref().is_none_or(|it| !it.is_forwarding);
            let doubt = file_check::test_originals(&record.adopted, is_reloaded).await?;
            notes.extend(doubt.map(|why| format!("PgBouncer's old lines may not work: {why}")));
        }
        let ports = load_balancer::ports(&wiring::consoles(&self.config));
        // confd drops a node whose cluster manager is stopped.
        let view = stored.active.as_ref().filter(|_| record.machine.is_node());
        let nodes = Vec::from_iter(
            view.iter().flat_map(|it| it.others().map(|it| it.1).chain([it.primary.address])),
        );
        let sections = if has_joined { haproxy::for_writers(&ports) } else { Vec::new() };
        let haproxy = Change::restoring(haproxy::of_cluster(sections, &nodes).await);
        steps.extend(haproxy.steps());
        notes.extend((has_writers || !haproxy.steps().is_empty()).then(|| {
            "a changed HAProxy would not disconnect writers from this node when it is demoted; on each machine with HAProxy \
             that does not leave now, run: pgcm load-balancer --undo"
                .to_owned()
        }));
        if stored.is_open() {
            notes.push(
                "a major upgrade has not ended, and needs pgcm on the nodes and at each PgBouncer; unless this \
                 machine goes away, run `pgcm upgrade finish` or `abort` first"
                    .to_owned(),
            );
        }
        steps.push(format!(
            "put {} back, and remove this machine's certificate",
            self.place.config().display()
        ));
        let mut departure =
            Departure { steps, notes, commands: None, record, last_clients, haproxy };
        if departure.record.is_without_etcd {
            self.keep_ca(&mut departure.record, &mut departure.notes);
        } else {
            self.plan_cluster(&mut departure).await?;
        }
        Ok(departure)
    }

    /// The cluster as etcd has it. Fails also if the configuration now names another etcd or namespace than at the join.
    async fn stored(&self) -> Result<Stored, SetupError> {
        let name = &self.record.machine.name;
        let (machines, hosts) = tokio::try_join!(self.store.machines(), self.store.hosts())?;
        // Its agents register wherever the configuration says, so they prove nothing alone.
        let is_known =
            machines.iter().any(|it| it.name == *name) || (hosts.contains(name) && hosts.len() > 1);
        if self.record.is_complete && !is_known {
            return Err(SetupError::UnknownHere(self.config.servers().describe()));
        }
        Ok(self.store.upgrade().await?)
    }

    /// What the proxy last knew.
    async fn route(&self) -> Result<Option<Route>, SetupError> {
        let recall = async { Route::recall(&self.config.proxy.templates.first()?.target) };
        Ok(self.user.during(recall).await.map_err(MachineError::Switch)?)
    }

    fn last_clients(&self, Route { view, writers, .. }: Route) -> Option<LastClients> {
        writers.filter(|it| *it != Writers::None && self.record.is_complete)?;
        Some(LastClients {
            is_forwarding: view.primary.name != self.record.machine.name,
            primary: view.primary.name,
            lock: view.leader_lock?,
            sockets: self.config.pgbouncer.admin_sockets.clone(),
            admin_user: self.config.pgbouncer.admin_user.clone(),
        })
    }

    /// Keeps the CA if it is on this machine, because other machines may still need it.
    fn keep_ca(&self, record: &mut Record, notes: &mut Vec<String>) {
        if !record.machine.signs {
            return;
        }
        let (ca, password) = (
            &self.config.api.ca_directory,
            store_access::secret_file(&self.place, self.config.store),
        );
        record.changes.created.retain(|it| !it.starts_with(ca));
        let (ca, path) = (ca.display(), password.display());
        notes.push(format!("nobody renews certificates any more; the CA stays in {ca}"));
        notes.extend(password.exists().then(|| {
            format!("{path} stays too; delete it unless you will run `pgcm init` here again")
        }));
    }

    /// Adds what depends on the other machines.
    async fn plan_cluster(&self, departure: &mut Departure) -> Result<(), SetupError> {
        let (Departure { steps, notes, commands, record, .. }, has_joined) =
            (departure, self.record.is_complete);
        let mut others = self.store.hosts().await?;
        others.remove(&record.machine.name);
        if others.is_empty() {
            steps.push(format!(
                "remove pgcm's keys from {}, with its history",
                self.config.store.title()
            ));
            record.changes.created.extend(
                has_joined.then(|| store_access::secret_file(&self.place, self.config.store)),
            );
            *commands = store_access::removal_commands(&self.config.servers(), &self.place);
        } else if record.machine.is_node() {
            let others = Vec::from_iter(others).join(", ");
            notes.push(format!("pgcm stays on {others}, but can hold no clients when the primary moves to this node"));
            self.keep_ca(record, notes);
        }
        if record.machine.is_node() {
            steps.push(
                "undo pgcm's changes in the cluster manager, if no other node has pgcm".to_owned(),
            );
        }
        Ok(())
    }

    /// Does the `work` with the failover lock. It learns whether the store has answered.
    async fn locked<T>(
        &self,
        work: impl AsyncFnOnce(Result<(), SetupError>) -> Result<T, SetupError>,
    ) -> Result<T, SetupError> {
        let name = &self.record.machine.name;
        let purpose = match self.record.before {
            Some(_) => ("pgcm join", "join"),
            None => ("pgcm leave", "leave"),
        };
        let lock = super::failover_lock(&self.store, &self.config, name, purpose);
        let is_locked = match lock.acquire(super::LOCK_WAIT).await {
            Ok(Acquired::HeldElsewhere(holder)) => return Err(SetupError::Locked(holder.holder)),
            acquired => acquired.map(drop).map_err(SetupError::from),
        };
        let done = work(is_locked).await;
        // Otherwise it expires.
        let _ = lock.release().await;
        done
    }

    /// Holds the failover lock meanwhile, so that the primary stays where PgBouncer's files say.
    pub(crate) async fn leave(&self) -> Result<Departure, SetupError> {
        let left = self.locked(async |is_locked| {
            // The primary may have moved since the operator saw the plan.
            self.until_settled().await;
            let departure = self.plan().await?;
            if !departure.record.is_without_etcd {
                is_locked?;
            }
            // The old route comes first. If HAProxy does not take it, nothing has changed.
            departure.haproxy.apply().await?;
            departure.record.write(&self.place)?;
            undo::run(&self.place, departure.last_clients.as_ref()).await.map(|()| departure)
        });
        let left = left.await;
        let _ = self.store.remove_if_empty().await;
        left
    }
}

/// Undoes the rest of a command that has not ended. If PgBouncer follows the primary, that may have moved since.
pub(crate) async fn finish(place: &Place, record: &Record) -> Result<(), SetupError> {
    if record.written().next().is_some() {
        return Leaver::new(place.clone(), false).await?.leave().await.map(drop);
    }
    // The agents restart, which no failover must meet. Clients need them also while the store is down.
    if record.before.is_some()
        && let Ok(leaver) = Leaver::new(place.clone(), false).await
    {
        return leaver.locked(async |_| undo::run(place, None).await).await;
    }
    undo::run(place, None).await
}

/// Fails unless the machine `name` has joined, and no agent of it runs.
pub(crate) async fn is_gone(store: &Store, name: &str) -> Result<(), SetupError> {
    let known: Vec<String> = store.machines().await?.into_iter().map(|it| it.name).collect();
    if !known.iter().any(|it| it == name) {
        return Err(SetupError::UnknownMachine { name: name.to_owned(), known });
    }
    let runs = store
        .agents()
        .await?
        .iter()
        .any(|it| it.rsplit_once('/').is_some_and(|(host, _)| host == name));
    if runs { Err(SetupError::StillRuns(name.to_owned())) } else { Ok(()) }
}
