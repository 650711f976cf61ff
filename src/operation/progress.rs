//! Events that are reported while an operation runs.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::Mutex;
use pgcm_postgres::{observer::Session, terminated::Terminated};
use pgcm_system::span::millis;
use slog::{Logger, info, warn};

use crate::{model::ReportedFinding, operation::driver::pipeline::Leftover};

/// What a running operation reports as progress: a step begins or ends, clients are held or resumed, and so on.
#[derive(Debug)]
pub enum Event<'a> {
    /// A step began. It may take up to `limit`.
    Begun {
        step: &'static str,
        limit: Duration,
    },
    /// Agents that have not answered yet. Empty once all have answered.
    Awaiting {
        step: &'static str,
        names: &'a [String],
    },
    /// Clients work, and pgcm waits for the long transactions of these `sessions`. Only the databases `held` are
    /// paused. It is reported after each poll of client activity.
    Draining {
        sessions: &'a [Session],
        held: &'a [String],
    },
    /// An agent holds its clients, this long after it was asked to.
    Paused {
        agent: &'a str,
        took: Duration,
    },
    /// The clients of an agent continue, this long after it was asked to hold them.
    Resumed {
        agent: &'a str,
        held: Duration,
    },
    Done {
        step: &'static str,
        took: Duration,
    },
    Stopped {
        step: &'static str,
        took: Duration,
        reason: &'a str,
    },
    UndoBegun {
        step: &'static str,
        limit: Duration,
    },
    UndoDone {
        step: &'static str,
        took: Duration,
        leftovers: &'a [Leftover],
    },
    /// The operator overrode a finding that refuses.
    Overridden {
        found: &'a ReportedFinding,
    },
    /// A finding says that the move will end or empty something, such as unlogged tables.
    Loss {
        found: &'a ReportedFinding,
    },
    /// Transactions were terminated because they blocked the pause, if the operator asked for it, or the replay on
    /// the target.
    Terminated {
        transactions: &'a [Terminated],
    },
    NotTerminated {
        reason: &'a str,
    },
    /// Another attempt begins after `wait`.
    Again {
        attempt: u32,
        of: u32,
        wait: Duration,
    },
}

/// Receives the progress events of an operation as they happen. Must return immediately.
pub trait Progress: Send + Sync {
    fn report(&self, event: &Event<'_>);
}

/// Reports nothing.
pub struct Silent;

impl Progress for Silent {
    fn report(&self, _: &Event<'_>) {}
}

/// Remembers what [`Event::Draining`] has named, so that each thing is said once.
#[derive(Default)]
pub struct ReportedOnce(Mutex<BTreeSet<(i32, String)>>);

impl ReportedOnce {
    /// The age from which a transaction is named. A shorter one is over before anybody has read its name.
    const LONG: Duration = Duration::from_secs(1);

    /// Returns the long `sessions` and the databases `held` that were not named before.
    pub fn news<'a>(
        &self,
        sessions: &'a [Session],
        held: &'a [String],
    ) -> (Vec<&'a Session>, Vec<&'a String>) {
        let mut said = self.0.lock();
        let long =
            sessions.iter().filter(|it| it.transaction().is_none_or(|age| age >= Self::LONG));
        let sessions = long.filter(|it| said.insert((it.pid, it.application.clone()))).collect();
        (sessions, held.iter().filter(|it| said.insert((-1, (*it).clone()))).collect())
    }
}

/// Writes one log line for each step that ended.
pub struct Logged(Logger, ReportedOnce);

impl Progress for Logged {
    fn report(&self, event: &Event<'_>) {
        let log = &self.0;
        match event {
            Event::Begun { step, limit } => {
                slog::debug!(log, "a step began"; "event" => "failover.step.begin",
                    "step" => step, "limit_ms" => millis(*limit));
            }
            Event::Awaiting { step, names } => {
                slog::debug!(log, "waiting for agents"; "event" => "failover.step.wait",
                    "step" => step, "awaited" => names.join(","));
            }
            Event::Paused { agent, took } => {
                info!(log, "an agent holds its clients"; "event" => "failover.clients.pause",
                    "agent" => agent, "duration_ms" => millis(*took));
            }
            Event::Resumed { agent, held } => {
                info!(log, "the clients of an agent continue"; "event" => "failover.clients.resume",
                    "agent" => agent, "held_ms" => millis(*held));
            }
            Event::Done { step, took } => {
                info!(log, "a step is done"; "event" => "failover.step.end",
                    "step" => step, "duration_ms" => millis(*took));
            }
            Event::Stopped { step, took, reason } => {
                warn!(log, "a step stopped"; "event" => "failover.step.fail",
                    "step" => step, "duration_ms" => millis(*took), "reason" => reason);
            }
            Event::UndoBegun { step, limit } => {
                slog::debug!(log, "undoing a step"; "event" => "failover.undo.begin",
                    "step" => step, "limit_ms" => millis(*limit));
            }
            Event::UndoDone { step, took, leftovers: [] } => {
                info!(log, "a step is undone"; "event" => "failover.undo.end",
                    "step" => step, "duration_ms" => millis(*took));
            }
            Event::UndoDone { step, took, leftovers } => {
                for leftover in *leftovers {
                    slog::error!(log, "a step could not be undone completely";
                        "event" => "failover.undo.fail", "step" => step,
                        "duration_ms" => millis(*took), "what" => &leftover.what,
                        "remedy" => &leftover.remedy);
                }
            }
            Event::Draining { .. }
            | Event::Overridden { .. }
            | Event::Loss { .. }
            | Event::Terminated { .. }
            | Event::NotTerminated { .. }
            | Event::Again { .. } => self.log_exception(event),
        }
    }
}

impl Logged {
    pub fn new(log: Logger) -> Self {
        Self(log, ReportedOnce::default())
    }

    /// Logs the events that do not happen in every failover.
    fn log_exception(&self, event: &Event<'_>) {
        let log = &self.0;
        match event {
            Event::Draining { sessions, held } => {
                let (sessions, held) = self.1.news(sessions, held);
                for one in sessions {
                    info!(log, "waiting for a long transaction; other clients work";
                        "event" => "failover.drain.wait", "pid" => one.pid, "user" => &one.user,
                        "database" => &one.database, "application" => &one.application,
                        "client" => &one.client, "state" => &one.state, "age_ms" => one.transaction_ms);
                }
                for database in held {
                    info!(log, "a database with only long transactions is held first";
                        "event" => "failover.drain.hold", "database" => database);
                }
            }
            Event::Overridden { found } => warn!(log, "OVERRIDDEN: a check that refuses";
                "event" => "failover.check.override", "by" => &found.by,
                "check" => found.finding.check.name(), "message" => %found.finding),
            Event::Loss { found } => warn!(log, "the move will end or empty something";
                "event" => "failover.check.warn", "by" => &found.by,
                "check" => found.finding.check.name(), "message" => %found.finding),
            Event::Terminated { transactions } => {
                for one in *transactions {
                    warn!(log, "TERMINATED: a session that would delay the failover";
                        "event" => "failover.blocker.terminate", "pid" => one.pid,
                        "user" => &one.user, "database" => &one.database,
                        "application" => &one.application, "age_ms" => one.age_ms);
                }
            }
            Event::NotTerminated { reason } => {
                warn!(log, "cannot terminate the transactions that block the pause";
                "event" => "failover.blocker.fail", "reason" => reason)
            }
            Event::Again { attempt, of, wait } => info!(log, "trying again";
                "event" => "failover.attempt.wait", "attempt" => attempt, "attempts" => of,
                "wait_ms" => millis(*wait)),
            _ => {}
        }
    }
}
