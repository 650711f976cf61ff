//! Finds and ends the sessions that keep a standby from replaying its WAL.
//!
//! Postgres waits for such a session up to `max_standby_streaming_delay`, and a promotion waits with it. A changed
//! setting does not reach a replay that waits already. So pgcm finds out what the replay waits for, and ends only the
//! sessions that Postgres itself would end.

mod conflict;
mod pace;
mod unblocker;

use std::time::{Duration, Instant};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_system::user::Identity;
use tokio_postgres::SimpleQueryRow;

pub(crate) use self::pace::Pace;
pub use self::unblocker::{Patience, Unblocker};
use crate::{
    local::{Connection, SqlError, parsed},
    lsn::Lsn,
    replay::conflict::{Conflict, Record, Session, Standstill, Wait},
    terminated::Terminated,
};

/// Returns a row if the replay waits. This is fast, because clients wait for a promotion.
pub(crate) const WAITS: &str = "
select pid, wait_event, pg_last_wal_replay_lsn() from pg_stat_activity
 where backend_type = 'startup'
   and (wait_event_type in ('Lock', 'BufferPin') or wait_event = 'BufferCleanup' or wait_event like 'RecoveryConflict%')";

/// All sessions with an open transaction. Each transaction locks its own virtual ID. `xact_start` is null if a role has
/// `track_activities = off`, in a walsender, and if the transaction began after the server had read `pg_stat_activity`.
const SESSIONS: &str = "
select a.pid, usename, datname, application_name, state,
       (extract(epoch from clock_timestamp() - began) * 1000)::bigint, datid, backend_xmin,
       exists (select from pg_stat_activity startup
                 join pg_locks wanted on wanted.pid = startup.pid and not wanted.granted
                 join pg_locks held
                   on (held.locktype, held.database, held.relation, held.classid, held.objid, held.objsubid)
                      is not distinct from
                      (wanted.locktype, wanted.database, wanted.relation, wanted.classid, wanted.objid, wanted.objsubid)
                where backend_type = 'startup' and held.granted
                  and held.pid in (select pid from pg_stat_activity where a.pid in (pid, leader_pid))),
       (select string_agg(relation::text, ' ') from pg_locks where pid = a.pid and granted),
       own.virtualxid, xact_start is not null
  from pg_stat_activity a
  join pg_locks own on own.pid = a.pid and own.virtualxid = own.virtualtransaction,
       coalesce(xact_start, case state when 'disabled' then backend_start end) began
 where backend_type not in ('startup', 'parallel worker') and a.pid <> pg_backend_pid()
 order by began";

/// Where to find the WAL.
const PLACE: &str = "
select (select setting from pg_config where name = 'BINDIR'), current_setting('data_directory'),
       (select max(substr(name, 1, 8)) from pg_ls_waldir() where name ~ '^[0-9A-F]{24}$')";

/// How long `pg_waldump` may take to show one record.
const DUMP: Duration = Duration::from_secs(1);
/// How long a session needs to end, in the normal case.
const ENDING: Duration = Duration::from_millis(3);

impl Connection {
    /// The sessions that the replay of WAL waits for now, oldest transaction first. `None` if it does not wait.
    ///
    /// `user` is the owner of the data directory, who may read WAL.
    pub async fn replay_blockers(
        &self,
        user: &Identity,
    ) -> Result<Option<Vec<Terminated>>, SqlError> {
        Ok(self.conflict(user).await?.as_ref().map(Conflict::blockers))
    }

    /// Ends the sessions that the replay waits for and that `unblocker` has no more patience with, and returns them.
    /// `None` if the replay does not wait. It may wait again at the next record.
    pub async fn unblock_replay(
        &self,
        user: &Identity,
        unblocker: &mut Unblocker,
    ) -> Result<Option<Vec<Terminated>>, SqlError> {
        let Some(conflict) = self.conflict(user).await? else {
            unblocker.sees_no_wait();
            return Ok(None);
        };
        let startup = conflict.standstill.startup;
        let mut ended = self.end(unblocker.choose(conflict, Instant::now())).await?;
        if !ended.is_empty() {
            tokio::time::sleep(ENDING).await;
        }
        ended.retain(|session| unblocker.note_end(session.pid));
        // A signal wakes the replay. If this process may not send signals, it continues a little later.
        unblocker.wakes_replay = self.is_here
            && crate::pid_file::is_server(startup.unsigned_abs())
            && kill(Pid::from_raw(startup), Signal::SIGHUP).is_ok();
        Ok(Some(ended))
    }

    /// Ends those `sessions` that are still in the same transaction, and returns them. Behind a pooler, the next
    /// transaction of a session belongs to another client.
    async fn end(&self, sessions: Vec<Session>) -> Result<Vec<Terminated>, SqlError> {
        if sessions.is_empty() {
            return Ok(Vec::new());
        }
        let transactions = Vec::from_iter(sessions.iter().map(|it| &*it.transaction)).join(",");
        let end = format!(
            "select pid, pg_terminate_backend(pid) from pg_locks
              where virtualxid = virtualtransaction and virtualxid = any ('{{{transactions}}}')"
        );
        let pids: Vec<i32> =
            self.ask(&end).await?.iter().filter_map(|row| parsed(row, 0)).collect();
        let ended = sessions.into_iter().filter(|it| pids.contains(&it.who.pid));
        // Without a start, the age is only the time for which pgcm has watched.
        Ok(ended
            .map(|it| if it.has_start { it.who } else { Terminated { age_ms: 0, ..it.who } })
            .collect())
    }

    async fn conflict(&self, user: &Identity) -> Result<Option<Conflict>, SqlError> {
        let Some(standstill) = self.standstill().await? else { return Ok(None) };
        let is_readable = self.is_here && standstill.wait.needs_record();
        let record = if is_readable { self.record(user, standstill.at).await? } else { None };
        let mut sessions: Vec<_> = self.ask(SESSIONS).await?.iter().filter_map(session).collect();
        if self.standstill().await? != Some(standstill) {
            // The replay may have gone on meanwhile, and then none of these was in its way.
            sessions.clear();
        }
        Ok(Some(Conflict { standstill, sessions, record }))
    }

    async fn standstill(&self) -> Result<Option<Standstill>, SqlError> {
        Ok(self.ask(WAITS).await?.first().and_then(|row| {
            let wait = Wait::of(row.get(1).unwrap_or_default());
            Some(Standstill { startup: parsed(row, 0)?, wait, at: parsed(row, 2)? })
        }))
    }

    /// The record that follows `at`. `None` if it cannot be read.
    async fn record(&self, user: &Identity, at: Lsn) -> Result<Option<Record>, SqlError> {
        let place = self.ask(PLACE).await?;
        let Some(row) = place.first() else { return Ok(None) };
        let text = |column| row.get(column).unwrap_or_default();
        let program = format!("{}/pg_waldump", text(0));
        let wal = format!("{}/pg_wal", text(1));
        let timeline = u32::from_str_radix(text(2), 16).unwrap_or(1).to_string();
        let args = ["-n", "1", "-p", &wal, "-t", &timeline, "-s", &at.to_string()];
        let shown = user.run(&program, &args, DUMP).await.ok();
        Ok(shown.and_then(|output| Record::parse(&output.stdout)))
    }
}

fn session(row: &SimpleQueryRow) -> Option<Session> {
    let text = |column| row.get(column).unwrap_or_default().to_owned();
    Some(Session {
        who: Terminated {
            client: String::new(),
            pid: parsed(row, 0)?,
            user: text(1),
            database: text(2),
            application: text(3),
            state: text(4),
            age_ms: parsed(row, 5).unwrap_or(0),
        },
        transaction: text(10),
        has_start: row.get(11) == Some("t"),
        database: parsed(row, 6).unwrap_or(0),
        xmin: parsed(row, 7),
        holds_lock: row.get(8) == Some("t"),
        relations: text(9).split(' ').filter_map(|id| id.parse().ok()).collect(),
    })
}
