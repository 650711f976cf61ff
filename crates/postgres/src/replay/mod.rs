//! Finds and ends the sessions that keep a standby from replaying its WAL.
//!
//! Postgres waits for such a session up to `max_standby_streaming_delay`, and a promotion waits with it. A changed
//! setting does not reach a replay that waits already. So pgcm finds out what the replay waits for, and ends only the
//! sessions that Postgres itself would end.

mod conflict;

use std::time::Duration;

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_system::user::Identity;
use tokio_postgres::SimpleQueryRow;

use crate::{
    local::{Connection, SqlError, parsed},
    replay::conflict::{Conflict, Record, Session, Wait},
    terminated::Terminated,
};

/// Returns a row if the replay waits. This is fast, because clients wait for a promotion.
const WAITS: &str = "
select pid, wait_event from pg_stat_activity
 where backend_type = 'startup'
   and (wait_event_type in ('Lock', 'BufferPin') or wait_event = 'BufferCleanup' or wait_event like 'RecoveryConflict%')";

/// All sessions with an open transaction. Each transaction locks its own virtual ID, but `xact_start` is null if a role
/// has `track_activities = off`.
const SESSIONS: &str = "
select a.pid, usename, datname, application_name, state,
       (extract(epoch from clock_timestamp() - coalesce(xact_start, backend_start)) * 1000)::bigint, datid, backend_xmin,
       exists (select from pg_stat_activity startup
                 join pg_locks wanted on wanted.pid = startup.pid and not wanted.granted
                 join pg_locks held
                   on (held.locktype, held.database, held.relation, held.classid, held.objid, held.objsubid)
                      is not distinct from
                      (wanted.locktype, wanted.database, wanted.relation, wanted.classid, wanted.objid, wanted.objsubid)
                where backend_type = 'startup' and held.pid = a.pid and held.granted),
       (select string_agg(relation::text, ' ') from pg_locks where pid = a.pid and granted)
  from pg_stat_activity a
 where a.pid in (select pid from pg_locks where locktype = 'virtualxid' and granted)
   and backend_type not in ('startup', 'parallel worker') and a.pid <> pg_backend_pid()
 order by coalesce(xact_start, backend_start)";

/// Where to find the record that the replay waits with.
const PLACE: &str = "
select (select setting from pg_config where name = 'BINDIR'), current_setting('data_directory'),
       (select max(substr(name, 1, 8)) from pg_ls_waldir() where name ~ '^[0-9A-F]{24}$'),
       pg_last_wal_replay_lsn()";

/// How long `pg_waldump` may take to show one record.
const DUMP: Duration = Duration::from_secs(1);
/// How long a session needs to end, in the normal case.
const ENDING: Duration = Duration::from_millis(3);
/// How often the replay looks whether it may continue, unless a signal wakes it. Before that, it is not known whether the
/// right sessions were ended.
const LOOKS_AGAIN: Duration = Duration::from_secs(1);

impl Connection {
    /// The sessions that the replay of WAL waits for now, oldest transaction first. `None` if it does not wait.
    ///
    /// `user` is the owner of the data directory, who may read WAL.
    pub async fn replay_blockers(
        &self,
        user: &Identity,
    ) -> Result<Option<Vec<Terminated>>, SqlError> {
        Ok(self.conflict(user).await?.map(Conflict::blockers))
    }

    /// Ends those [`Self::replay_blockers`] whose transaction has lasted for `least_age`, and returns them. The replay may
    /// wait again at the next record.
    pub async fn unblock_replay(
        &self,
        user: &Identity,
        least_age: Duration,
    ) -> Result<Option<Vec<Terminated>>, SqlError> {
        let Some(conflict) = self.conflict(user).await? else { return Ok(None) };
        let startup = conflict.startup;
        let mut blockers = conflict.blockers();
        blockers.retain(|it| Duration::from_millis(it.age_ms) >= least_age);
        if !blockers.is_empty() {
            let pids: Vec<_> = blockers.iter().map(|blocker| blocker.pid.to_string()).collect();
            let pids = pids.join(",");
            self.ask(&format!("select pg_terminate_backend(pid) from unnest(array[{pids}]) pid"))
                .await?;
            tokio::time::sleep(if self.is_here { ENDING } else { LOOKS_AGAIN }).await;
        }
        // A signal wakes the replay. If this process may not send signals, it continues a little later.
        if self.is_here && crate::pid_file::is_server(startup.unsigned_abs()) {
            let _ = kill(Pid::from_raw(startup), Signal::SIGHUP);
        }
        Ok(Some(blockers))
    }

    async fn conflict(&self, user: &Identity) -> Result<Option<Conflict>, SqlError> {
        let waits = self.ask(WAITS).await?;
        let Some(row) = waits.first() else { return Ok(None) };
        let Some(startup) = parsed(row, 0) else { return Ok(None) };
        let wait = Wait::of(row.get(1).unwrap_or_default());
        let is_readable = self.is_here && wait.needs_record();
        let record = if is_readable { self.record(user).await? } else { None };
        let sessions = self.ask(SESSIONS).await?.iter().filter_map(session).collect();
        Ok(Some(Conflict { startup, wait, sessions, record }))
    }

    /// The record that the replay waits with. `None` if it cannot be read.
    async fn record(&self, user: &Identity) -> Result<Option<Record>, SqlError> {
        let place = self.ask(PLACE).await?;
        let Some(row) = place.first() else { return Ok(None) };
        let text = |column| row.get(column).unwrap_or_default();
        let program = format!("{}/pg_waldump", text(0));
        let wal = format!("{}/pg_wal", text(1));
        let timeline = u32::from_str_radix(text(2), 16).unwrap_or(1).to_string();
        let args = ["-n", "1", "-p", &wal, "-t", &timeline, "-s", text(3)];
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
        database: parsed(row, 6).unwrap_or(0),
        xmin: parsed(row, 7),
        holds_lock: row.get(8) == Some("t"),
        relations: text(9).split(' ').filter_map(|id| id.parse().ok()).collect(),
    })
}
