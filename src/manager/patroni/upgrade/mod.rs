//! The second cluster of a major upgrade under Patroni.
//!
//! It has a Patroni of its own, with another scope and other ports. In the end the usual unit takes it over while Patroni is
//! paused, so Postgres goes on. Then each standby restarts at the usual port.

mod admission;
mod changes;
mod files;
mod followers;
mod member;

use std::{path::PathBuf, time::Duration};

use pgcm_postgres::pid_file::PidFile;
use pgcm_system::{
    files::{self as system_files, Owner},
    proc,
};
use serde_json::{Value, json};

use crate::{
    config::{Config, check::is_stop_hook},
    machine::systemd::{self, systemctl},
    manager::{
        ManagerError,
        patroni::{
            answers::CACHE,
            hook_setting,
            members::runs,
            profile::Patroni,
            roles::{Role, narrower_plain_list},
            running,
            settings::split,
            upgrade::{
                files::OwnFiles,
                member::{Member, at_port, cached},
            },
            values::is_on,
            yaml_edit::EditError,
        },
        setup::{Local, USER},
        upgrade::{
            Left, Phase, RULE_MARK, SecondCluster, Settings, Site, archive, layout::Time, until,
        },
    },
    model::rollout::Task,
};

const RESTART: Duration = Duration::from_secs(600);

#[derive(Debug, thiserror::Error)]
enum UpgradeError {
    #[error(
        "Patroni has no configuration file, and pgcm must change that file at the end of the upgrade; put Patroni's settings into a file"
    )]
    NoFile,
    #[error("Patroni does not run here; start it")]
    Stopped,
    #[error(
        "Patroni does not run in a unit of systemd with User={USER}; run Patroni in such a unit"
    )]
    NoUnit,
    #[error(
        "Patroni takes {0} from its environment, which pgcm cannot change; move that setting into Patroni's configuration file"
    )]
    Variable(String),
    #[error(
        "Patroni's postgresql.connect_address has another port than the one at which Postgres listens, so other nodes could not reach the new cluster of the upgrade"
    )]
    Translated,
    #[error("pgcm cannot upgrade a cluster of Citus")]
    Citus,
    #[error(
        "the upgrade needs a second Patroni on each node, but Patroni keeps its state with Raft, whose port and journal cannot be shared"
    )]
    Raft,
    #[error(
        "the new cluster needs the scope {scope}, but {reason}; if Patroni's user in etcd has rights only for its own prefix, run: etcdctl role grant-permission ROLE --prefix=true readwrite {prefix}"
    )]
    Scope { scope: String, prefix: String, reason: String },
    #[error(
        "at the end of the upgrade Patroni starts next to the running Postgres and gives it postgresql.{key} for a moment, which may refuse logins that the list of its role admits; copy {key} to whichever of {key}_primary and {key}_replica you lack, then remove {key} from {place}"
    )]
    PlainList { key: &'static str, place: &'static str },
    #[error("in {}", path.display())]
    Edit { path: PathBuf, source: EditError },
    #[error(
        "this node has become the primary, so pgcm does not restart its Postgres now; run the command again"
    )]
    IsPrimary,
}

async fn is_active(unit: &str) -> Result<bool, ManagerError> {
    Ok(!["inactive", "failed"].contains(&&*systemd::property(unit, "ActiveState").await?))
}

fn second_unit(name: &str) -> String {
    format!("pgcm-upgrade-patroni@{name}")
}

/// Starts the second Patroni, and waits until its Postgres runs. On the first node it begins the new cluster.
async fn start_second(site: &Site<'_>) -> Result<(), ManagerError> {
    let (layout, unit) = (site.layout, second_unit(site.name));
    let data = &layout.data.interim;
    if site.is_first && !data.join(CACHE).exists() {
        let (old, own) = (Member::usual(site).await?, OwnFiles::read(site).await?);
        let old = site.as_user(old.api.whole_dynamic()).await?;
        let is_moving = ["pgcm", "pgcm-mode", "pgcm-strict"].iter().any(|it| !old[it].is_null());
        until(
            !is_moving && !is_on(&old["pause"]),
            "the old cluster is paused, or its primary is moving",
        )?;
        let write = async {
            let dynamic = changes::first_dynamic(&old, &own.all, layout, &archive::wanted(data));
            system_files::replace(&data.join(CACHE), dynamic.to_string(), Owner::Writer)
        };
        site.as_user(write).await?;
    }
    if !is_active(&unit).await? {
        systemctl(&["enable", "--now", &unit]).await?;
    }
    let second = Member::second(site).await?;
    let what = format!("Patroni must start the new Postgres (journalctl -u {unit})");
    second.until_running(&what, &changes::interim_scope(layout)).await?;
    second
        .until(&what, || async {
            // This fails until the first member has stored the dynamic configuration.
            second.api.wake().await?;
            Ok(second.api.cluster().await?.leader().is_some())
        })
        .await
}

/// Stops the usual Patroni, also for the next boot. Its Postgres goes on.
async fn stop_usual(site: &Site<'_>) -> Result<(), ManagerError> {
    if is_active(&site.layout.unit).await? {
        // Otherwise the other members would promote one after the other.
        let usual = Member::usual(site).await?;
        usual.configure(|_| json!({"pause": true})).await?;
        usual
            .until("the old cluster must pause", || async { Ok(usual.api.own().await?.pause) })
            .await?;
    }
    Ok(systemd::disable(&site.layout.unit).await?)
}

/// Stops the usual Patroni, and gives the port of its API to the second one at once. Load balancers ask there.
async fn retire(site: &Site<'_>) -> Result<(), ManagerError> {
    let (layout, usual, second) =
        (site.layout, Member::usual(site).await?, Member::second(site).await?);
    let scope = changes::interim_scope(layout);
    if site.as_user(usual.api.own()).await.is_ok_and(|own| own.patroni["scope"] == scope) {
        return Ok(());
    }
    // This finds the password for the API while the files still name its port.
    let _ = site.as_user(second.api.may_change()).await;
    stop_usual(site).await?;
    site.as_user(async {
        files::set_api_port(site, Patroni.api_port(site.config).unwrap_or_default())
    })
    .await?;
    systemctl(&["reload-or-restart", &second_unit(site.name)]).await?;
    // It reloads in the next run of its loop, and may close the port before it answers.
    let _ = site.as_user(second.api.wake()).await;
    usual.until_running("the new cluster's Patroni must take the usual port", &scope).await
}

/// Frees the usual scope, and pauses the new cluster.
async fn hold(site: &Site<'_>) -> Result<(), ManagerError> {
    files::remove_scope(site, &site.layout.cluster).await?;
    let old = site.user.during(async { cached(&site.layout.data.old) }).await?;
    Member::usual(site).await?.configure(|now| changes::held(now, &old, site.layout)).await
}

/// Pauses the cluster that has the usual port for its API. A Patroni that is between its units begins paused.
async fn pause(site: &Site<'_>) -> Result<(), ManagerError> {
    followers::freeze(site).await?;
    let member = Member::usual(site).await?;
    if site.as_user(member.api.own()).await.is_ok_and(|own| !own.pause) {
        member.configure(|_| json!({"pause": true})).await?;
    }
    Ok(())
}

async fn release(site: &Site<'_>) -> Result<(), ManagerError> {
    if site.is_first {
        Member::usual(site).await?.configure(|_| json!({"pause": null})).await?;
    }
    followers::thaw(site).await;
    Ok(())
}

/// Lets the usual unit run the new cluster.
async fn adopt(site: &Site<'_>) -> Result<(), ManagerError> {
    let (layout, own) = (site.layout, OwnFiles::read(site).await?);
    let dynamic = site.user.during(async { cached(site.data()) }).await?;
    own.change(&changes::adopted(&own.all, &dynamic, layout), true).await?;
    if layout.is_enabled {
        systemctl(&["enable", "--no-reload", &layout.unit]).await?;
    }
    systemctl(&["start", &layout.unit]).await?;
    let what =
        format!("Patroni must take over the running Postgres (journalctl -u {})", layout.unit);
    Member::usual(site).await?.until_running(&what, &layout.cluster).await
}

async fn revoke(site: &Site<'_>, needs_logical: bool) -> Result<(), ManagerError> {
    let member = Member::usual(site).await?;
    OwnFiles::read(site).await?.set_rules(&[], true).await?;
    member.configure(|now| admission::revoked(now, needs_logical)).await?;
    site.as_user(member.api.reload()).await?;
    let is_applied = |saved: &Value| {
        let is_held = site.phase == Phase::Adopted && is_on(&saved["pause"]);
        saved[admission::BEFORE].is_null() && !is_held && !saved.to_string().contains(RULE_MARK)
    };
    member.until_saved("Patroni must apply the former settings", site.data(), is_applied).await
}

/// Restarts this standby at the usual port.
async fn return_port(site: &Site<'_>) -> Result<(), ManagerError> {
    let (port, member, own) =
        (site.layout.port, Member::usual(site).await?, OwnFiles::read(site).await?);
    if site
        .user
        .during(async { PidFile::listens(site.data()).is_none_or(|(it, _)| it != port) })
        .await?
    {
        if site.as_user(member.api.own()).await?.role != "replica" {
            return Err(UpgradeError::IsPrimary.into());
        }
        own.change(&changes::ports(&own.all, "postgresql", port), true).await?;
        site.as_user(member.api.reload()).await?;
        let written = site.layout.config_at(Time::Final).join("postgresql.conf");
        let has_port = || async {
            Ok(system_files::read_commented(&written)?.contains(&format!("\nport = '{port}'")))
        };
        member.until("Patroni must read the usual port", has_port).await?;
        site.as_user(member.api.restart(RESTART)).await?;
    }
    let is_listed = || async {
        member.api.wake().await?;
        let members = member.api.cluster().await?.members;
        Ok(members
            .iter()
            .any(|it| it.name == site.config.node.name && it.port == Some(port) && runs(it)))
    };
    member.until("Patroni must start Postgres at the usual port", is_listed).await
}

async fn clean(site: &Site<'_>) -> Result<(), ManagerError> {
    if site.directory().join("run").exists() {
        files::remove_scope(site, &changes::interim_scope(site.layout)).await?;
    }
    let member = Member::usual(site).await?;
    let restore_hook = async {
        if member.api.before_stop().await?.is_some_and(|it| is_stop_hook(&it)) {
            hook_setting::change(&member.api, site.layout.port, true).await?;
        }
        Ok::<_, ManagerError>(())
    };
    if site.phase == Phase::Returned { site.as_user(restore_hook).await } else { Ok(()) }
}

#[tonic::async_trait]
impl SecondCluster for Patroni {
    async fn examine(&self, _: &Config, local: &Local) -> Result<Option<PathBuf>, ManagerError> {
        let unit = local.unit.as_ref().ok_or(UpgradeError::NoUnit)?;
        if systemd::property(unit, "User").await? != USER {
            return Err(UpgradeError::NoUnit.into());
        }
        let examine = async {
            let is_it = |it: &_| local.file.is_some() && running::place(it) == local.file;
            let process = running::all().into_iter().find(is_it).ok_or(UpgradeError::NoFile)?;
            let changed = ["BIN_DIR", "CONFIG_DIR", "CONNECT_ADDRESS", "DATA_DIR", "LISTEN"];
            let is_changed = |name: &String| {
                name.strip_prefix("PATRONI_POSTGRESQL_").is_some_and(|it| changed.contains(&it))
            };
            let variable =
                proc::environment(process.pid).into_iter().map(|(name, _)| name).find(is_changed);
            let settings = running::settings(&process)?;
            let announced =
                settings.text("/postgresql/connect_address").map(|it| split(it).1.unwrap_or(5432));
            let is_translated = announced.is_some_and(|it| it != settings.postgres_port());
            let obstacle = variable.map(UpgradeError::Variable);
            let obstacle = obstacle.or(is_translated.then_some(UpgradeError::Translated));
            let obstacle =
                obstacle.or((!settings.all["raft"].is_null()).then_some(UpgradeError::Raft));
            match obstacle.or(settings.is_citus().then_some(UpgradeError::Citus)) {
                Some(obstacle) => Err(ManagerError::from(obstacle)),
                None => Ok(settings.text("/postgresql/config_dir").map(|it| process.path(it))),
            }
        };
        pgcm_system::user::Identity::of(USER)?.during(examine).await?
    }

    async fn plan(&self, site: &Site<'_>) -> Result<Vec<String>, ManagerError> {
        let (layout, own) = (site.layout, OwnFiles::read(site).await?);
        own.set_rules(&[format!("# a rule{RULE_MARK}")], false).await?;
        let changes = changes::adopted(&own.all, &Value::Null, layout);
        own.change(&changes, false).await?;
        own.check_scope(&changes::interim_scope(layout)).await?;
        let is_lasting = |key: &&str| !["listen", "connect_address"].contains(key);
        let keys = changes
            .iter()
            .filter_map(|(path, _)| path.last().map(String::as_str))
            .filter(is_lasting);
        let keys = Vec::from_iter(std::collections::BTreeSet::from_iter(keys)).join(", ");
        let (scope, unit) = (changes::interim_scope(layout), second_unit(site.name));
        let file = layout.file.clone().unwrap_or_default();
        let api = Member::usual(site).await?.api;
        let dynamic = site.as_user(api.whole_dynamic()).await?;
        if let Some(key) = narrower_plain_list(&[&own.all["postgresql"], &dynamic["postgresql"]])
            && site.as_user(api.own()).await?.has_role_settings()
        {
            let place = if own.all["postgresql"][key].is_null() {
                "the configuration that all members share (patronictl edit-config)"
            } else {
                "Patroni's file on this node, and reload Patroni"
            };
            return Err(UpgradeError::PlainList { key, place }.into());
        }
        let mut steps = vec![
            format!(
                "run it in the unit {unit} with the scope {scope}, without callbacks and watchdog"
            ),
            format!(
                "at `finish`: give it to the unit {} and the scope {}, and change {keys} in {}",
                layout.unit,
                layout.cluster,
                file.display()
            ),
            "at `finish`: delete the old cluster's keys in Patroni's store, so that the new cluster can take its scope. If confd runs on a machine that is no node, you must stop it before that".to_owned(),
        ];
        steps.extend(changes::permanent_slots(&dynamic).map(|names| {
            format!("at `finish`: give it the permanent slots {names}, which keep WAL until their receivers know the new cluster")
        }));
        Ok(steps)
    }

    fn api_port(&self, config: &Config) -> Option<u16> {
        reqwest::Url::parse(&config.patroni.api).ok()?.port_or_known_default()
    }

    fn unit(&self, name: &str) -> Option<String> {
        Some(second_unit(name))
    }

    fn watch(&self, site: &Site<'_>, config: &mut Config) {
        if site.phase < Phase::Retired {
            config.patroni = at_port(&config.patroni, site.layout.api_port);
        }
    }

    async fn admit(
        &self,
        site: &Site<'_>,
        rules: &[String],
        settings: &Settings,
    ) -> Result<Left, ManagerError> {
        let (member, own) = (Member::usual(site).await?, OwnFiles::read(site).await?);
        let (shared, left): (Settings, Settings) = settings
            .clone()
            .into_iter()
            .partition(|(name, _)| admission::DYNAMIC.contains(&&**name));
        own.set_rules(rules, true).await?;
        member.configure(|now| admission::admitted(now, &own.all, rules, &shared)).await?;
        let dynamic = site.as_user(member.api.whole_dynamic()).await?;
        site.as_user(member.api.reload()).await?;
        let sections = [&own.all["postgresql"], &dynamic["postgresql"]];
        let are_written =
            [Role::Primary, Role::Replica].iter().all(|it| it.writes_rules(&sections));
        Ok(Left { has_rules: !are_written, settings: left })
    }

    async fn let_go(&self, site: &Site<'_>) -> Result<(), ManagerError> {
        let unit = second_unit(site.name);
        if is_active(&unit).await? {
            // Otherwise it would stop Postgres. The usual Patroni begins with what this one has saved.
            let is_paused = |saved: &Value| is_on(&saved["pause"]);
            Member::usual(site)
                .await?
                .until_saved("the new cluster must pause", &site.layout.data.interim, is_paused)
                .await?;
        }
        Ok(systemd::disable(&unit).await?)
    }

    async fn depart(&self, site: &Site<'_>) -> Result<(), ManagerError> {
        stop_usual(site).await?;
        OwnFiles::read(site).await?.set_rules(&[], true).await
    }

    async fn carry_out(&self, site: &Site<'_>, task: &Task) -> Result<(), ManagerError> {
        match task {
            Task::Configure => OwnFiles::read(site).await?.write_second().await,
            Task::Copy => start_second(site).await,
            Task::Launch => {
                start_second(site).await?;
                site.as_user(Member::second(site).await?.api.reload()).await
            }
            Task::Retire => retire(site).await,
            Task::Hold => hold(site).await,
            Task::Pause => pause(site).await,
            Task::Adopt => adopt(site).await,
            Task::Release => release(site).await,
            Task::Revoke { keeps_logical } => revoke(site, *keeps_logical).await,
            Task::Return => return_port(site).await,
            Task::Clean { .. } if site.is_first => clean(site).await,
            _ => Ok(()),
        }
    }
}
