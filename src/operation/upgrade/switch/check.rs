//! The checks before clients are held: whether both clusters are alike.

use std::collections::BTreeSet;

use pgcm_postgres::upgrade::{SWITCH, Sql, fence, link, schema, sequences::Sequences};

use crate::{
    checks::upgrade::{different, listed, of_collations, of_state, unverified, without_standby},
    config::source::sha256,
    model::{
        Check, ClusterView, Login, Quality, Severity,
        upgrade::{PASSIVE_TARGET, Side, Upgrade},
    },
    operation::{
        driver::{pipeline::StepError, run::Run},
        upgrade::{Upgrader, check::SurveySource, login::COMMAND},
    },
};

/// Sessions on the primaries of the cluster that clients use, and of the passive one.
pub(in crate::operation::upgrade) struct Pair {
    pub source: Sql,
    pub target: Sql,
}

/// The active (`source`) and the passive (`target`) cluster of an upgrade as they were checked, with sessions.
pub(in crate::operation::upgrade) struct Checked {
    pub upgrade: Upgrade,
    pub source: ClusterView,
    pub target: ClusterView,
    /// The sessions on both primaries in the database that supervise uses.
    pub servers: Pair,
    /// The sessions in each replicated database. They are never reopened, so a frozen attempt can do no harm.
    pub databases: Vec<Pair>,
    /// The roles and databases of the source.
    pub server: schema::Objects,
    /// A hash of the definitions of all objects in the replicated databases.
    pub schema: String,
    /// The sequences of each of the `databases`. Set by the step `prepare`.
    pub sequences: tokio::sync::Mutex<Vec<Sequences>>,
}

impl Checked {
    /// The timelines of the old and the new cluster, in that order.
    pub(in crate::operation::upgrade) fn timelines(&self) -> [u32; 2] {
        let [source, target] = [&self.source, &self.target].map(|it| it.primary.timeline);
        if self.upgrade.active == Side::Old { [source, target] } else { [target, source] }
    }
}

impl Upgrader {
    /// Checks that the old and the new cluster are alike, before clients switch `to` one of them, or with `None` before
    /// `pgcm upgrade verify`. Obstacles are collected as findings, which may refuse even after `Ok`.
    pub(in crate::operation::upgrade) async fn check_both(
        &self,
        run: &Run,
        to: Option<Side>,
    ) -> Result<Checked, StepError> {
        let stored = self.store.upgrade().await?;
        self.add(of_state(stored.upgrade.as_ref()));
        self.passed()?;
        let source = self.published(stored.active.as_ref())?.clone();
        let (Some(mut upgrade), Some(target)) = (stored.upgrade, stored.passive) else {
            return Err(self.refuse("the passive cluster is not published", "start its supervises"));
        };
        if to == Some(upgrade.active) {
            let words = format!("clients use the {} cluster already", upgrade.active);
            return Err(self.refuse(words, ""));
        }
        let logins = ask_agents(run, to.is_some()).await?;
        let servers = Pair {
            source: self.session_on_primary(&source).await?,
            target: self.session_on_primary(&target).await?,
        };
        if stored.intent.is_some() || !is_open(&servers.source, &upgrade).await? {
            let words = "an earlier switch has left the fence";
            return Err(self.refuse(words, "it ends by itself; try again"));
        }
        if to.is_some() {
            self.survey_again(&mut upgrade, (&source, &servers.source), &logins).await?;
        }
        let server = self.compare_servers(&servers, to.is_some()).await?;
        let (databases, schema) =
            self.compare(&upgrade, [&source, &target], &servers, to.is_some()).await?;
        let sequences = tokio::sync::Mutex::default();
        let checked =
            Checked { upgrade, source, target, servers, databases, server, schema, sequences };
        if to.is_some() {
            self.add(without_standby(&checked.target));
            self.add(unverified(&checked.upgrade, checked.timelines(), &checked.schema));
        }
        Ok(checked)
    }

    /// A session on the primary of `view`.
    async fn session_on_primary(&self, view: &ClusterView) -> Result<Sql, StepError> {
        let sql = self.admitted(&self.login.primary(view)).await.map_err(|it| self.refusal(it))?;
        let (identifier, timeline) = tokio::try_join!(sql.system_identifier(), sql.timeline())?;
        if identifier == view.system_identifier && timeline == Some(view.primary.timeline) {
            return Ok(sql);
        }
        let words = format!("{} is not the primary that is published", view.primary.name);
        Err(self.refuse(words, "try again"))
    }

    /// Looks for obstacles that have come since the upgrade began, and notes the present connection limits.
    async fn survey_again(
        &self,
        upgrade: &mut Upgrade,
        (view, sql): (&ClusterView, &Sql),
        logins: &[Login],
    ) -> Result<(), StepError> {
        let surveyed =
            self.survey(&SurveySource::Node(self.login.primary(view)), sql, logins).await?;
        for own in &mut upgrade.databases {
            let now = surveyed.databases.iter().find(|it| it.name == own.name);
            own.connection_limit = now.map_or(own.connection_limit, |it| it.connection_limit);
        }
        // The operator has accepted these when the upgrade began.
        let is_accepted = |check: &Check| match check {
            Check::UpgradeSuperusers => false,
            Check::UpgradeFunctions => upgrade.trusts_functions,
            other => other.is(Quality::UpgradeOverridable),
        };
        let refusals = surveyed.findings.into_iter().filter(|it| it.severity == Severity::Refuse);
        self.add(refusals.map(|it| it.clone().matters_if(!is_accepted(&it.check))));
        Ok(())
    }

    /// Compares roles and databases, and returns those of the source.
    async fn compare_servers(
        &self,
        servers: &Pair,
        is_switch: bool,
    ) -> Result<schema::Objects, StepError> {
        let Pair { source, target } = servers;
        if is_switch && !self.options.dry_run {
            fence::end_switches(target).await?;
        }
        let (ours, theirs) =
            tokio::try_join!(schema::of_server(source), schema::of_server(target))?;
        self.add(different(None, &schema::differences(&ours, &theirs)));
        Ok(ours)
    }

    /// Compares the schema of each database, and for a switch collations and settings. Returns sessions in the
    /// replicated databases, and a hash of their objects.
    async fn compare(
        &self,
        upgrade: &Upgrade,
        views: [&ClusterView; 2],
        servers: &Pair,
        is_switch: bool,
    ) -> Result<(Vec<Pair>, String), StepError> {
        let login = &self.login;
        let Pair { source, target } = servers;
        let theirs = target.databases().await?;
        let is_in_both = |name: &String| theirs.iter().any(|(other, _)| other == name);
        let (mut pairs, mut hashes) = (Vec::new(), String::new());
        let mut collations = [BTreeSet::new(), BTreeSet::new()];
        for (name, _) in source.databases().await?.into_iter().filter(|(name, _)| is_in_both(name))
        {
            let is_replicated = upgrade.names().contains(&&*name);
            let application = if is_replicated && is_switch { SWITCH } else { COMMAND };
            let [from, to] = views.map(|it| login.primary(it));
            let (source, target) = tokio::try_join!(
                login.open(&from, &name, application),
                login.open(&to, &name, application)
            )?;
            let (ours, theirs) =
                tokio::try_join!(schema::of_database(&source), schema::of_database(&target))?;
            self.add(different(Some(&name), &schema::differences(&ours, &theirs)));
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
                self.add([Check::UpgradeSchema.refuse(words, "drop them, or end this upgrade")]);
            }
            if is_replicated {
                tokio::try_join!(link::check_objects(&source), link::check_objects(&target))?;
                if link::is_inexact(&source).await? || link::is_inexact(&target).await? {
                    let words = format!(
                        "in database {name}, replication to the old cluster can change dates and floats"
                    );
                    self.add(
                        [Check::UpgradeState.refuse(words, "run again: pgcm upgrade prepare")],
                    );
                }
                hashes += &sha256(format!("{ours:?}"));
                pairs.push(Pair { source, target });
            }
        }
        if is_switch {
            self.add(of_collations(&collations[0], &collations[1]));
            let (ours, theirs) =
                tokio::try_join!(schema::settings(source), schema::settings(target))?;
            let warning = |name: &str| {
                let [now, then] =
                    [&ours, &theirs].map(|it| it.get(name).map_or("", String::as_str));
                let words = format!("{name} is `{now}`, and would be `{then}` after the switch");
                Check::UpgradeSchema
                    .warn(words, "set it in the passive cluster, unless you want that")
            };
            self.add(schema::differences(&ours, &theirs).into_iter().map(warning));
        }
        Ok((pairs, sha256(hashes)))
    }
}

/// Whether the server of `sql` admits clients.
pub(super) async fn is_open(sql: &Sql, upgrade: &Upgrade) -> Result<bool, StepError> {
    let usable = upgrade.databases.iter().filter(|it| it.connection_limit != 0);
    Ok(fence::closed(sql, &Vec::from_iter(usable.map(|it| &*it.name))).await?.is_empty())
}

/// Runs the checks that all operations share. Returns the users and databases with which PgBouncers log in.
async fn ask_agents(run: &Run, is_switch: bool) -> Result<Vec<Login>, StepError> {
    let mut observed = run.observe(is_switch.then_some(PASSIVE_TARGET)).await?;
    for direct in
        observed.findings.iter_mut().filter(|it| it.finding.check == Check::DirectSessions)
    {
        // After a failover they find the new primary. Here they would meet the fence.
        direct.finding.severity = Severity::Refuse;
        direct.finding.remedy =
            "let them connect through PgBouncer, or continue with --override direct-sessions"
                .to_owned();
    }
    let logins = observed.logins.clone();
    // The operator learns of all other obstacles too.
    let _ = run.accept(observed);
    Ok(logins)
}
