//! The checks before clients are held: whether both clusters are alike.

use std::{collections::BTreeSet, sync::Arc};

use pgcm_postgres::upgrade::{SWITCH, Sql, fence, link, schema, sequences::Sequences};

use crate::{
    checks::upgrade::{different, listed, of_collations, of_state, unverified, without_standby},
    config::source::sha256,
    model::{
        Check, ClusterView, Login, Quality, Severity,
        upgrade::{Side, Upgrade},
    },
    operation::{
        pipeline::StepError,
        upgrade::{
            check::Asked,
            login::COMMAND,
            switch::{Switch, agents::Answered},
        },
    },
    rpc::agent::{Agent, supervise},
};

/// Sessions on the primaries of the cluster that clients use, and of the passive one.
pub(in crate::operation::upgrade) struct Pair {
    pub source: Sql,
    pub target: Sql,
}

/// Two clusters that passed the checks.
pub(in crate::operation::upgrade) struct Checked {
    pub upgrade: Upgrade,
    pub source: ClusterView,
    pub target: ClusterView,
    pub agents: Vec<Arc<Agent>>,
    /// The names of all agents that were asked.
    pub asked: Vec<String>,
    /// On the primary of the source.
    pub supervise: Agent,
    /// In the database that supervise uses.
    pub servers: Pair,
    /// In each database that is replicated. They are never opened again, so an attempt that was frozen can do no harm.
    pub databases: Vec<Pair>,
    /// The roles and databases of the source.
    pub server: schema::Objects,
    /// A hash of all objects.
    pub schema: String,
    /// Of each of `databases`. Set by `prepare`.
    pub sequences: tokio::sync::Mutex<Vec<Sequences>>,
}

impl Checked {
    /// Those of the old and the new cluster.
    pub(in crate::operation::upgrade) fn timelines(&self) -> [u32; 2] {
        let [source, target] = [&self.source, &self.target].map(|it| it.primary.timeline);
        if self.upgrade.active == Side::Old { [source, target] } else { [target, source] }
    }
}

impl Switch {
    pub(super) async fn check(&self) -> Result<(), StepError> {
        let upgrader = &self.upgrader;
        let stored = upgrader.store.upgrade().await?;
        upgrader.add(of_state(stored.upgrade.as_ref()));
        upgrader.passed()?;
        let refuse = |words: String, remedy: &str| {
            upgrader.refusal(Check::UpgradeState.refuse(words, remedy))
        };
        let source = upgrader.published(stored.active.as_ref())?.clone();
        let (Some(mut upgrade), Some(target)) = (stored.upgrade, stored.passive) else {
            return Err(refuse(
                "the passive cluster is not published".into(),
                "start its supervises",
            ));
        };
        if self.to == Some(upgrade.active) {
            return Err(refuse(format!("clients use the {} cluster already", upgrade.active), ""));
        }
        let Answered { agents, asked, logins } = self.ask_agents(&source).await?;
        let servers =
            Pair { source: self.primary(&source).await?, target: self.primary(&target).await? };
        if stored.intent.is_some() || !self.is_open(&servers.source, &upgrade).await? {
            return Err(refuse(
                "an earlier switch has left the fence".into(),
                "it ends by itself; try again",
            ));
        }
        if self.to.is_some() {
            self.survey(&mut upgrade, (&source, &servers.source), &logins).await?;
        }
        let server = self.compare_servers(&servers).await?;
        let (databases, schema) = self.compare(&upgrade, [&source, &target], &servers).await?;
        let supervise = supervise(&agents, &source.primary.name).cloned();
        let supervise = supervise
            .ok_or_else(|| refuse("the primary has no supervise".into(), "run: pgcm doctor"))?;
        let sequences = tokio::sync::Mutex::default();
        let checked = Checked {
            upgrade,
            source,
            target,
            agents,
            asked,
            supervise,
            servers,
            databases,
            server,
            schema,
            sequences,
        };
        if self.to.is_some() {
            upgrader.add(without_standby(&checked.target));
            upgrader.add(unverified(&checked.upgrade, checked.timelines(), &checked.schema));
        }
        self.checked.get_or_init(|| checked);
        upgrader.passed()
    }

    /// A session on the primary of `view`.
    async fn primary(&self, view: &ClusterView) -> Result<Sql, StepError> {
        let upgrader = &self.upgrader;
        let sql = upgrader
            .admitted(&upgrader.login.primary(view))
            .await
            .map_err(|it| upgrader.refusal(it))?;
        let (identifier, timeline) = tokio::try_join!(sql.system_identifier(), sql.timeline())?;
        if identifier == view.system_identifier && timeline == Some(view.primary.timeline) {
            return Ok(sql);
        }
        let words = format!("{} is not the primary that is published", view.primary.name);
        Err(upgrader.refusal(Check::UpgradeState.refuse(words, "try again")))
    }

    /// Looks for obstacles that have come since the upgrade began, and notes the present connection limits.
    async fn survey(
        &self,
        upgrade: &mut Upgrade,
        (view, sql): (&ClusterView, &Sql),
        logins: &[Login],
    ) -> Result<(), StepError> {
        let upgrader = &self.upgrader;
        let surveyed =
            upgrader.survey(&Asked::Node(upgrader.login.primary(view)), sql, logins).await?;
        for own in &mut upgrade.databases {
            let now = surveyed.databases.iter().find(|it| it.name == own.name);
            own.connection_limit = now.map_or(own.connection_limit, |it| it.connection_limit);
        }
        // The operator has accepted these when the upgrade began.
        let is_accepted = |check: &Check| match check {
            Check::UpgradeSuperusers => false,
            Check::UpgradeFunctions => upgrade.trusts_functions,
            other => other.is(Quality::Waivable),
        };
        let refusals = surveyed.findings.into_iter().filter(|it| it.severity == Severity::Refuse);
        upgrader.add(refusals.map(|it| it.clone().matters_if(!is_accepted(&it.check))));
        Ok(())
    }

    /// Whether the server of `sql` admits clients.
    pub(super) async fn is_open(&self, sql: &Sql, upgrade: &Upgrade) -> Result<bool, StepError> {
        let usable = upgrade.databases.iter().filter(|it| it.connection_limit != 0);
        Ok(fence::closed(sql, &Vec::from_iter(usable.map(|it| &*it.name))).await?.is_empty())
    }

    /// Compares roles and databases, and returns those of the source.
    async fn compare_servers(&self, servers: &Pair) -> Result<schema::Objects, StepError> {
        let Pair { source, target } = servers;
        if self.to.is_some() && !self.upgrader.options.dry_run {
            fence::end_switches(target).await?;
        }
        let (ours, theirs) =
            tokio::try_join!(schema::of_server(source), schema::of_server(target))?;
        self.upgrader.add(different(None, &schema::differences(&ours, &theirs)));
        Ok(ours)
    }

    /// Compares the rest of what is not replicated. Returns sessions in the replicated databases, and a hash of their
    /// objects.
    async fn compare(
        &self,
        upgrade: &Upgrade,
        views: [&ClusterView; 2],
        servers: &Pair,
    ) -> Result<(Vec<Pair>, String), StepError> {
        let (upgrader, login) = (&self.upgrader, &self.upgrader.login);
        let Pair { source, target } = servers;
        let theirs = target.databases().await?;
        let is_in_both = |name: &String| theirs.iter().any(|(other, _)| other == name);
        let (mut pairs, mut hashes) = (Vec::new(), String::new());
        let mut collations = [BTreeSet::new(), BTreeSet::new()];
        for (name, _) in source.databases().await?.into_iter().filter(|(name, _)| is_in_both(name))
        {
            let is_replicated = upgrade.names().contains(&&*name);
            let application = if is_replicated && self.to.is_some() { SWITCH } else { COMMAND };
            let [from, to] = views.map(|it| login.primary(it));
            let (source, target) = tokio::try_join!(
                login.open(&from, &name, application),
                login.open(&to, &name, application)
            )?;
            let (ours, theirs) =
                tokio::try_join!(schema::of_database(&source), schema::of_database(&target))?;
            upgrader.add(different(Some(&name), &schema::differences(&ours, &theirs)));
            collations[0].extend(schema::collations(&source).await?);
            collations[1].extend(schema::collations(&target).await?);
            // Both directions must know each table.
            let mut ignored = link::unsubscribed(&target).await?;
            ignored.extend(link::unsubscribed(&source).await?);
            ignored.sort();
            ignored.dedup();
            if !ignored.is_empty() {
                let words = format!(
                    "in database {name}, these tables are newer than the upgrade, and are not replicated: {}",
                    listed(&ignored)
                );
                upgrader
                    .add([Check::UpgradeSchema.refuse(words, "drop them, or end this upgrade")]);
            }
            if is_replicated {
                tokio::try_join!(link::check_objects(&source), link::check_objects(&target))?;
                if link::is_inexact(&source).await? || link::is_inexact(&target).await? {
                    let words = format!(
                        "in database {name}, replication to the old cluster can change dates and floats"
                    );
                    upgrader.add([
                        Check::UpgradeState.refuse(words, "run again: pgcm upgrade prepare")
                    ]);
                }
                hashes += &sha256(format!("{ours:?}"));
                pairs.push(Pair { source, target });
            }
        }
        if self.to.is_some() {
            upgrader.add(of_collations(&collations[0], &collations[1]));
            let (ours, theirs) =
                tokio::try_join!(schema::settings(source), schema::settings(target))?;
            let warning = |name: &str| {
                let [now, then] =
                    [&ours, &theirs].map(|it| it.get(name).map_or("", String::as_str));
                let words = format!("{name} is `{now}`, and would be `{then}` after the switch");
                Check::UpgradeSchema
                    .warn(words, "set it in the passive cluster, unless you want that")
            };
            upgrader.add(schema::differences(&ours, &theirs).into_iter().map(warning));
        }
        Ok((pairs, sha256(hashes)))
    }
}
