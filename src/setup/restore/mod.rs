//! Replaces the data of the whole cluster by that of one node. The operator puts that data there between two steps.

mod check;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pgcm_postgres::{
    control_file::ControlFile,
    recovery::{Server, Target},
};
use pgcm_system::{
    clock,
    error::chain,
    files::{self, Owner},
    poll::Poller,
    printable::one_line,
    streams,
};
use tokio_util::sync::CancellationToken;

pub(crate) use self::check::Step;
use self::check::{Data, check};
use crate::{
    config::Config,
    machine::systemd::systemctl,
    manager::{
        ManagerError, profile,
        restore::{Progress, Restore},
    },
    model::{
        CLUSTER, ClusterView, RESTORE, format,
        restore::{Begun, KEY},
        upgrade::Upgrade,
    },
    store::{
        Store,
        lock::{Acquired, Lock},
    },
    wiring,
};

/// The first `stop` writes the same text to [`KEY`] and to this file in the data directory. `start` deletes the key. So
/// while the file has the value of the key, that data is still the newest of the cluster.
const MARK: &str = "pgcm-before-restore";
/// The text of [`MARK`] from the end of the recovery until the start. Nothing else then shows that the data is a backup.
const RECOVERED: &str = "recovered\n";
const LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// Limit for the manager to answer after its start, and for supervise to publish the primary.
const ANSWERS: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    #[error("a major upgrade has begun; first end it with `pgcm upgrade abort` or `finish`")]
    Upgrade,
    #[error("{0} holds the failover lock; run this command again when it has ended")]
    Locked(String),
    #[error("the store names no primary after {ANSWERS:?}; `pgcm status` says why")]
    NotPublished,
    #[error(
        "a signal has stopped this command, but not a recovery that has begun; run the command again"
    )]
    Signal,
}

/// This node and its cluster, as they were when a step was found to be possible.
pub(crate) struct Plan {
    step: Step,
    config: Config,
    manager: &'static dyn Restore,
    store: Arc<Store>,
    server: Server,
    /// See [`Restore::unit`].
    unit: Option<String>,
    progress: Progress,
    /// That of the last published primary.
    timeline: Option<u32>,
    /// Also those that the manager has forgotten, because they are down.
    nodes: Vec<String>,
    target: Target,
    /// An earlier `stop` has ended before it had stopped this node, so its time is not that of the stop.
    stops_anew: bool,
}

impl Plan {
    /// Changes nothing.
    pub(crate) async fn new(mut config: Config, step: Step) -> Result<Self, ManagerError> {
        super::as_root_on_node(&mut config)?;
        let (manager, store) = (profile::of(config.manager).restore(), wiring::store(&config)?);
        let (upgrade, view, machines, begun) =
            tokio::try_join!(store.upgrade(), store.view(), store.machines(), store.get(KEY))?;
        if upgrade.is_open() {
            return Err(RestoreError::Upgrade.into());
        }
        let (server, progress) = (manager.server(&config).await?, manager.progress(&config).await?);
        let data = server
            .user
            .during(async {
                examine(&server, begun.map(|it| it.value), view.as_ref(), upgrade.upgrade.as_ref())
            })
            .await?;
        check(&step, &config.node.name, &progress, &data)?;
        let target = match step {
            Step::Start { .. } => server.user.during(server.target()).await?,
            _ => Target::Unknown,
        };
        let mut nodes =
            BTreeSet::from_iter(progress.nodes.iter().chain(&progress.waiting).cloned());
        nodes.extend(view.iter().flat_map(|it| it.nodes().cloned()));
        nodes.extend(machines.into_iter().filter(|it| it.is_node()).map(|it| it.name));
        let (unit, timeline) = (manager.unit(&config).await?, view.map(|it| it.primary.timeline));
        Ok(Self {
            step,
            config,
            manager,
            store,
            server,
            unit,
            progress,
            timeline,
            nodes: Vec::from_iter(nodes),
            target,
            stops_anew: data.is_original && data.serves,
        })
    }

    /// The same step, for the cluster as it is now.
    pub(crate) async fn again(&self) -> Result<Self, ManagerError> {
        Self::new(self.config.clone(), self.step.clone()).await
    }

    /// What will happen, for people.
    pub(crate) fn steps(&self) -> Vec<String> {
        let (words, data) = (self.manager.words(), self.server.data.display());
        let node = &self.config.node.name;
        let unit = self.unit.iter().map(|it| format!("stop {it} on this node during the recovery"));
        let end = match &self.target {
            Target::At(target) => format!("up to {}", one_line(target)),
            Target::End => "to the END of its WAL, because it has no recovery target".to_owned(),
            Target::Unknown => "up to its recovery target if it has one".to_owned(),
        };
        match &self.step {
            Step::Stop => vec![
                words.stop.to_owned(),
                format!(
                    "let none of {} be promoted until `pgcm restore start` or `abort`",
                    self.nodes.join(", ")
                ),
                "Clients get ERRORS until then.".to_owned(),
            ],
            Step::Start { .. } => Vec::from_iter(unit.chain([
                format!("recover {data} on {node} without clients, {end}"),
                words.start.to_owned(),
                "send all clients there".to_owned(),
                "Commits that this data lacks are LOST.".to_owned(),
            ])),
            Step::Abort => vec![words.abort.to_owned()],
            Step::Forget(node) => vec![
                format!("stop waiting for {node}"),
                format!(
                    "If {node} runs or returns with its old data, the cluster manager may promote it."
                ),
            ],
        }
    }

    /// Takes the failover lock.
    pub(crate) async fn lock(&self) -> Result<Lock, ManagerError> {
        let Self { store, config, .. } = self;
        let lock = super::failover_lock(store, config, &config.node.name, (RESTORE, "running"));
        // The lock of a step that was killed expires meanwhile.
        match lock.acquire(2 * config.failover.lock_lease.get()).await? {
            Acquired::HeldElsewhere(other) => Err(RestoreError::Locked(other.holder).into()),
            Acquired::Held { .. } => Ok(lock),
        }
    }

    /// Does the step, and returns what to do next. `limit` is that of the recovery.
    pub(crate) async fn carry_out(
        &self,
        limit: Duration,
        stop: &CancellationToken,
    ) -> Result<String, ManagerError> {
        if matches!(self.step, Step::Start { .. }) {
            self.recover(limit, stop).await?;
        }
        let rest = async {
            match &self.step {
                Step::Stop => self.stop().await,
                Step::Start { .. } => self.start().await,
                Step::Abort => self.abort().await,
                Step::Forget(node) => {
                    self.manager.forget(&self.config, node).await?;
                    self.next_step().await
                }
            }
        };
        stop.run_until_cancelled(rest).await.ok_or(RestoreError::Signal)?
    }

    async fn stop(&self) -> Result<String, ManagerError> {
        let Self { config, server, progress, .. } = self;
        if progress.waiting.is_empty() || self.stops_anew {
            let begun = format::encode(&Begun {
                node: config.node.name.clone(),
                since: clock::now_rfc3339(),
            });
            let mark = async {
                let file = server.data.join(MARK);
                // The store has the earlier value until it has taken the new one, which may fail.
                let earlier = files::read(&file).ok().filter(|_| self.stops_anew);
                files::replace(&file, earlier.unwrap_or_default() + &begun, Owner::Writer)
            };
            // The data may be lost, or its disk full.
            if let Err(error) = server.user.during(mark).await? {
                streams::aside(format_args!(
                    "pgcm: `pgcm restore abort` will not work: {}",
                    chain(&error)
                ));
            }
            self.store.keep_for(KEY, begun, LIFETIME).await?;
        }
        self.manager.stop(config, server, &self.nodes).await?;
        let last = self.timeline.map(|it| format!(" Its last timeline was {it}."));
        Ok(format!(
            "The cluster has no primary.{}\nPut the backup into {}, and run: pgcm restore start",
            last.unwrap_or_default(),
            server.data.display()
        ))
    }

    /// Starts the manager's unit again, also after an error or a signal.
    async fn recover(&self, limit: Duration, stop: &CancellationToken) -> Result<(), ManagerError> {
        let Self { server, unit, timeline, .. } = self;
        self.remove_mark().await?;
        if let Some(unit) = unit {
            systemctl(&["stop", "--", unit]).await?;
        }
        let show = |line: &str| streams::aside(format_args!("  {}", one_line(line)));
        let recover = server.recover(timeline.unwrap_or_default(), limit, show);
        let recover = async {
            recover.await?;
            Ok::<_, ManagerError>(files::replace(
                &server.data.join(MARK),
                RECOVERED,
                Owner::Writer,
            )?)
        };
        let recovered = stop.run_until_cancelled(server.user.during(recover)).await;
        if let Some(unit) = unit {
            systemctl(&["start", "--", unit]).await?;
            let poller = Poller::new(ANSWERS, POLL_INTERVAL);
            while self.manager.progress(&self.config).await.is_err() && poller.again().await {}
        }
        recovered.ok_or(RestoreError::Signal)??
    }

    async fn start(&self) -> Result<String, ManagerError> {
        let Self { config, server, store, .. } = self;
        // The recovery may have taken hours.
        Self::new(config.clone(), Step::Start { needs_backup: false }).await?;
        store.remove(KEY).await?;
        // supervise would publish neither an older timeline nor another system identifier.
        store.remove(CLUSTER).await?;
        self.manager.start(config, server).await?;
        self.remove_mark().await?;
        let (node, poller) = (&config.node.name, Poller::new(ANSWERS, POLL_INTERVAL));
        while !store.view().await.is_ok_and(|it| it.is_some_and(|it| it.primary.name == *node)) {
            if !poller.again().await {
                return Err(RestoreError::NotPublished.into());
            }
        }
        Ok(format!("{node} is the primary. Look at its data.\n{}", self.next_step().await?))
    }

    async fn next_step(&self) -> Result<String, ManagerError> {
        let next = self.manager.progress(&self.config).await?.finding();
        Ok(next.map_or("The restore has ended.".to_owned(), |it| format!("Next, {}.", it.remedy)))
    }

    async fn abort(&self) -> Result<String, ManagerError> {
        self.manager.abort(&self.config, &self.server).await?;
        self.store.remove(KEY).await?;
        self.remove_mark().await?;
        Ok("The cluster starts with its old data. Wait for it with: pgcm status --check cluster --wait".to_owned())
    }

    async fn remove_mark(&self) -> Result<(), ManagerError> {
        let Server { user, data, .. } = &self.server;
        Ok(user.during(async { files::remove(&data.join(MARK)) }).await??)
    }
}

/// `begun` is the value of [`KEY`].
fn examine(
    server: &Server,
    begun: Option<String>,
    view: Option<&ClusterView>,
    upgrade: Option<&Upgrade>,
) -> Data {
    // A backup can be copied over the old data.
    let is_backup =
        ["backup_label", "recovery.signal"].iter().any(|it| server.data.join(it).exists());
    let own = ControlFile::read(&server.data).map(|it| it.system_identifier.to_string());
    let is_new = view.zip(own.as_ref()).is_some_and(|(view, own)| view.system_identifier != *own);
    let mark = files::read(&server.data.join(MARK)).ok();
    Data {
        is_restored: is_backup
            || is_new
            || mark.as_deref() == Some(RECOVERED)
            || server.is_recovering(),
        path: server.data.clone(),
        has_cluster: server.version().is_some(),
        serves: server.runs() && !server.is_recovering(),
        is_original: !is_backup && mark.zip(begun).is_some_and(|(mark, it)| mark.contains(&it)),
        is_given_up: upgrade.zip(own).is_some_and(|(it, own)| it.has_passive(&own)),
    }
}
