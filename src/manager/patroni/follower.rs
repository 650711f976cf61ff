//! Lets this standby follow a new primary two seconds before Patroni would.
//!
//! Patroni sleeps for that long on each member that a planned move has passed over, while commits wait for that standby. So
//! supervise sets `primary_conninfo` with ALTER SYSTEM, once the new primary is published. That lasts until Patroni wakes up:
//! it finds a difference from what it would have written, writes its own value, and removes the one of ALTER SYSTEM.
//!
//! The sleep of Patroni 5 can be ended, and a new leader of that version does so. Two writers of the password file would then
//! disturb each other, so supervise only wakes that Patroni, in case the leader could not.

use std::sync::Arc;

use pgcm_postgres::conninfo;
use pgcm_system::error::chain;
use slog::{info, warn};
use tokio::sync::Notify;

use crate::{
    manager::{
        ManagerError, TaskContext,
        patroni::{
            PatroniManager,
            answers::{Cluster, Member},
            api::PatroniError,
            members::{cascades, leaders},
        },
    },
    model::{Attempt, CLUSTER},
};

/// Acts each time that the primary publishes something. Ends at the stop.
pub(super) async fn run(manager: Arc<PatroniManager>, context: TaskContext) {
    let wake = Notify::new();
    let each_time = async {
        loop {
            wake.notified().await;
            if let Err(error) = follow(&manager, &context).await {
                warn!(context.log, "cannot point this standby at the new primary; Patroni does that two seconds later";
                    "event" => "patroni.follow.fail", "error" => %chain(&*error));
            }
        }
    };
    tokio::select! {
        () = context.stop.cancelled() => {}
        _ = context.store.wake_on_change(CLUSTER, &wake, &context.log) => {}
        () = each_time => {}
    }
}

async fn follow(manager: &PatroniManager, context: &TaskContext) -> Result<(), ManagerError> {
    let postgres = &manager.postgres;
    // The old primary does not answer.
    let Ok(Some(known)) = postgres.lost_upstream().await else { return Ok(()) };
    let (holder, cluster) = tokio::join!(context.store.lock_holder(), manager.api.cluster());
    if !holder?.as_ref().is_some_and(Attempt::moves_the_primary) {
        return Ok(());
    }
    let mut cluster = cluster?;
    if leaders(&cluster).is_empty() {
        // In Kubernetes, the sleeping Patroni must not be made to read its store.
        cluster = manager.ask_others().await.map_or(cluster, |(_, it)| it);
    }
    let Some((leader, port)) = leader_of(&cluster, &manager.node) else { return Ok(()) };
    if known.is_empty() {
        // Patroni has removed it during the election. On Consul it would see the winner only after `loop_wait`.
        return Ok(manager.api.wake().await?);
    }
    // The zero is the difference that Patroni finds. Most versions ignore the password file while the standby streams.
    let port = format!("0{port}");
    let Some(pairs) = redirected(&known, &leader.host, &port) else {
        // The primary was restarted in its place, and clients wait until it has a standby again.
        return Ok(postgres.retry_upstream().await?);
    };
    match manager.api.announce_leader().await {
        Ok(()) => return Ok(()),
        // Without an answer, Patroni 5 may be awake all the same.
        Err(error @ PatroniError::Silent { .. })
            if manager.api.own().await.is_ok_and(|it| it.can_be_woken()) =>
        {
            return Err(error.into());
        }
        Err(_) => {}
    }
    if let Some(file) = conninfo::get(&known, "passfile") {
        postgres.extend_password_file(&file, &leader.host, &port).await?;
    }
    postgres.set_upstream(pairs).await?;
    info!(context.log, "pointed this standby at the new primary"; "event" => "patroni.follow.done", "to" => &leader.name);
    Ok(())
}

/// The leader and its port, if Patroni will make the member `node` stream from it.
fn leader_of<'a>(cluster: &'a Cluster, node: &str) -> Option<(&'a Member, u16)> {
    let own = cluster.members.iter().find(|it| it.name == node)?;
    let is_direct =
        !own.tags.forbid_streaming() && cascades(cluster).iter().all(|it| it.standby.name != node);
    let leader = cluster.leader().filter(|it| it.name != node)?;
    (is_direct && !cluster.pause && !leader.host.is_empty()).then_some((leader, leader.port?))
}

/// The connection string `known` with another server. `None` if it has that one already, or a password that Postgres may log.
fn redirected(known: &str, host: &str, port: &str) -> Option<Vec<(String, String)>> {
    let mut pairs = conninfo::pairs(known)?;
    let value = |key| conninfo::get(known, key);
    let is_there = value("host")? == host && value("port")?.parse::<u16>() == port.parse();
    if is_there || pairs.iter().any(|(key, _)| conninfo::is_secret(key)) {
        return None;
    }
    for (key, value) in &mut pairs {
        match key.as_str() {
            "host" => host.clone_into(value),
            "port" => port.clone_into(value),
            _ => {}
        }
    }
    Some(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_server_changes_and_no_password_is_written() {
        for (known, expected) in [
            (
                "user=r passfile=/p host=pg01 port=5432 sslmode=prefer",
                Some("user=r passfile=/p host=pg02 port=05433 sslmode=prefer"),
            ),
            (
                "user=r host=pg01 port=5432 sslcert=/c",
                Some("user=r host=pg02 port=05433 sslcert=/c"),
            ),
            ("user=r host=pg02 port=5433", None),
            ("user=r passfile=/p host=pg01 port=5432 sslpassword=secret", None),
            ("postgresql://pg01", None),
        ] {
            assert_eq!(
                redirected(known, "pg02", "05433").map(conninfo::joined).as_deref(),
                expected
            );
        }
    }

    #[test]
    fn a_standby_is_pointed_only_where_patroni_will_point_it() {
        let leader = |tags: &str, pause: bool| {
            let members = format!(
                r#"[{{"name": "pg01", "role": "replica", "state": "stopped"}},
                    {{"name": "pg02", "role": "leader", "state": "running", "host": "10.0.0.2", "port": 5432}},
                    {{"name": "pg03", "role": "replica", "state": "running", "tags": {{{tags}}}}}]"#
            );
            let cluster = Cluster {
                members: serde_json::from_str(&members).expect("JSON"),
                pause,
                ..Cluster::default()
            };
            ["pg02", "pg03"].map(|node| leader_of(&cluster, node).is_some())
        };
        for tags in ["", r#""nofailover": true"#, r#""replicatefrom": "pg02""#] {
            assert_eq!(
                [leader(tags, false), leader(tags, true)],
                [[false, true], [false; 2]],
                "{tags}"
            );
        }
        for tags in [r#""nostream": true"#, r#""replicatefrom": "pg01""#] {
            assert_eq!(leader(tags, false), [false; 2], "{tags}");
        }
    }
}
