//! Gives the new primary its second copy from the first commit, and two seconds earlier than Patroni would.
//!
//! While Patroni's request to move exists, each standby except the target sleeps for two seconds before it follows the new
//! primary. But once the old primary stops, the request is not needed if the target is the only synchronous standby: no
//! other member may win the election. So pgcm withdraws it then. In all other cases the [`follower`](super::follower) acts
//! in the place of the sleeping Patroni, which takes a little longer.
//!
//! The new primary would name its standby only a second after the promotion. With `synchronous_mode_strict`, commits wait
//! from the beginning: for any standby, or in Patroni 5 for the old primary until Patroni names another one. So that setting is
//! on during the move.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pgcm_postgres::observer::{LocalPostgres, Postgres, PostgresError};
use pgcm_system::clock;

use serde_json::json;

use tokio::{sync::OnceCell, time::sleep};

use crate::{
    manager::patroni::{
        answers::{BeforeStrict, Cluster, Dynamic, Member, Own},
        api::{Api, BRIEF, PatroniError},
        members::{cascades, runs},
        values::is_on,
    },
    model::format,
};

/// The key in Patroni's configuration under which [`BeforeStrict`] is kept.
pub(super) const KEY: &str = "pgcm-strict";
/// If etcd does not say whether the failover has ended, the setting is restored after this long.
const LIFETIME: Duration = Duration::from_secs(120);
/// After a change of its configuration, Patroni can do nothing else for a second. Clients must not wait for that.
pub(super) const RELOAD: Duration = Duration::from_millis(1300);
/// Without the hook, Patroni needs a second to notice that Postgres has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The members that could be the synchronous standby of `target` at once. The old primary cannot: it must start first, and
/// before version 5 Patroni waits two seconds with that.
pub(super) fn followers<'a>(
    cluster: &'a Cluster,
    dynamic: &'a Dynamic,
    target: &'a str,
) -> impl Iterator<Item = &'a Member> {
    let (cascades, primary) =
        (cascades(cluster), cluster.members.iter().find(|it| it.name == target));
    cluster.members.iter().filter(move |it| {
        (it.role == "replica" || it.is_synchronous())
            && it.name != target
            && runs(it)
            && dynamic.may_choose(it, primary)
            && !cascades.iter().any(|one| one.standby.name == it.name)
    })
}

/// Whether only `target` can win an election, and another standby would follow it at once without the request.
fn can_withdraw(cluster: &Cluster, dynamic: &Dynamic, target: &str) -> bool {
    let synchronous = cluster.members.iter().filter(|it| it.is_synchronous()).map(|it| &it.name);
    // A member that is never promoted sleeps in any case.
    synchronous.eq([target])
        && !dynamic.defers_elections()
        && followers(cluster, dynamic, target).any(|it| it.tags.against_promotion().is_none())
}

/// Whether this version of Patroni stops waiting for any standby when the setting is switched off. Older ones leave
/// `synchronous_standby_names = '*'` until a standby connects, and all commits wait.
fn can_leave_strict_mode(own: &Own) -> bool {
    let numbers = own.version();
    (&[3, 3, 7][..]..&[4]).contains(&&numbers[..]) || numbers[..] >= [4, 0, 6][..]
}

/// Switches the setting on if another standby can follow the `target`. Without a `target`, Patroni chooses a synchronous standby.
/// Returns whether the request for the move can be withdrawn.
pub(super) async fn prepare(
    api: &Api,
    (cluster, dynamic): (Cluster, Dynamic),
    target: Option<&str>,
) -> Result<bool, PatroniError> {
    let is_it = |it: &&Member| target.map_or(it.is_synchronous(), |name| it.name == name);
    // In quorum mode, Patroni promotes with the standbys of the old primary.
    let helps = is_on(&dynamic.synchronous_mode) && dynamic.stays_synchronous();
    let member = cluster.members.iter().find(is_it);
    let Some(member) =
        member.filter(|it| helps && followers(&cluster, &dynamic, &it.name).next().is_some())
    else {
        return Ok(false);
    };
    let can_withdraw = can_withdraw(&cluster, &dynamic, &member.name);
    if dynamic.is_strict() {
        return Ok(can_withdraw);
    }
    for member in cluster.members.iter().filter(is_it) {
        let own = api.other(&member.api_url, BRIEF).await.unwrap_or_default();
        if !can_leave_strict_mode(&own) {
            return Ok(false);
        }
    }
    let before = BeforeStrict {
        synchronous_mode_strict: dynamic.synchronous_mode_strict,
        until: clock::rfc3339_after(LIFETIME),
    };
    api.configure(&json!({"synchronous_mode_strict": true, KEY: format::marked(&before)})).await?;
    sleep(RELOAD).await;
    Ok(can_withdraw)
}

/// Withdraws the request for one move, at most once.
pub(super) struct Withdrawal {
    api: Arc<Api>,
    leader: String,
    target: String,
    has_begun: AtomicBool,
    done: OnceCell<()>,
}

impl Withdrawal {
    pub(super) fn new(api: Arc<Api>, leader: &str, target: String) -> Self {
        Self {
            api,
            leader: leader.to_owned(),
            target,
            has_begun: AtomicBool::new(false),
            done: OnceCell::new(),
        }
    }

    /// Call this only when Patroni has begun to stop Postgres. After an error the move only takes longer.
    pub(super) async fn now(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
        self.done
            .get_or_init(async || drop(self.api.withdraw(&self.leader, &self.target).await))
            .await;
    }

    /// The same as soon as Patroni has made `postgres` shut down. Before that, an operator's own hook may take long.
    pub(super) async fn when_stopping(&self, postgres: &Postgres) {
        while !self.done.initialized() {
            sleep(POLL_INTERVAL).await;
            let is_down = matches!(postgres.in_recovery().await, Err(PostgresError::Connect(_)));
            if is_down && self.api.own().await.is_ok_and(|own| own.state == "stopping") {
                self.now().await;
            }
        }
    }

    /// Patroni then answers that the move has failed, unless it has ended within a second.
    pub(super) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strict_mode_is_used_only_where_it_ends_with_its_setting() {
        let versions =
            ["", "3.0.2", "3.3.6", "3.3.7", "3.3.10", "4.0.0", "4.0.5", "4.0.6", "4.1.0", "5.0.0"];
        let own = |version| Own { patroni: json!({"version": version}), ..Own::default() };
        let safe =
            Vec::from_iter(versions.into_iter().filter(|it| can_leave_strict_mode(&own(*it))));
        assert_eq!(safe, ["3.3.7", "3.3.10", "4.0.6", "4.1.0", "5.0.0"]);
    }

    #[test]
    fn a_request_stays_if_the_election_would_wait_or_no_standby_could_follow() {
        let member = |name, role, site| json!({"name": name, "role": role, "state": "running", "site": site});
        let members = [
            member("pg01", "leader", "a"),
            member("pg02", "sync_standby", "b"),
            member("pg03", "replica", "b"),
        ];
        let cluster = serde_json::from_value(json!({"members": members})).expect("an answer");
        for (config, expected) in [
            (json!({"primary_race_backoff": 0}), true),
            (json!({"primary_race_backoff": "30"}), false),
            (json!({"synchronous_cross_site": "remote_only"}), false),
        ] {
            let dynamic = serde_json::from_value(config.clone()).expect("a configuration");
            assert_eq!(can_withdraw(&cluster, &dynamic, "pg02"), expected, "{config}");
        }
    }
}
