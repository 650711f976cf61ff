//! Removes pgcm from this machine, or a machine that is gone from the cluster.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use pgcm_system::{files, user::Identity};

use crate::{
    agent::proxy::{context::Context, edits::is_marked, render::LAST_GOOD, template},
    checks::load_balancer,
    config::{Config, load},
    etcd::{
        Etcd,
        lock::{Acquired, Lock, LockOptions},
        upgrade::Stored,
    },
    manager::profile,
    model::{Attempt, ClusterView, invitation::Node, upgrade::lists},
    setup::{
        error::SetupError,
        node,
        place::Place,
        pooler::edit::{Adopted, Way, shown},
        record::Record,
        store, undo,
        units::{self, HAND_OVER},
    },
    wiring,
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

    /// The name of the primary, and what templates know. A node asks its manager, because the primary may have left pgcm.
    async fn primary(&self, stored: &Stored) -> Result<(String, Context), SetupError> {
        let own = &self.record.machine;
        if own.is_node() {
            let manager = profile::of(self.config.manager).setup();
            let nodes = manager.nodes(&self.config).await.unwrap_or_default();
            // The record still has the cluster from before an upgrade.
            let identifier = node::identifier(&self.config).await.ok();
            let place = (own.name.as_str(), self.config.postgres.port);
            if let Some(it) = unpublished_primary(&nodes, stored, identifier.as_deref(), place) {
                return Ok((it.name.clone(), it.context()?));
            }
        }
        let view = stored.active.as_ref().ok_or(SetupError::NoPrimary)?;
        Ok((view.primary.name.clone(), Context::new(view.primary.address, Some(view))))
    }

    /// Whether only readers will come to this PgBouncer while its node is a standby.
    async fn is_chosen_by_role(&self) -> bool {
        let consoles = wiring::consoles(&self.config);
        let mut has_clients = false;
        for console in &consoles {
            let pools = async { console.connect().await?.pools().await };
            has_clients |= pools.await.is_ok_and(|all| all.iter().any(|it| it.has_clients()));
        }
        !has_clients && !load_balancer::harmful(&consoles).is_empty()
    }

    /// Puts the texts that PgBouncer's files will get into `record`. Returns notes about databases that stay at the primary.
    async fn restore_files(
        &self,
        stored: &Stored,
        record: &mut Record,
        steps: &mut Vec<String>,
    ) -> Result<Vec<String>, SetupError> {
        if record.adopted.is_empty() {
            return Ok(Vec::new());
        }
        let (primary, context) = self.primary(stored).await?;
        let is_safe =
            self.user.during(self.is_chosen_by_role()).await.map_err(SetupError::Switch)?;
        let is_local = is_safe || primary == record.machine.name;
        let is_upgraded =
            has_left(stored, |view| view.system_identifier == record.system_identifier);
        let works = |way: &Way| match way {
            _ if is_upgraded => false,
            Way::Indirect => true,
            Way::Local => is_local,
            Way::Fixed(node) => *node == primary,
        };
        let read = async { record.adopted.iter().map(in_use).collect::<Result<Vec<_>, _>>() };
        let templates = self.user.during(read).await.map_err(SetupError::Switch)??;
        let both = record.adopted.iter().zip(&templates);
        let stays: Vec<_> = both.flat_map(|(it, text)| it.staying(text, works)).collect();
        let is_needed = |line: &str| line.starts_with("auth_file") && !stays.is_empty();
        let needed = self.record.adopted.iter().flat_map(|it| &it.added).filter(|it| is_needed(it));
        for file in needed.filter_map(|it| it.split_once(" = ")).map(|(_, file)| Path::new(file)) {
            record.created.retain(|it| it != file);
        }
        for (adopted, text) in record.adopted.iter_mut().zip(&templates) {
            let (name, text) =
                (adopted.template.display().to_string(), adopted.reverted(text, works, is_needed));
            adopted.original = template::render(&name, &text, &context)?;
            steps.push(format!(
                "write {} without pgcm's changes, and reload PgBouncer",
                adopted.target.display()
            ));
        }
        if stays.is_empty() {
            return Ok(Vec::new());
        }
        let local = stays.iter().filter(|it| it.way == Way::Local && !is_upgraded);
        let old: BTreeSet<String> = local.map(|it| format!("\n    {}", shown(&it.old))).collect();
        let mut note = format!(
            "some databases stay at {primary}, the present primary, and will not follow the next one"
        );
        if !old.is_empty() {
            note += ". If only the primary's node is to get clients that write, give your load balancer its old check, and \
                     put these lines back:";
            note.extend(old);
        }
        Ok(vec![note])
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

/// The template from which the proxy has last written the file.
fn in_use(adopted: &Adopted) -> Result<String, SetupError> {
    let good = files::read_commented(&files::beside(&adopted.target, LAST_GOOD));
    Ok(good.or_else(|_| files::read_commented(&adopted.template))?)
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

/// Whether an upgrade has moved the clients away from a cluster. `is_it` knows that cluster's view.
fn has_left(stored: &Stored, is_it: impl Fn(&ClusterView) -> bool) -> bool {
    stored.upgrade.is_some() && stored.active.as_ref().is_some_and(|view| !is_it(view))
}

/// The primary among `nodes`, if it has replaced the published one. They are the cluster of the Postgres at `place`, which
/// has this system `identifier`.
fn unpublished_primary<'a>(
    nodes: &'a [Node],
    stored: &Stored,
    identifier: Option<&str>,
    place: (&str, u16),
) -> Option<&'a Node> {
    let is_fenced = has_left(stored, |view| {
        identifier.map_or_else(|| lists(view, place), |own| own == view.system_identifier)
    });
    let published = stored.active.as_ref().map(|it| &it.primary.name);
    nodes.iter().find(|it| it.is_primary && published != Some(&it.name) && !is_fenced)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{
        Primary,
        upgrade::{Side, State, Upgrade, tests::replicating},
    };

    #[test]
    fn a_node_follows_its_manager_unless_an_upgrade_has_moved_the_clients_away() {
        let nodes = [("pg01", true), ("pg02", false)].map(|(name, is_primary)| Node {
            name: name.into(),
            is_primary,
            ..Node::default()
        });
        let view = |name: &str| {
            let primary = Primary { name: name.into(), address: [10, 0, 0, 1].into(), timeline: 1 };
            ClusterView { system_identifier: "2".into(), ..ClusterView::new(primary, Vec::new()) }
        };
        let finished = Upgrade { state: State::Finished, active: Side::New, ..replicating() };
        let (old, new, upgraded) = (Some("1"), Some("2"), Some(&finished));
        for (published, upgrade, own, expected) in [
            (Some("pg01"), None, old, None),
            (Some("pg02"), None, old, Some("pg01")),
            (Some("removed"), None, None, Some("pg01")),
            (None, upgraded, new, Some("pg01")),
            (Some("pg02"), upgraded, new, Some("pg01")),
            (Some("removed"), upgraded, new, Some("pg01")),
            (Some("pg02"), upgraded, old, None),
            (Some("pg11"), upgraded, old, None),
            (Some("pg11"), upgraded, None, None),
            (Some("pg11"), upgraded, Some("of an earlier upgrade"), None),
            (Some("pg02"), upgraded, None, Some("pg01")),
        ] {
            let (active, upgrade) = (published.map(view), upgrade.cloned());
            let stored = Stored { active, upgrade, ..Stored::default() };
            let found = unpublished_primary(&nodes, &stored, own, ("pg02", 5432));
            assert_eq!(found.map(|it| it.name.as_str()), expected, "{published:?} {own:?}");
        }
    }
}
