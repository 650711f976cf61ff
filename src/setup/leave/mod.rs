//! Removes pgcm from this machine, or a machine that is gone from the cluster.

mod pooler;

use std::{sync::Arc, time::Duration};

use pgcm_system::{files, user::Identity};

use crate::{
    agent::proxy::edits::is_marked,
    config::{Config, load},
    etcd::{
        Etcd,
        lock::{Acquired, Lock, LockOptions},
    },
    model::Attempt,
    setup::{
        error::SetupError,
        node,
        place::Place,
        pooler::edit::Adopted,
        record::Record,
        store, undo,
        units::{self, HAND_OVER},
    },
};

/// Another machine may be leaving.
const LOCK_WAIT: Duration = Duration::from_secs(60);

/// How this machine would leave now.
pub(crate) struct Departure {
    pub steps: Vec<String>,
    pub notes: Vec<String>,
    /// What the operator may paste afterwards.
    pub commands: Option<String>,
    /// It lists what is to be undone.
    record: Record,
}

pub(crate) struct Leaver {
    place: Place,
    config: Config,
    record: Record,
    user: Identity,
    etcd: Arc<Etcd>,
}

impl Leaver {
    pub(crate) async fn new(place: Place) -> Result<Self, SetupError> {
        let record = Record::read(&place)?.ok_or_else(|| SetupError::NotJoined(place.config()))?;
        let (config, user) = (load::load(&place.config())?, Identity::of(&record.user)?);
        let etcd = store::connect(&config.etcd, &user).await?;
        Ok(Self { place, config, record, user, etcd })
    }

    /// Changes nothing.
    pub(crate) async fn plan(&self) -> Result<Departure, SetupError> {
        // A join that has not ended leaves what was there before it.
        let Record { is_complete: has_joined, keeps_keys, .. } = self.record;
        let keeps_keys = keeps_keys && !has_joined;
        let mut record = Record { is_complete: false, keeps_keys, ..self.record.clone() };
        let stored = self.etcd.upgrade().await?;
        // The new cluster has another unit of its manager.
        if stored.upgrade.is_some() && record.units.iter().any(|it| it.starts_with(HAND_OVER)) {
            let unit = node::watched(&self.config).await.as_ref().and_then(units::hand_over);
            record.units.extend(unit.filter(|it| !self.record.units.contains(it)));
        }
        let mut steps = vec![format!("stop and disable {}", record.units.join(", "))];
        let mut notes = self.restore_files(&stored, &mut record, &mut steps).await?;
        if stored.upgrade.is_some_and(|it| !it.has_ended()) {
            notes.push(
                "a major upgrade has not ended, and needs pgcm on the nodes and at each PgBouncer; unless this \
                 machine goes away, run `pgcm upgrade finish` or `abort` first"
                    .to_owned(),
            );
        }
        let mut others = self.etcd.hosts().await?;
        others.remove(&record.machine.name);
        steps.push(format!(
            "put {} back, and remove this machine's certificate",
            self.place.config().display()
        ));
        let (password, mut commands) = (self.place.file(store::PASSWORD), None);
        if others.is_empty() {
            steps.push("remove pgcm's keys from etcd, with its history".to_owned());
            record.created.extend(has_joined.then_some(password));
            commands = store::removal_commands(&self.config.etcd, &self.place.directory());
        } else if record.machine.is_node() {
            let others = Vec::from_iter(others).join(", ");
            notes.push(format!(
                "pgcm stays on {others}; their PgBouncers will not follow a primary on this node"
            ));
            if record.machine.signs {
                let directory = &self.config.api.ca_directory;
                record.created.retain(|it| !it.starts_with(directory));
                notes.push(format!(
                    "nobody renews their certificates any more; the CA stays in {}",
                    directory.display()
                ));
                notes.extend(password.exists().then(|| {
                    format!(
                        "{} stays too; delete it unless you will run `pgcm init` here again",
                        password.display()
                    )
                }));
            }
        }
        if record.machine.is_node() {
            steps.push(
                "undo pgcm's changes in the cluster manager, if no other node has pgcm".to_owned(),
            );
        }
        Ok(Departure { steps, notes, commands, record })
    }

    /// Holds the failover lock meanwhile, so that the primary stays where PgBouncer's files say.
    pub(crate) async fn leave(&self) -> Result<Departure, SetupError> {
        let attempt = Attempt::new(
            &format!("{}:{}", self.record.machine.name, std::process::id()),
            "pgcm leave",
            "leave",
        );
        let failover = &self.config.failover;
        let options =
            LockOptions { lease: failover.lock_lease.get(), poll: failover.watch_interval.get() };
        let lock = Lock::new(Arc::clone(&self.etcd), attempt, options);
        if let Acquired::HeldElsewhere(holder) = lock.acquire(LOCK_WAIT).await? {
            return Err(SetupError::Locked(holder.holder));
        }
        let left = async {
            let departure = self.plan().await?;
            departure.record.write(&self.place)?;
            undo::run(&self.place).await.map(|()| departure)
        };
        let left = left.await;
        // Otherwise it expires.
        let _ = lock.release().await;
        left
    }
}

/// Undoes the rest of a command that has not ended. If PgBouncer follows the primary, that may have moved since.
pub(crate) async fn finish(place: &Place, record: &Record) -> Result<(), SetupError> {
    let follows = |it: &Adopted| files::read(&it.target).is_ok_and(|text| is_marked(&text));
    if record.adopted.iter().any(follows) {
        Leaver::new(place.clone()).await?.leave().await.map(drop)
    } else {
        undo::run(place).await
    }
}

/// Fails unless the machine `name` has joined, and no agent of it runs.
pub(crate) async fn is_gone(etcd: &Etcd, name: &str) -> Result<(), SetupError> {
    let known: Vec<String> = etcd.machines().await?.into_iter().map(|it| it.name).collect();
    if !known.iter().any(|it| it == name) {
        return Err(SetupError::UnknownMachine { name: name.to_owned(), known });
    }
    let runs = etcd
        .agents()
        .await?
        .iter()
        .any(|it| it.rsplit_once('/').is_some_and(|(host, _)| host == name));
    if runs { Err(SetupError::StillRuns(name.to_owned())) } else { Ok(()) }
}
