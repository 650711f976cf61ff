//! Follows held clients until they are served, and gives their pools the time for that.
//!
//! After a pause all pools log in at once. PgBouncer opens only those with waiting clients, and one connection of each at a
//! time. But the logins share the processors of the primary, and one that takes longer than `server_connect_timeout` makes
//! PgBouncer refuse the queries of its pool. So that setting is as long as a pause may last, until the rush is over.
//! And `server_login_retry` is short, because a pool remembers a login that failed before the pause.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join_all;
use pgcm_system::span::millis;
use slog::info;
use tokio::{
    sync::watch::Ref,
    time::{Instant, sleep, timeout},
};

use crate::{
    agent::pause::{Inner, PauseStatus, Pauser},
    pgbouncer::{Console, ConsoleError, Session, shown::Pool, tally::Tally},
    rpc::pb,
};

/// Interval between two looks at the pools while they are paused.
const HELD_INTERVAL: Duration = Duration::from_millis(200);
/// The same after the resume, at least. It is also [`RESTS`] times as long as a look takes, which PgBouncer pays for too.
const INTERVAL: Duration = Duration::from_millis(10);
const RESTS: u32 = 8;

/// What the clients of the last attempt that held them went through.
#[derive(Debug, Default)]
pub(super) struct Served {
    attempt: Option<String>,
    longest_wait: Duration,
    unserved: u64,
    ended_logins: u64,
    /// How many PgBouncer processes have yet to serve their clients.
    pending: usize,
    /// A PgBouncer has stopped answering, so the numbers may be far too low.
    is_incomplete: bool,
}

/// How many logins the pauses of one attempt have ended since its clients were last served.
#[derive(Debug, Default)]
pub(super) struct EndedLogins {
    pub(super) count: AtomicU64,
    token: AtomicI64,
}

impl EndedLogins {
    /// Resets the count when the attempt with this `token` follows another one.
    pub(super) fn count_for(&self, token: i64) {
        if self.token.swap(token, Relaxed) != token {
            self.count.store(0, Relaxed);
        }
    }
}

impl Pauser {
    /// What the clients that this `attempt` has held went through, once they are served or `limit` is over. `None` if this
    /// process does not know that.
    pub async fn served(&self, attempt: &str, limit: Duration) -> Option<pb::ServedResponse> {
        let mut served = self.0.served.subscribe();
        let _ = timeout(limit, served.wait_for(|it| it.pending == 0)).await;
        let served = served.borrow();
        (served.attempt.as_deref() == Some(attempt) && !served.is_incomplete).then(|| {
            pb::ServedResponse {
                longest_wait_ms: millis(served.longest_wait),
                unserved: served.unserved,
                ended_logins: served.ended_logins,
                is_pending: served.pending > 0,
            }
        })
    }

    /// Call this before clients are resumed although there is no primary. Their logins then fail as soon as on any day.
    pub fn give_up_primary(&self) {
        self.0.status.send_modify(|status| status.is_rush = false);
    }
}

pub(super) fn is_held(status: &PauseStatus) -> bool {
    status.paused || status.in_outage || status.draining.is_some()
}

fn log_in(pools: &[Pool]) -> bool {
    pools.iter().any(|it| it.logins > 0)
}

/// Shows the `tally` of the pause that has `begun` what the pools do now, and returns them.
async fn look(
    session: &Session,
    tally: &mut Tally,
    begun: Instant,
) -> Result<Vec<Pool>, ConsoleError> {
    let pools = session.pools().await?;
    tally.see(&pools, session.transactions().await?, begun.elapsed());
    Ok(pools)
}

/// Follows the clients of each pause and each outage, for as long as the process runs.
pub(super) async fn run(inner: Arc<Inner>) {
    let (mut status, consoles) = (inner.status.subscribe(), &inner.options.consoles);
    loop {
        // A new pause keeps the limits as they are.
        inner.status.send_modify(|status| status.is_rush &= is_held(status));
        let attempt = |it: Ref<'_, PauseStatus>| it.attempt.clone().or(it.draining.clone());
        let Ok(attempt) = status.wait_for(is_held).await.map(attempt) else { return };
        inner.status.send_modify(|status| status.is_rush = true);
        inner.served.send_modify(|served| {
            if served.attempt != attempt {
                *served = Served { attempt, ..Served::default() };
            }
            served.pending = consoles.len();
        });
        join_all(consoles.iter().map(|console| inner.follow_clients(console))).await;
    }
}

impl Inner {
    /// Follows the clients of one PgBouncer from their pause until its pools have logged in again.
    async fn follow_clients(&self, console: &Console) {
        let (mut status, mut tally, begun) =
            (self.status.subscribe(), Tally::default(), Instant::now());
        let (mut is_hastened, mut is_raised) = (false, false);
        // The pause needs the console first.
        while timeout(HELD_INTERVAL, status.wait_for(|it| !is_held(it))).await.is_err() {
            // A session that stays open would keep PgBouncer from shutting down.
            if let Ok(session) = console.connect().await
                && let Ok(pools) = look(&session, &mut tally, begun).await
                && pools.iter().any(Pool::has_clients)
            {
                // This is done ahead, because in the rush PgBouncer may take seconds to answer.
                is_hastened = is_hastened || session.retry_logins_soon().await.is_ok();
                // While only some databases are held, the logins of the others keep their limit.
                let is_paused = status.borrow().paused;
                is_raised = is_raised || (is_paused && self.raise_limit(&session).await.is_ok());
            }
        }
        let resumed = Instant::now();
        let goes_on =
            || resumed.elapsed() < self.options.adopt_ceiling && !is_held(&status.borrow());
        let session = loop {
            // A PgBouncer is slowest just when many clients return.
            match self.until_served(console, &mut tally, begun..resumed, goes_on).await {
                Err(_) if goes_on() => sleep(HELD_INTERVAL).await,
                session => break session.ok(),
            }
        };
        self.served.send_modify(|served| {
            served.longest_wait = served.longest_wait.max(tally.longest_wait);
            served.unserved += tally.unserved;
            served.ended_logins += self.ended_logins.count.swap(0, Relaxed);
            served.is_incomplete |= session.is_none();
            served.pending -= 1;
        });
        let Some(session) = session else { return };
        let is_open = async || match session.pools().await {
            Ok(pools) => !log_in(&pools),
            Err(error) => !matches!(error, ConsoleError::TimedOut { .. }),
        };
        while goes_on() && !is_open().await {
            sleep(HELD_INTERVAL).await;
        }
    }

    /// Counts in `tally` while it `goes_on`, until the clients are served that were held from `begun` until `resumed`.
    async fn until_served(
        &self,
        console: &Console,
        tally: &mut Tally,
        Range { start: begun, end: resumed }: Range<Instant>,
        goes_on: impl Fn() -> bool,
    ) -> Result<Session, ConsoleError> {
        let (session, is_rush) = (console.connect().await?, self.status.borrow().is_rush);
        let (mut needs_time, mut needs_retry) = (is_rush, is_rush);
        loop {
            let asked = Instant::now();
            let pools = look(&session, tally, begun).await?;
            let rest = INTERVAL.max(RESTS * asked.elapsed()).min(HELD_INTERVAL);
            if log_in(&pools) && std::mem::take(&mut needs_time) {
                self.raise_limit(&session).await?;
            }
            if pools.iter().any(Pool::has_clients) && std::mem::take(&mut needs_retry) {
                session.retry_logins_soon().await?;
            }
            if tally.are_served(&pools, resumed.elapsed()) || !goes_on() {
                return Ok(session);
            }
            sleep(rest).await;
        }
    }

    /// Lets the logins of a PgBouncer take as long as a pause may last, if its own limit is shorter.
    async fn raise_limit(&self, session: &Session) -> Result<(), ConsoleError> {
        let limit = self.options.adopt_ceiling;
        if let Some(own) = session.extend_logins(limit).await? {
            info!(self.log, "logins to Postgres may take longer until the pools are open again";
                "event" => "pause.logins.extend", "own_ms" => millis(own), "limit_ms" => millis(limit));
        }
        Ok(())
    }
}
