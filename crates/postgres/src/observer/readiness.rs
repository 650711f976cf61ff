//! Whether this standby could be promoted at once: what would delay it, and the wait until it has replayed its WAL.

use std::time::{Duration, Instant};

use pgcm_system::{poll::Poller, user::Identity};
use serde::Deserialize;
use tokio::time::{sleep, timeout};
use tokio_postgres::error::SqlState;

use crate::{
    local::{Connection, SqlError},
    observer::{Postgres, PostgresError, refused},
    replay::{Pace, Patience, Unblocker, WAITS},
    terminated::Terminated,
};

/// Replaying this much takes a few milliseconds.
const ALMOST_NOTHING_BYTES: i64 = 4 << 20;
/// Interval between two looks at the replay.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A faster or slower answer is not measured again.
const FAST: Duration = Duration::from_millis(10);
const SLOW: Duration = Duration::from_millis(200);
/// In case `timeout` hangs.
const CALL_LIMIT: Duration = Duration::from_secs(2);

/// Why it is not known how fast the archive answers.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error(transparent)]
    Postgres(#[from] PostgresError),
    #[error("the shell of Postgres cannot run it")]
    NotRun,
}

/// How far a promotion has come.
#[derive(Deserialize)]
struct Stage {
    is_standby: bool,
    /// Whether the promotion was asked for, and waits for a session.
    is_held_up: bool,
}

/// Settings of a standby that matter when it is promoted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct RecoverySettings {
    /// Where the recovery ends, as `name = value`. A standby with such a setting cannot be promoted.
    pub targets: Vec<String>,
    /// `recovery_end_command`. Postgres runs it before it accepts writes.
    pub end_command: String,
    /// Whether the configuration files make transactions read-only, which no client of a standby notices.
    pub read_only: bool,
    pub has_restore_command: bool,
}

/// The result of [`Postgres::catch_up`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CaughtUp {
    /// Sessions that were ended because the replay waited for them.
    pub ended: Vec<Terminated>,
    /// WAL that is still to be replayed. 0 if almost nothing is left.
    pub missing_bytes: u64,
}

/// This session has its own `default_transaction_read_only`, so only the files say what clients get. If a role or a
/// database switches it off, some clients are meant to write.
const SETTINGS: &str = "
    SELECT EXISTS (SELECT FROM pg_file_settings
                    WHERE CASE WHEN name = 'default_transaction_read_only' AND applied
                               THEN setting::bool END)
           AND NOT EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) AS own
                            WHERE own ~* '^default_transaction_read_only=(of|f|n|0)') AS read_only,
           ARRAY(SELECT name || ' = ' || setting FROM pg_settings
                  WHERE name IN ('recovery_target', 'recovery_target_lsn', 'recovery_target_name',
                                 'recovery_target_time', 'recovery_target_xid') AND setting <> '') AS targets,
           current_setting('recovery_end_command') AS end_command,
           current_setting('restore_command') <> '' AS has_restore_command";

/// Lets the server itself run its `restore_command`, with its environment and its view of the files. The command may contain
/// secrets, so it is not in the statement. Timelines begin at 1, so no archive has this file. `timeout` also ends the
/// processes that the command has started, and the statuses 126 and 127 come from the shell.
const RESTORE: &str = r#"
    COPY (SELECT translate(encode(convert_to(
                     replace(replace(replace(current_setting('restore_command'), '%f', '00000000.history'),
                                     '%p', 'pg_wal/pgcm-restore-test'), '%r', repeat('0', 24)),
                     getdatabaseencoding()), 'base64'), E'\n', ''))
    TO PROGRAM 'timeout 1 sh -c "$(base64 -d)" > /dev/null 2>&1; status=$?; rm -f pg_wal/pgcm-restore-test
                case $status in 126 | 127) exit 1;; esac'"#;

impl Postgres {
    pub async fn recovery_settings(&self) -> Result<RecoverySettings, PostgresError> {
        self.one("show its settings for recovery", SETTINGS).await
    }

    /// How long `restore_command` takes to answer that the archive does not have a file. Calls count as a second at most.
    ///
    /// # Errors
    /// If the command did not get as far as the archive.
    pub async fn archive_answers_after(&self) -> Result<Duration, ArchiveError> {
        let client = self.connect(self.options.query_timeout).await?;
        let mut best = CALL_LIMIT;
        // On a busy machine a single call can be slow by accident.
        for _ in 0..3 {
            let begun = Instant::now();
            let call = async {
                client.batch_execute("SET statement_timeout = 0").await?;
                client.batch_execute(RESTORE).await
            };
            match timeout(CALL_LIMIT, call).await {
                Ok(Err(error)) if error.code() == Some(&SqlState::EXTERNAL_ROUTINE_EXCEPTION) => {
                    return Err(ArchiveError::NotRun);
                }
                Ok(Err(error)) => return Err(refused("run restore_command", error).into()),
                _ => best = best.min(begun.elapsed()),
            }
            if best < FAST || best > SLOW {
                break;
            }
        }
        Ok(best)
    }

    /// The sessions that the replay on this standby waits for now, oldest transaction first.
    pub async fn replay_blockers(&self) -> Result<Vec<Terminated>, PostgresError> {
        const WHAT: &str = "list what its replay waits for";
        let (local, user) = self.as_owner().await?;
        let blockers = local.replay_blockers(&user).await;
        Ok(blockers.map_err(|error| failed(WHAT, error))?.unwrap_or_default())
    }

    /// Waits until this standby has replayed almost all WAL that it has received, at most `limit`. Ends the sessions
    /// that the replay waits for, unless they end by themselves, and calls `on_end` for each. Returns at once on a
    /// primary.
    ///
    /// Short queries may hold up the last part. The hold stops those that come through a PgBouncer which
    /// pgcm pauses, and [`Self::unblock_promotion`] ends the others.
    pub async fn catch_up(
        &self,
        limit: Duration,
        on_end: impl Fn(&Terminated) + Send + Sync,
    ) -> Result<CaughtUp, PostgresError> {
        const WHAT: &str = "end the sessions that its replay waits for";
        let poller = Poller::new(limit, POLL_INTERVAL);
        let (local, user) = self.as_owner().await?;
        let (mut ended, mut unblocker) = (Vec::new(), Unblocker::new(Patience::Each));
        let mut pace = Pace::until(Instant::now() + limit);
        loop {
            let look = local.unblock_replay(&user, &mut unblocker).await;
            let look = look.map_err(|error| failed(WHAT, error))?;
            let (waits, now_ended) = (look.is_some(), look.unwrap_or_default());
            now_ended.iter().for_each(&on_end);
            ended.extend(now_ended);
            let missing = self.delays().await?.unreplayed_bytes;
            let surplus = u64::try_from(missing - ALMOST_NOTHING_BYTES).unwrap_or(0);
            if surplus == 0 && (!waits || unblocker.crawls()) {
                return Ok(CaughtUp { ended, missing_bytes: 0 });
            }
            unblocker.patience = pace.allows(surplus, unblocker.waited(), Instant::now());
            if !poller.again().await {
                return Ok(CaughtUp { ended, missing_bytes: missing.unsigned_abs().max(1) });
            }
        }
    }

    /// Ends the sessions that the replay waits for, once somebody has asked for a promotion. Looks for that every
    /// `interval`, and calls `on_end` for each session. Returns once the server is a primary, so the caller sets the time
    /// limit.
    pub async fn unblock_promotion(
        &self,
        interval: impl Fn() -> Duration + Send + Sync,
        on_end: impl Fn(&Terminated) + Send + Sync,
    ) -> Result<(), PostgresError> {
        const WHAT: &str = "end the sessions that its promotion waits for";
        // The server removes this file only when it has run out of WAL to replay.
        let stage = format!(
            "SELECT pg_is_in_recovery() AS is_standby,
                    EXISTS ({WAITS}) AND (pg_stat_file('promote', true)).size IS NOT NULL AS is_held_up"
        );
        let mut unblocker = Unblocker::new(Patience::Shared);
        let mut session = None;
        loop {
            sleep(if session.is_some() { POLL_INTERVAL } else { interval() }).await;
            let Stage { is_standby, is_held_up } = self.one(WHAT, &stage).await?;
            if !is_standby {
                return Ok(());
            }
            if is_held_up && session.is_none() {
                session = Some(self.as_owner().await?);
            }
            if let Some((local, user)) = &session {
                let look = local.unblock_replay(user, &mut unblocker).await;
                look.map_err(|error| failed(WHAT, error))?.iter().flatten().for_each(&on_end);
            }
        }
    }

    /// A session, and the user whose rights this process has.
    async fn as_owner(&self) -> Result<(Connection, Identity), PostgresError> {
        let limit = self.options.query_timeout;
        let user = Identity::current().map_err(PostgresError::User)?;
        let client = self.connect(limit).await?;
        Ok((Connection { client, limit, is_here: self.is_here() }, user))
    }
}

fn failed(what: &'static str, error: SqlError) -> PostgresError {
    match error {
        SqlError::Refused(source) => refused(what, source),
        SqlError::TimedOut(limit) => PostgresError::TimedOut { what, limit },
        error => PostgresError::Nonsense { what, answer: error.to_string() },
    }
}
