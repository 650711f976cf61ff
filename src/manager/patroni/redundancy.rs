//! Gives a new primary a synchronous standby within seconds.
//!
//! After each failover Patroni promotes without a synchronous standby, and names one only when its leader looks at the
//! cluster again. That takes 11 s with its defaults. If the new primary died in that time, acknowledged commits would
//! be lost. Each call of [`Api::wake`] makes the leader look at once.

use std::{sync::Arc, time::Duration};

use pgcm_postgres::observer::{LocalPostgres, Postgres};
use pgcm_system::{error::chain, span::millis};
use slog::{Logger, info, warn};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::manager::{
    TaskContext,
    patroni::{
        answers::{Cluster, Dynamic},
        api::Api,
        members::runs,
    },
};

/// Interval between two calls. A single call often comes too early, because the standby must stream first.
pub(super) const INTERVAL: Duration = Duration::from_millis(400);
/// The same once a standby streams, until commits wait for it. Clients may be held until then.
const HURRIED: Duration = Duration::from_millis(50);
/// Interval for asking Postgres whether one streams.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long after the promotion this is worth it. A standby may stream that Patroni will never choose.
const HURRY: Duration = Duration::from_secs(5);
/// By then Patroni has looked by itself, and nothing here helps.
const LIMIT: Duration = Duration::from_secs(30);

/// Wakes Patroni after each promotion of this node until a standby is synchronous. Ends at the stop.
pub async fn run(api: Arc<Api>, postgres: Arc<Postgres>, mut context: TaskContext) {
    // Also at the start of supervise: the promotion may have been a moment ago.
    let mut safe = None;
    while let Some(timeline) = context.next_as_primary().await {
        if safe != Some(timeline) {
            let pause = |is_fresh| until_worthwhile(&postgres, is_fresh);
            tokio::select! {
                () = context.stop.cancelled() => return,
                () = until_synchronous(&api, &postgres, &context.log, is_safe, pause) => safe = Some(timeline),
            }
        }
    }
}

/// The same for a Postgres that was just stopped, if it comes back as the primary. Patroni then looks before any standby has
/// connected, and continues without one.
pub(super) async fn after_restart(api: Arc<Api>, postgres: Arc<Postgres>, log: Logger) {
    let is_primary = async {
        loop {
            match postgres.in_recovery().await {
                Ok(in_recovery) => return !in_recovery,
                Err(_) => sleep(HURRIED).await,
            }
        }
    };
    if timeout(LIMIT, is_primary).await == Ok(true) {
        sleep(INTERVAL).await;
        let pause = |is_fresh| until_worthwhile(&postgres, is_fresh);
        until_synchronous(&api, &postgres, &log, is_safe, pause).await;
    }
}

/// Returns after [`INTERVAL`]. If the primary `is_fresh`, it returns as soon as Patroni would find a standby that commits do
/// not wait for yet.
async fn until_worthwhile(postgres: &Postgres, is_fresh: bool) {
    let due = Instant::now() + INTERVAL;
    sleep(HURRIED).await;
    while is_fresh && Instant::now() < due {
        match postgres.commits().await {
            Ok(commits) if commits.are_copied() => break,
            Ok(commits) if commits.streaming > 0 => return,
            _ => sleep(POLL_INTERVAL).await,
        }
    }
    sleep_until(due).await;
}

/// Wakes Patroni after each `pause` until `is_done` and commits complete, at most for [`LIMIT`]. Each pause learns whether it
/// begins within [`HURRY`].
pub(super) async fn until_synchronous<F: Future<Output = ()>>(
    api: &Api,
    postgres: &Postgres,
    log: &Logger,
    is_done: impl Fn(&Cluster, &Dynamic) -> bool,
    pause: impl Fn(bool) -> F,
) {
    let begun = Instant::now();
    let (mut woke, mut complained) = (false, false);
    while begun.elapsed() < LIMIT {
        let is_fresh = begun.elapsed() < HURRY;
        if let Ok((cluster, dynamic)) = tokio::try_join!(api.cluster(), api.dynamic()) {
            // Patroni 5 may still name the old primary, which runs but is not connected.
            let commits_wait = postgres.commits().await.map_or(is_fresh, |it| !it.complete());
            if is_done(&cluster, &dynamic) && !commits_wait {
                if woke {
                    info!(log, "a standby is synchronous again"; "event" => "patroni.synchronous.regain",
                        "after_ms" => millis(begun.elapsed()));
                }
                return;
            }
            // Patroni 5 would drop the standbys that have yet to connect, and those commits would end without a copy.
            if dynamic.is_quorum() && commits_wait && is_fresh {
                pause(is_fresh).await;
                continue;
            }
            match api.wake().await {
                Err(error) if !complained => {
                    complained = true;
                    warn!(log, "cannot wake Patroni, trying again; the primary has no synchronous standby for up to \
                        loop_wait"; "event" => "patroni.wake.fail", "error" => %chain(&error));
                }
                _ => woke = true,
            }
        }
        pause(is_fresh).await;
    }
}

/// Whether an acknowledged commit survives the loss of the primary, as far as the operator wants that.
fn is_safe(cluster: &Cluster, dynamic: &Dynamic) -> bool {
    // In quorum mode the old primary is a member of the quorum before it has started again.
    let standbys = cluster.members.iter().filter(|it| it.is_synchronous() && runs(it));
    standbys.count() >= dynamic.wanted_standbys()
}
