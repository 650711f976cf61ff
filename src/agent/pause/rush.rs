//! Follows held clients until they are served, and gives their pools the time for that.
//!
//! After a pause all pools log in at once. PgBouncer opens only those with waiting clients, and one connection of each at a
//! time. But the logins share the processors of the primary, and one that takes longer than `server_connect_timeout` makes
//! PgBouncer refuse the queries of its pool. So that setting is as long as a pause may last, until the rush is over.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use pgcm_system::{files, span::millis};
use slog::info;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    agent::pause::{Inner, PauseStatus, Pauser},
    pgbouncer::{
        Console, ConsoleError, Session,
        tally::{Tally, are_served},
    },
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
    /// How many PgBouncer processes have yet to serve their clients.
    pending: usize,
}

/// The values of `server_connect_timeout` that pgcm has replaced, by the socket of the console.
pub(super) type Replaced = BTreeMap<PathBuf, Duration>;

impl Pauser {
    /// What the clients that this `attempt` has held went through, once they are served or `limit` is over. `None` if this
    /// process has not held them.
    pub async fn served(&self, attempt: &str, limit: Duration) -> Option<pb::ServedResponse> {
        let mut served = self.0.served.subscribe();
        let _ = timeout(limit, served.wait_for(|it| it.pending == 0)).await;
        let served = served.borrow();
        (served.attempt.as_deref() == Some(attempt)).then(|| pb::ServedResponse {
            longest_wait_ms: millis(served.longest_wait),
            unserved: served.unserved,
            is_pending: served.pending > 0,
        })
    }
}

fn is_held(status: &PauseStatus) -> bool {
    status.paused || status.in_outage
}

/// Follows the clients of each pause and each outage, for as long as the process runs.
pub(super) async fn run(inner: Arc<Inner>) {
    let (mut status, consoles) = (inner.status.subscribe(), &inner.options.consoles);
    *inner.replaced.lock() =
        inner.limits_file().as_deref().and_then(files::recall).unwrap_or_default();
    join_all(consoles.iter().map(|it| inner.restore_limit(it))).await;
    loop {
        let Ok(attempt) = status.wait_for(is_held).await.map(|it| it.attempt.clone()) else {
            return;
        };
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
        let (mut status, mut tally) = (self.status.subscribe(), Tally::default());
        // A PgBouncer that does not answer has no more to tell, and the resume reports it.
        let resumed = self.until_served(console, &mut status, &mut tally).await;
        self.served.send_modify(|served| {
            served.longest_wait = served.longest_wait.max(tally.longest_wait);
            served.unserved += tally.unserved;
            served.pending -= 1;
        });
        match resumed {
            Ok((session, end)) => {
                while Instant::now() < end
                    && !is_held(&status.borrow())
                    && session.pools().await.is_ok_and(|pools| pools.iter().any(|it| it.logins > 0))
                {
                    sleep(HELD_INTERVAL).await;
                }
            }
            Err(_) => drop(status.wait_for(|it| !is_held(it)).await),
        }
        self.restore_limit(console).await;
    }

    /// Counts in `tally` until the held clients are served. Returns the session, and when the time for their logins is over.
    async fn until_served(
        &self,
        console: &Console,
        status: &mut watch::Receiver<PauseStatus>,
        tally: &mut Tally,
    ) -> Result<(Session, Instant), ConsoleError> {
        // The pause needs the console first.
        while timeout(HELD_INTERVAL, status.wait_for(|it| !is_held(it))).await.is_err() {
            // A session that stays open would keep PgBouncer from shutting down.
            tally.see(&console.connect().await?.pools().await?);
        }
        let (resumed, session) = (Instant::now(), console.connect().await?);
        let (end, mut is_raised) = (resumed + self.options.adopt_ceiling, false);
        loop {
            let asked = Instant::now();
            let pools = session.pools().await?;
            tally.see(&pools);
            let rest = INTERVAL.max(RESTS * asked.elapsed()).min(HELD_INTERVAL);
            if pools.iter().any(|it| it.logins > 0) && !std::mem::replace(&mut is_raised, true) {
                self.raise_limit(console.socket(), &session).await?;
            }
            if are_served(&pools, resumed.elapsed())
                || Instant::now() >= end
                || is_held(&status.borrow())
            {
                return Ok((session, end));
            }
            sleep(rest).await;
        }
    }

    /// Lets the logins of the PgBouncer at `socket` take as long as a pause may last, if its own limit is shorter.
    async fn raise_limit(&self, socket: &Path, session: &Session) -> Result<(), ConsoleError> {
        let limit = self.options.adopt_ceiling;
        let Some(own) = session.login_limit().await?.filter(|it| *it < limit) else {
            return Ok(());
        };
        self.note_replaced(|all| _ = all.insert(socket.to_owned(), own));
        info!(self.log, "logins to Postgres may take longer until the pools are open again";
            "event" => "pause.logins.extend", "own_ms" => millis(own), "limit_ms" => millis(limit));
        session.limit_logins(limit).await
    }

    /// Gives a PgBouncer its own limit back. If that fails, its next RELOAD does it.
    async fn restore_limit(&self, console: &Console) {
        let Some(own) = self.replaced.lock().get(console.socket()).copied() else { return };
        self.note_replaced(|all| _ = all.remove(console.socket()));
        if let Ok(session) = console.connect().await
            && session.login_limit().await.is_ok_and(|it| it == Some(self.options.adopt_ceiling))
        {
            let _ = session.limit_logins(own).await;
        }
    }

    /// Applies a `change` to the replaced limits, and tells the render loop and the next process.
    fn note_replaced(&self, change: impl FnOnce(&mut Replaced)) {
        let mut all = self.replaced.lock();
        change(&mut all);
        let raised =
            all.keys().map(|socket| (socket.clone(), self.options.adopt_ceiling)).collect();
        self.status.send_modify(|status| status.login_limits = raised);
        if let Some(file) = self.limits_file() {
            files::remember(&file, Some(&*all).filter(|it| !it.is_empty()));
        }
    }

    fn limits_file(&self) -> Option<PathBuf> {
        self.options.held_file.as_ref().map(|file| file.with_extension("limits"))
    }
}
