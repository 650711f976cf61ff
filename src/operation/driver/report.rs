//! The result of an operation.

use pgcm_postgres::terminated::Terminated;
use pgcm_system::{clock, span::millis};
use serde::{Serialize, Serializer};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    exit::Exit,
    model::{
        Primary, Quality, RUNNING, ReportedFinding,
        change::{Expected, Kind},
        prediction::Prediction,
    },
    operation::{
        driver::{
            observe::Observed,
            pipeline::{Cause, Leftover, Outcome, StepError, StepErrorKind, StepReport, Stopped},
            run::{Facts, Run},
        },
        held_clients::HeldClients,
    },
    rpc::agent::{Tier, pausers},
};

/// The result of one attempt of an operation. `/history/` in etcd stores the same JSON.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    pub kind: Kind,
    /// The name of the [`Operation`](crate::model::Operation).
    pub operation: &'static str,
    pub attempt: String,
    pub holder: String,
    pub started_at: String,
    /// When the operation ended. None while it runs.
    pub ended_at: Option<String>,
    /// `running`, `done`, `planned` (dry run), `unanswered` (an external service did not answer), `refused` (by
    /// a check), `locked` (by another process), `put_back` (stopped, everything was undone) or `needs_hands`
    /// (manual action required).
    pub outcome: &'static str,
    /// The current step. None once the operation has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<&'static str>,
    pub exit_code: Option<u8>,
    pub old_primary: Option<Primary>,
    /// The primary now, as far as it is known.
    pub new_primary: Option<Primary>,
    /// Upgrade only: the major version of Postgres that clients had.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_version: Option<u32>,
    /// Upgrade only: the major version of Postgres that clients were to get.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_version: Option<u32>,
    /// How long clients waited: from the first pause request until the last agent confirmed the resume, or until
    /// commits could end if that was later. If all tries were given up, the longest of them.
    pub clients_held_ms: Option<u64>,
    /// The longest wait of a client until it was served. After the resume, its pool had to log in to Postgres.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clients_waited_ms: Option<u64>,
    /// How many clients were seen to leave a PgBouncer without an answer. There may have been more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_errors: Option<u64>,
    /// The wait that the checks have predicted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prediction: Option<Prediction>,
    /// How many of the primary's hot pages the target has read before the pause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warmed_pages: Option<u64>,
    /// For how long each earlier try to pause held clients, before it was given up.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tries_ms: Vec<u64>,
    /// Databases of PgBouncer that were held ahead of the others, until their long transactions had ended.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub held_first: Vec<String>,
    /// How long after the resume, at most, no standby with every commit could replace the new primary. Its loss then
    /// could lose commits or stop writes. None if there is no such standby, as with asynchronous replication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub synchronous_after_ms: Option<u64>,
    pub duration_ms: u64,
    pub steps: Vec<StepReport>,
    pub stopped: Option<Stopped>,
    #[serde(flatten, serialize_with = "under_both_names")]
    pub leftovers: Vec<Leftover>,
    pub findings: Vec<ReportedFinding>,
    /// Transactions that were terminated because they blocked the pause, or the replay on the target.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub terminated: Vec<Terminated>,
    /// Attempts before this one. Each was undone completely.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Earlier>,
    /// What the operation would do. Only for a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<Plan>,
    #[serde(skip)]
    pub exit: Exit,
    /// Only open transactions prevented the operation, so another attempt may succeed.
    #[serde(skip)]
    pub busy: bool,
}

/// The step name that a report gives to an error after the last step.
pub const AFTERWARDS: &str = "afterwards";

/// The keys of [`Report::leftovers`] in JSON. Some releases wrote only one of them, and scripts read either.
const LEFTOVERS: [&str; 2] = ["leftovers", "dirty"];

/// Serializes the `leftovers` twice, under each of their JSON keys.
fn under_both_names<S: Serializer>(leftovers: &[Leftover], to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(LEFTOVERS.map(|name| (name, leftovers)))
}

/// Gives a stored `report` both JSON keys for its leftovers, if its release wrote only one.
pub fn add_missing_name(report: &mut Value) {
    let Some(report) = report.as_object_mut() else { return };
    let Some(found) = LEFTOVERS.iter().find_map(|name| report.get(*name)).cloned() else { return };
    for name in LEFTOVERS {
        report.entry(name).or_insert_with(|| found.clone());
    }
}

/// An attempt before the one in this report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Earlier {
    pub attempt: String,
    pub reason: String,
    pub duration_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clients_held_ms: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub terminated: Vec<Terminated>,
}

impl Earlier {
    /// The summary of an attempt with this `report`.
    pub(super) fn of(report: &Report) -> Self {
        let reason = report.stopped.as_ref().map(|stopped| stopped.reason.clone());
        Self {
            attempt: report.attempt.clone(),
            reason: reason.unwrap_or_default(),
            duration_ms: report.duration_ms,
            clients_held_ms: report.clients_held_ms,
            terminated: report.terminated.clone(),
        }
    }
}

/// What a failover would do now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Plan {
    pub from: Option<String>,
    pub to: Option<String>,
    /// The agents that would be paused, in that order.
    pub pause: Vec<PlannedPause>,
    /// How long pgcm would search for a moment to pause. Zero if there is a single try.
    pub drain_timeout_ms: u64,
    pub drain_budget_ms: u64,
    pub pause_timeout_ms: u64,
    pub pause_expiry_ms: u64,
    pub move_timeout_ms: u64,
    /// `move_timeout_ms` under its former name.
    pub pacemaker_timeout_ms: u64,
    pub prepare_timeout_ms: u64,
    /// The limit for reading hot pages on the target, where the extensions for that are installed.
    pub warm_timeout_ms: u64,
    pub verify_timeout_ms: u64,
    /// The durations to expect, from past failovers. None if there were none.
    pub expected: Option<Expected>,
    /// For how long clients would wait. None if no standby would be promoted.
    pub prediction: Option<Prediction>,
}

/// An agent that a dry run would pause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PlannedPause {
    pub tier: Tier,
    pub agent: String,
}

impl Plan {
    fn new(run: &Run, observed: &Observed, facts: &Facts) -> Self {
        let (options, drain_options) = (&run.options, run.drain_options(&observed.agents, &[]));
        let pause = pausers(&observed.agents)
            .into_iter()
            .filter(|(_, agent)| !agent.is_spared_by(run.operation))
            .map(|(tier, agent)| PlannedPause { tier, agent: agent.peer.name().to_owned() })
            .collect();
        Self {
            from: observed.primary.as_ref().map(|primary| primary.name.clone()),
            to: observed.target.clone(),
            pause,
            drain_timeout_ms: millis(drain_options.timeout),
            drain_budget_ms: millis(drain_options.budget()),
            pause_timeout_ms: millis(options.pause_timeout),
            pause_expiry_ms: millis(options.pause_expiry),
            move_timeout_ms: millis(options.move_timeout),
            pacemaker_timeout_ms: millis(options.move_timeout),
            prepare_timeout_ms: millis(options.prepare_timeout),
            warm_timeout_ms: millis(options.warm_timeout),
            verify_timeout_ms: millis(options.verify_timeout),
            expected: facts.expected.clone(),
            prediction: facts.prediction.clone(),
        }
    }
}

impl Report {
    /// The history entry of an attempt that is still running, and has reached `step`.
    pub(super) fn running(run: &Run, step: &'static str) -> Self {
        let report = Self::new(run, Instant::now(), Outcome::default());
        let new_primary = run.facts.lock().new_primary.clone();
        Self {
            ended_at: None,
            outcome: RUNNING,
            step: Some(step),
            exit_code: None,
            new_primary,
            ..report
        }
    }

    /// Turns the report of steps that were all done into that of an `error` in the work after them.
    pub(super) fn fail_afterwards(&mut self, run: &Run, StepError { kind, reason }: StepError) {
        self.stopped = Some(Stopped { step: AFTERWARDS, cause: Cause::Failed, reason, kind });
        (self.exit, self.busy) = (kind.exit(), kind == StepErrorKind::Busy);
        (self.outcome, self.exit_code) = (outcome_of(self.exit), Some(self.exit as u8));
        self.findings.clone_from(&run.findings.lock());
    }

    pub(super) fn new(run: &Run, began: Instant, outcome: Outcome) -> Self {
        let (options, attempt, held) = (&run.options, &run.attempt, run.held.get());
        let (observed, facts, findings) =
            (run.observed.lock(), run.facts.lock(), run.findings.lock().clone());
        let old_primary = observed.primary.clone();
        // Once a change was requested, only a later look can say who is primary.
        let new_primary =
            if facts.has_requested_change { &facts.new_primary } else { &old_primary }.clone();
        let continued =
            held.and_then(HeldClients::ended_at).map(|at| at.max(facts.commits_at.unwrap_or(at)));
        let exit = exit(
            &outcome,
            facts.has_requested_change || held.is_some_and(HeldClients::have_waited),
        );
        let tries_ms: Vec<u64> = held.iter().flat_map(|it| it.given_up()).map(millis).collect();
        Self {
            kind: run.operation.history,
            operation: run.operation.name,
            attempt: attempt.id.clone(),
            holder: attempt.holder.clone(),
            started_at: attempt.started_at.clone(),
            ended_at: Some(clock::now_rfc3339()),
            outcome: match exit {
                Exit::Done if options.dry_run => "planned",
                exit => outcome_of(exit),
            },
            step: None,
            exit_code: Some(exit as u8),
            old_primary,
            new_primary,
            from_version: facts.versions.map(|it| it.0),
            to_version: facts.versions.map(|it| it.1),
            clients_held_ms: held
                .and_then(HeldClients::began_at)
                .zip(continued)
                .map(|(began, ended)| millis(ended.saturating_duration_since(began)))
                .or(tries_ms.iter().max().copied()),
            clients_waited_ms: held.and_then(|it| it.longest_wait(facts.commits_at)).map(millis),
            client_errors: held.map(HeldClients::unserved).filter(|it| *it > 0),
            prediction: facts.prediction.clone().filter(|_| !options.dry_run),
            warmed_pages: facts.warmed_pages,
            tries_ms,
            held_first: facts.held_first.clone(),
            synchronous_after_ms: facts
                .replaceable_at
                .zip(continued)
                .map(|(at, ended)| millis(at.saturating_duration_since(ended))),
            busy: is_busy(exit, outcome.stopped.as_ref(), &findings),
            duration_ms: millis(began.elapsed()),
            steps: outcome.steps,
            stopped: outcome.stopped,
            leftovers: outcome.leftovers,
            findings,
            terminated: facts.terminated.clone(),
            earlier: Vec::new(),
            plan: options.dry_run.then(|| Plan::new(run, &observed, &facts)),
            exit,
        }
    }
}

/// The exit code of every operation. If clients `have_waited`, it never says that nothing was touched.
fn exit(outcome: &Outcome, have_waited: bool) -> Exit {
    match &outcome.stopped {
        None => Exit::Done,
        Some(_) if !outcome.leftovers.is_empty() => Exit::ManualAction,
        Some(_) if have_waited => Exit::PutBack,
        Some(stopped) => stopped.kind.exit(),
    }
}

/// Whether only open transactions prevented an operation that changed nothing, or was undone.
fn is_busy(exit: Exit, stopped: Option<&Stopped>, findings: &[ReportedFinding]) -> bool {
    match exit {
        Exit::PutBack => stopped.is_some_and(|stopped| stopped.kind == StepErrorKind::Busy),
        Exit::Refused => {
            let mut refusing = findings.iter().filter(|found| found.refuses()).peekable();
            refusing.peek().is_some() && refusing.all(|found| found.finding.check.is(Quality::Busy))
        }
        _ => false,
    }
}

/// The word that [`Report::outcome`] has for this `exit` code, such as `done`, `refused` or `needs_hands`.
pub fn outcome_of(exit: Exit) -> &'static str {
    match exit {
        Exit::Done => "done",
        Exit::Usage => "usage",
        Exit::Unreachable => "unanswered",
        Exit::Refused => "refused",
        Exit::Locked => "locked",
        Exit::PutBack => "put_back",
        Exit::ManualAction => "needs_hands",
    }
}
