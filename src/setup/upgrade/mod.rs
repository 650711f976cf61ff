//! Root's part of `pgcm upgrade start`, `finish` and `abort` on one node.
//!
//! A task names no path and no command. This node finds its own paths once, and keeps them in a [`Record`]. The user of
//! Postgres can choose those paths, so all work below them is done with that user's rights.

mod admission;
mod carry;
mod directories;
mod links;
mod settings_file;
mod survey;
mod units;

use std::{
    collections::BTreeMap,
    fs::File,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use nix::fcntl::{Flock, FlockArg};
use pgcm_postgres::upgrade::spare;
use pgcm_system::{error::chain, files, poll::Poller, user::Identity};
use serde::{Deserialize, Serialize};

use crate::{
    config::{Config, load, source::Form},
    machine::{changes::Changes, place::Place, record},
    manager::{
        ManagerError, profile,
        setup::USER,
        upgrade::{
            Phase, STATE, SecondCluster, Site, Waiting,
            layout::{Layout, Time},
        },
    },
    model::{
        invitation,
        rollout::{Admission, Answer, Order, Request, Stage, Task},
        upgrade::State,
    },
    wiring,
};

/// How long a standby may take to restart.
const RESTART: Duration = Duration::from_secs(900);

#[derive(Debug, thiserror::Error)]
enum TaskError {
    #[error("{} is used with old settings of pgsql-cluster-manager, or sets postgres.host; `pgcm upgrade start` supports neither, so use `pgcm upgrade prepare`", .0.display())]
    Configuration(PathBuf),
    #[error("this node has no record of the upgrade in {}; if the machine was replaced, remove the node with `pgcm leave NODE`, and add --override upgrade-nodes", .0.display())]
    NoRecord(PathBuf),
    #[error(
        "this node is in a phase of the upgrade ({0:?}) that does not allow this step; see: pgcm upgrade status"
    )]
    Order(Phase),
    #[error(
        "{0} is no node of this cluster; run `pgcm upgrade start` on one of its Postgres nodes"
    )]
    Stranger(String),
    #[error(
        "pgcm does not stop Postgres on this node, because the upgrade is not in the last steps of `finish` or `abort`; see: pgcm upgrade status"
    )]
    Unwanted,
}

/// What an upgrade has found and changed on this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    /// The ID of the rollout.
    rollout: u64,
    phase: Phase,
    /// Whether this node gets no part of the new cluster. Then the layout has only the paths of the old one.
    #[serde(default)]
    is_left: bool,
    layout: Layout,
    /// Those of the second supervise, for its API and for HTTP.
    ports: [u16; 2],
    /// The units and files for the second cluster.
    changes: Changes,
    /// Each setting that pgcm has changed with `ALTER SYSTEM`, and what that had set before.
    altered: BTreeMap<String, Option<String>>,
    /// Whether the new data directory has got the operator's files from the old one.
    has_carried: bool,
    /// The directories of the cluster that was given up.
    kept: Vec<PathBuf>,
}

/// This machine, as a member of one cluster.
struct Host {
    /// That of the usual supervise.
    place: Place,
    second: Place,
    config: Config,
    user: Identity,
    manager: &'static dyn SecondCluster,
    rollout: u64,
    is_first: bool,
    is_left: bool,
}

/// This machine in an upgrade that has begun.
struct Node {
    host: Host,
    record: Record,
}

/// Does the task of a `request`.
pub(crate) async fn answer(Request { config_file, order }: Request) -> Answer {
    let work = async {
        let host = Host::of(&config_file, &order)?;
        let _alone = host.lock()?;
        Box::pin(host.carry_out(order.task)).await
    };
    work.await.unwrap_or_else(|error| match error.downcast::<Waiting>() {
        Ok(waiting) => Answer::Waiting(waiting.0),
        Err(error) => Answer::Failed(chain(&*error).to_string()),
    })
}

impl Host {
    fn of(config_file: &Path, order: &Order) -> Result<Self, ManagerError> {
        let place = Place::of(Some(config_file))?.usual();
        let mut config = load::load(&place.config())?;
        if config.source.form != Form::Own || !config.postgres.host.is_empty() {
            return Err(TaskError::Configuration(place.config()).into());
        }
        config.node.name = wiring::node_name(&config)?;
        Ok(Self {
            manager: profile::of(config.manager).second_cluster(),
            user: Identity::of(USER)?,
            second: place.second(),
            rollout: order.rollout,
            is_first: order.is_first,
            is_left: order.is_left,
            place,
            config,
        })
    }

    /// Keeps other tasks away until the result is dropped.
    fn lock(&self) -> Result<Flock<File>, ManagerError> {
        let path = format!("/run/pgcm-{}.lock", self.second.name());
        let file = File::options().create(true).append(true).mode(0o600).open(path)?;
        Flock::lock(file, FlockArg::LockExclusiveNonblock)
            .map_err(|_| Waiting("its present task must end".to_owned()).into())
    }

    async fn nodes(&self) -> Result<Vec<invitation::Node>, ManagerError> {
        profile::of(self.config.manager).setup().nodes(&self.config).await
    }

    fn record_file(&self) -> PathBuf {
        Path::new(STATE).join(format!("{}.json", self.second.name()))
    }

    fn site<'a>(&'a self, record: &'a Record) -> Site<'a> {
        let Self { config, user, second, is_first, .. } = self;
        let Record { layout, phase, .. } = record;
        Site { config, user, name: second.name(), layout, phase: *phase, is_first: *is_first }
    }

    async fn carry_out(self, task: Task) -> Result<Answer, ManagerError> {
        if let Task::Admit(Admission { by, .. }) = &task
            && !self.nodes().await?.iter().any(|it| it.name == *by)
        {
            return Err(TaskError::Stranger(by.clone()).into());
        }
        let found: Option<Record> = record::read(&self.record_file())?;
        let is_earlier = |it: &Record| it.phase == Phase::Cleaned && it.rollout != self.rollout;
        let kept =
            Vec::from_iter(found.iter().filter(|it| is_earlier(it)).flat_map(|it| it.kept.clone()));
        let record = match (found.filter(|it| !is_earlier(it)), &task) {
            (open, Task::Survey { version }) => {
                return Ok(Answer::Surveyed(self.survey(open, *version, &kept).await?));
            }
            (Some(Record { phase: Phase::Cleaned, .. }), Task::Discard | Task::Revoke { .. }) => {
                return Ok(Answer::Done);
            }
            (Some(record), _) => record,
            (None, Task::Admit(admission)) => {
                let record = self.first_record(Some(admission.version)).await?;
                let layout = Layout { interim_port: admission.port, ..record.layout };
                Record { layout, ..record }
            }
            // `start` has stopped before it came to this node, or all is gone.
            (None, Task::Discard | Task::Clean { .. }) => return Ok(Answer::Done),
            (None, Task::Revoke { .. }) => {
                return admission::drop_role(&self.old_postgres().await?)
                    .await
                    .map(|()| Answer::Done);
            }
            (None, _) => return Err(TaskError::NoRecord(self.record_file()).into()),
        };
        Box::pin(Node { host: self, record }.carry_out(&task)).await.map(|()| Answer::Done)
    }
}

/// The phases in which `task` has work to do, and the phase that it begins.
fn phases(task: &Task, is_left: bool) -> (&'static [Phase], Option<Phase>) {
    use Phase::{Admitted, Adopted, Cleaned, Configured, Discarded, Retired, Returned};
    match task {
        Task::Survey { .. } | Task::Admit(_) => (&[Admitted], None),
        Task::Discard => (&[Admitted, Configured, Discarded], Some(Discarded)),
        Task::Revoke { .. } => (&[Discarded, Adopted, Returned], None),
        Task::Configure => (&[Admitted, Configured], Some(Configured)),
        Task::Retire => (&[Configured, Retired], Some(Retired)),
        Task::Pause => (&[Configured, Retired, Adopted], None),
        Task::Release if is_left => (&[Retired], None),
        Task::Clean { .. } if is_left => (&[Discarded, Retired, Cleaned], None),
        _ if is_left => (&[], None),
        Task::Copy | Task::Launch => (&[Configured], None),
        Task::Hold => (&[Retired], None),
        Task::Adopt => (&[Retired, Adopted], Some(Adopted)),
        Task::Rename | Task::Release => (&[Adopted], None),
        Task::Watch | Task::Return => (&[Adopted, Returned], None),
        Task::Clean { .. } => (&[Discarded, Returned, Cleaned], None),
    }
}

impl Node {
    fn site(&self) -> Site<'_> {
        self.host.site(&self.record)
    }

    fn save(&self) -> Result<(), ManagerError> {
        if self.record.phase == Phase::Cleaned && self.record.kept.is_empty() {
            return Ok(files::remove(&self.host.record_file())?);
        }
        Ok(record::write(&self.host.record_file(), &self.record)?)
    }

    async fn manager(&self, task: &Task) -> Result<(), ManagerError> {
        self.host.manager.carry_out(&self.site(), task).await
    }

    /// Fails if `task` would stop or pause a cluster, and etcd does not ask for that. The caller may have lost its lock long ago.
    async fn check_wanted(&self, task: &Task) -> Result<(), ManagerError> {
        if !matches!(task, Task::Pause | Task::Retire | Task::Discard) {
            return Ok(());
        }
        let stored = wiring::store(&self.host.config)?.upgrade().await?;
        let version = Some(self.record.layout.to);
        let upgrade = stored.upgrade.filter(|it| it.new.as_ref().map(|it| it.version) == version);
        let stage = stored.rollout.map(|it| it.stage);
        let is_wanted = match (task, upgrade.map(|it| it.state)) {
            (Task::Discard, None | Some(State::Aborted)) => stage == Some(Stage::Discarding),
            (Task::Pause | Task::Retire, Some(State::Finished)) => {
                stage.is_some_and(Stage::is_unmanaged)
            }
            _ => false,
        };
        if is_wanted { Ok(()) } else { Err(TaskError::Unwanted.into()) }
    }

    async fn carry_out(mut self, task: &Task) -> Result<(), ManagerError> {
        let (allowed, next) = phases(task, self.record.is_left);
        if !allowed.contains(&self.record.phase) {
            return Err(TaskError::Order(self.record.phase).into());
        }
        self.check_wanted(task).await?;
        self.record.phase = next.unwrap_or(self.record.phase);
        self.save()?;
        match task {
            Task::Admit(admission) => self.admit(admission).await,
            Task::Configure => self.configure().await,
            Task::Launch => {
                self.carry_from_data().await?;
                self.site().as_user(async { directories::move_wal(&self.record.layout) }).await?;
                self.manager(task).await?;
                Ok(self.record.changes.start_units().await?)
            }
            Task::Pause => {
                self.set_timer(true).await?;
                self.manager(task).await
            }
            Task::Release => {
                self.manager(task).await?;
                Ok(self.set_timer(false).await?)
            }
            Task::Retire if self.record.is_left => self.depart().await,
            Task::Retire => self.retire().await,
            Task::Adopt => self.adopt().await,
            Task::Watch => self.watch().await,
            Task::Revoke { keeps_logical } => self.revoke(*keeps_logical).await,
            Task::Return => self.return_port().await,
            Task::Discard => self.discard().await,
            Task::Clean { deletes } => self.clean(*deletes).await,
            Task::Survey { .. } | Task::Copy | Task::Hold | Task::Rename => {
                self.manager(task).await
            }
        }
    }

    async fn configure(&mut self) -> Result<(), ManagerError> {
        directories::create_state(&self.site())?;
        if self.record.is_left {
            return Ok(());
        }
        self.carry_configuration().await?;
        self.write_units().await?;
        self.manager(&Task::Configure).await
    }

    async fn retire(&mut self) -> Result<(), ManagerError> {
        self.stop_usual_units().await?;
        self.manager(&Task::Retire).await?;
        self.watch().await?;
        let layout = &self.record.layout;
        directories::stop(&self.site(), &layout.programs.old, &layout.data.old).await
    }

    /// supervise goes on as one of a passive cluster. So this node can still do its tasks, and sign certificates.
    async fn depart(&self) -> Result<(), ManagerError> {
        let site = self.site();
        self.disable_hand_over().await?;
        self.host.manager.depart(&site).await?;
        directories::stop(&site, &site.layout.programs.old, &site.layout.data.old).await
    }

    async fn adopt(&self) -> Result<(), ManagerError> {
        let site = self.site();
        self.stop_second_hand_over().await?;
        self.host.manager.let_go(&site).await?;
        site.as_user(async { directories::swap(site.layout) }).await?;
        // After a reboot nobody else starts it, because the cluster manager does not act.
        let view = wiring::store(&self.host.config)?.upgrade().await?.active;
        directories::revive(
            &site,
            view.is_some_and(|it| it.primary.name == self.host.config.node.name),
        )
        .await?;
        self.manager(&Task::Adopt).await
    }

    /// It does not wait for the caller between its parts, because this node has no working supervise there.
    async fn return_port(&mut self) -> Result<(), ManagerError> {
        if self.host.is_first && self.record.phase == Phase::Adopted {
            self.carry_altered(Time::Final).await?;
        }
        let poller = Poller::new(RESTART, Duration::from_secs(1));
        while let Err(error) = self.manager(&Task::Return).await {
            if !error.is::<Waiting>() || !poller.again().await {
                return Err(error);
            }
        }
        self.watch().await
    }

    async fn discard(&self) -> Result<(), ManagerError> {
        if !self.record.is_left {
            self.stop_second_hand_over().await?;
            self.manager(&Task::Discard).await?;
            self.stop_second_units().await?;
            directories::stop_copies(&self.site()).await?;
        }
        // Once any node has lowered `wal_level` for all, a Postgres with a logical slot would not start.
        if self.record.layout.from >= spare::SINCE {
            self.drop_slots().await.map(drop)
        } else {
            Ok(())
        }
    }

    async fn clean(&mut self, deletes: bool) -> Result<(), ManagerError> {
        if self.record.phase != Phase::Cleaned {
            self.manager(&Task::Clean { deletes }).await?;
            if self.record.phase == Phase::Returned {
                links::renew(&self.record.layout)?;
            }
            self.set_timer(false).await?;
            self.remove_units().await?;
            files::remove(&self.host.place.upgrade_password())?;
            if !(self.record.is_left && self.record.phase == Phase::Discarded) {
                let given_up =
                    directories::give_up(&self.site(), self.record.rollout, deletes).await?;
                self.record.kept.extend(given_up);
            }
            self.record.phase = Phase::Cleaned;
            self.save()?;
        } else if deletes {
            directories::delete(&self.site(), &self.record.kept).await?;
            self.record.kept.clear();
            self.save()?;
        }
        directories::remove_state(&self.site()).await
    }
}
