//! What PgBouncer's files get when pgcm leaves.

use std::{collections::BTreeSet, path::Path};

use pgcm_system::files;

use crate::{
    agent::proxy::{context::Context, render::LAST_GOOD, template},
    checks::load_balancer,
    machine::MachineError,
    manager::profile,
    model::{ClusterView, invitation::Node, upgrade::lists},
    setup::{
        error::SetupError,
        leave::Leaver,
        node,
        pooler::edit::{Adopted, Changed, OriginalRoute, follows, has_other_hosts, shown},
        record::Record,
    },
    store::upgrade::Stored,
    wiring,
};

const AUTH_FILE: &str = "auth_file = ";

impl Leaver {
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
        !has_clients && !load_balancer::sections(&consoles).is_empty()
    }

    /// Puts the texts that PgBouncer's files will get into `record`. Returns notes about what stays.
    pub(super) async fn restore_files(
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
            self.user.during(self.is_chosen_by_role()).await.map_err(MachineError::Switch)?;
        let stays_on_standby =
            record.adopted.iter().flat_map(|it| &it.changed).any(Changed::stays_on_standby);
        let is_local = is_safe || stays_on_standby || primary == record.machine.name;
        // Then the cluster has its old ports and machines.
        let is_in_place = stored.rollout.as_ref().is_some_and(|it| it.has_ended() && !it.has_moved);
        let is_upgraded = |it: &Adopted| {
            let own = it.system_identifier.as_ref().unwrap_or(&self.record.system_identifier);
            !is_in_place && has_left(stored, |view| view.system_identifier == *own)
        };
        let works = |it: &Adopted, way: &OriginalRoute| match way {
            _ if is_upgraded(it) || self.record.stays_at_primary => false,
            OriginalRoute::Indirect => true,
            OriginalRoute::Local => is_local,
            OriginalRoute::Fixed(node) => *node == primary,
        };
        let read = async { record.adopted.iter().map(in_use).collect::<Result<Vec<_>, _>>() };
        let templates = self.user.during(read).await.map_err(MachineError::Switch)??;
        let mut notes = self
            .user
            .during(async { keep_unused(record, &templates) })
            .await
            .map_err(MachineError::Switch)?;
        let both = || self.record.adopted.iter().zip(&templates);
        let stays =
            both().any(|(it, text)| follows(&it.reverted(text, |way| works(it, way), |_| true)));
        let render = |keeps_passwords: bool| {
            let is_needed = |line: &str| keeps_passwords && line.starts_with(AUTH_FILE);
            let one = |(it, text): (&Adopted, &String)| {
                let name = it.template.display().to_string();
                template::render(
                    &name,
                    &it.reverted(text, |way| works(it, way), is_needed),
                    &context,
                )
            };
            both().map(one).collect::<Result<Vec<_>, _>>()
        };
        // Only to the Postgres of its own node is PgBouncer known to log in without a password.
        let keeps_passwords = stays || has_other_hosts(&self.record.adopted, &render(false)?);
        if keeps_passwords {
            notes.extend(keep_passwords(record));
        }
        for (adopted, text) in record.adopted.iter_mut().zip(render(keeps_passwords)?) {
            adopted.original = text;
            steps.push(format!(
                "write {} without pgcm's changes, and reload PgBouncer",
                adopted.target.display()
            ));
        }
        let unedited =
            both().filter(|(it, _)| !is_upgraded(it)).flat_map(|(it, text)| it.unedited(text));
        let could_work = unedited.filter(|it| it.way == OriginalRoute::Local && !is_local);
        notes.extend(stays.then(|| staying(&primary, could_work)));
        Ok(notes)
    }
}

/// The note about databases that stay at the `primary`. The `local` ones would work with a load balancer.
fn staying<'a>(primary: &str, local: impl Iterator<Item = &'a Changed>) -> String {
    let old: BTreeSet<String> = local.map(|it| format!("\n    {}", shown(&it.old))).collect();
    let mut note = format!(
        "some databases stay at {primary}, the present primary, and will not follow the next one"
    );
    if !old.is_empty() {
        note += ". If only the primary's node is to get clients that write, give your load balancer its old check, and \
                 put these lines back:";
        note.extend(old);
    }
    note
}

/// Lets the password files stay that pgcm has added, and returns a note for each.
fn keep_passwords(record: &mut Record) -> Vec<String> {
    let added = record.adopted.iter().flat_map(|it| &it.added);
    let files = BTreeSet::from_iter(added.filter_map(|it| it.strip_prefix(AUTH_FILE)));
    record.changes.created.retain(|it| !files.iter().any(|file| it == Path::new(file)));
    let note =
        |file| format!("{file} stays, because PgBouncer may need its password for another machine");
    files.into_iter().map(note).collect()
}

/// Lets the templates stay that differ from the texts `in_use`, and returns a note for each.
fn keep_unused(record: &mut Record, in_use: &[String]) -> Vec<String> {
    let mut notes = Vec::new();
    for (Adopted { template, .. }, in_use) in record.adopted.iter().zip(in_use) {
        let differs = |text: String| files::without_mark(&text) != files::without_mark(in_use);
        if files::read_commented(template).map_or_else(|why| !why.is_missing(), differs) {
            record.changes.created.retain(|it| it != template);
            notes.push(format!(
                "{} stays, because PgBouncer has not got its last changes; copy what you need, and delete it",
                template.display()
            ));
        }
    }
    notes
}

/// The template from which the proxy has last written the file.
fn in_use(adopted: &Adopted) -> Result<String, SetupError> {
    let good = files::read_commented(&files::beside(&adopted.target, LAST_GOOD));
    Ok(good.or_else(|_| files::read_commented(&adopted.template))?)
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
