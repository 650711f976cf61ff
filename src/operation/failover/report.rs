//! The result of a failover.

use pgcm_postgres::terminated::Terminated;
use pgcm_system::{clock, span::millis};
use serde::{Serialize, Serializer};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    exit::Exit,
    manager::profile::Advice,
    model::{Found, Primary, Quality, RUNNING, Stage, change::Expected},
    operation::{
        failover::{Failover, migrate::Moved, observe::Observed},
        held_clients::HeldClients,
        pipeline::{Leftover, Outcome, StepErrorKind, StepReport, Stopped},
    },
    rpc::agent::{Tier, pausers},
};

/// The report. `/history/` stores the same JSON.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// `planned`, unlike a change that the operator did not ask for.
    pub kind: &'static str,
    pub attempt: String,
    pub holder: String,
    pub started_at: String,
    /// None while the failover runs.
    pub ended_at: Option<String>,
    /// `running`, `done`, `planned` (dry run), `unanswered` (an external service did not answer), `refused` (by
    /// a check), `locked` (by another process), `put_back` (stopped, everything was undone) or `needs_hands`
    /// (manual action required).
    pub outcome: &'static str,
    /// The current step. None once the failover has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<&'static str>,
    pub exit_code: Option<u8>,
    pub old_primary: Option<Primary>,
    /// The primary now, as far as it is known.
    pub new_primary: Option<Primary>,
    /// From the first pause request until the last agent confirmed that its clients continue, or until their commits
    /// could end if that was later. If all tries were given up, the longest of them.
    pub clients_held_ms: Option<u64>,
    /// For how long each earlier try to pause held clients, before it was given up.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tries_ms: Vec<u64>,
    /// Databases of PgBouncer that were held ahead of the others, until their long transactions had ended.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub held_first: Vec<String>,
    /// How long after that, at most, no standby with every commit could replace the new primary. A loss of its machine
    /// in this time could lose commits or stop writes. None if there is no such standby, as with asynchronous replication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub synchronous_after_ms: Option<u64>,
    pub duration_ms: u64,
    pub steps: Vec<StepReport>,
    pub stopped: Option<Stopped>,
    #[serde(flatten, serialize_with = "under_both_names")]
    pub leftovers: Vec<Leftover>,
    pub findings: Vec<Found>,
    /// Transactions that were terminated because they blocked the pause, or the replay on the target.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub terminated: Vec<Terminated>,
    /// Attempts before this one. Each was undone completely.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Earlier>,
    /// Only for a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<Plan>,
    #[serde(skip)]
    pub exit: Exit,
    /// Only open transactions prevented the failover, so another attempt may succeed.
    #[serde(skip)]
    pub busy: bool,
}

/// The keys of [`Report::leftovers`] in JSON. Some releases wrote only one of them, and scripts read either.
const LEFTOVERS: [&str; 2] = ["leftovers", "dirty"];

fn under_both_names<S: Serializer>(leftovers: &[Leftover], to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(LEFTOVERS.map(|name| (name, leftovers)))
}

/// Gives a stored report the name of its leftovers that its release did not write.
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
    /// In the order of the pause.
    pub pause: Vec<PlannedPause>,
    /// Zero if there is a single try.
    pub drain_timeout_ms: u64,
    pub drain_budget_ms: u64,
    pub pause_timeout_ms: u64,
    pub pause_expiry_ms: u64,
    pub move_timeout_ms: u64,
    /// The same under its first name.
    pub pacemaker_timeout_ms: u64,
    pub prepare_timeout_ms: u64,
    pub verify_timeout_ms: u64,
    /// From past failovers. None if there were none.
    pub expected: Option<Expected>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PlannedPause {
    pub tier: Tier,
    pub agent: String,
}

impl Plan {
    fn new(failover: &Failover, observed: &Observed) -> Self {
        let (options, terms) =
            (&failover.options, failover.terms(&observed.agents, &observed.findings));
        let pause = pausers(&observed.agents)
            .into_iter()
            .map(|(tier, agent)| PlannedPause { tier, agent: agent.peer.name().to_owned() })
            .collect();
        Self {
            from: observed.primary.as_ref().map(|primary| primary.name.clone()),
            to: observed.target.clone(),
            pause,
            drain_timeout_ms: millis(terms.timeout),
            drain_budget_ms: millis(terms.budget()),
            pause_timeout_ms: millis(options.pause_timeout),
            pause_expiry_ms: millis(options.pause_expiry),
            move_timeout_ms: millis(options.move_timeout),
            pacemaker_timeout_ms: millis(options.move_timeout),
            prepare_timeout_ms: millis(options.prepare_timeout),
            verify_timeout_ms: millis(options.verify_timeout),
            expected: failover.past.get().cloned(),
        }
    }
}

impl Report {
    /// The history entry from `step` on, until the next one replaces it.
    pub(super) fn running(failover: &Failover, step: &'static str) -> Self {
        let report = Self::new(failover, Instant::now(), Outcome::default());
        Self {
            ended_at: None,
            outcome: RUNNING,
            step: Some(step),
            exit_code: None,
            new_primary: failover.moved.get().and_then(Moved::primary).cloned(),
            ..report
        }
    }

    pub(super) fn new(failover: &Failover, began: Instant, mut outcome: Outcome) -> Self {
        let (options, attempt) = (&failover.options, &failover.run.attempt);
        let observed = failover.observed.lock();
        let (held, old_primary) = (failover.held.get(), observed.primary.clone());
        let new_primary = match failover.moved.get() {
            // Once a move was requested, only a later check can say who is primary.
            Some(moved) => moved.primary().cloned(),
            None => old_primary.clone(),
        };
        let moved = old_primary.as_ref().zip(failover.new_primary());
        let moved = moved.filter(|(old, new)| old.name != new.name);
        if let (Some(stopped), Some((old, new))) = (&outcome.stopped, moved) {
            let look = observed.manager.map(|it| it.advice(Advice::Look)).unwrap_or_default();
            outcome.leftovers.push(unverified(stopped, &old.name, &new.name, &look));
        }
        let exit = judge(&outcome, moved.is_some());
        let continued = held
            .and_then(HeldClients::ended_at)
            .map(|at| at.max(*failover.commits_at.get().unwrap_or(&at)));
        let tries_ms: Vec<u64> = held.iter().flat_map(|it| it.given_up()).map(millis).collect();
        Self {
            kind: "planned",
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
            clients_held_ms: held
                .and_then(HeldClients::began_at)
                .zip(continued)
                .map(|(began, ended)| millis(ended.saturating_duration_since(began)))
                .or(tries_ms.iter().max().copied()),
            tries_ms,
            held_first: failover.held_first.get().cloned().unwrap_or_default(),
            synchronous_after_ms: failover
                .replaceable_at
                .get()
                .zip(continued)
                .map(|(at, ended)| millis(at.saturating_duration_since(ended))),
            busy: is_busy(exit, outcome.stopped.as_ref(), &observed.findings),
            duration_ms: millis(began.elapsed()),
            steps: outcome.steps,
            stopped: outcome.stopped,
            leftovers: outcome.leftovers,
            findings: observed.findings.clone(),
            terminated: failover.terminated.lock().clone(),
            earlier: Vec::new(),
            plan: options.dry_run.then(|| Plan::new(failover, &observed)),
            exit,
        }
    }
}

/// The leftover of a run that moved the primary, but stopped before the result was verified.
fn unverified(stopped: &Stopped, old: &str, new: &str, look: &str) -> Leftover {
    let (what, remedy) = if stopped.step == Stage::Verify.name() {
        (
            format!("the primary is {new}, but {old} has not returned as a standby"),
            format!("run `pgcm status`, see the log of Postgres on {old}, and {look}"),
        )
    } else {
        (
            format!("the primary is {new} although the failover has stopped; not verified"),
            format!("run `pgcm status`: {old} should be a streaming standby"),
        )
    };
    Leftover::new(what, remedy)
}

fn judge(outcome: &Outcome, moved: bool) -> Exit {
    let Some(stopped) = &outcome.stopped else { return Exit::Done };
    if !outcome.leftovers.is_empty() || moved {
        return Exit::ManualAction;
    }
    match stopped.kind {
        StepErrorKind::Unanswered => Exit::Unreachable,
        StepErrorKind::Refused => Exit::Refused,
        StepErrorKind::Locked => Exit::Locked,
        StepErrorKind::Failed | StepErrorKind::Busy | StepErrorKind::Outdated => Exit::PutBack,
    }
}

/// Whether only open transactions prevented a failover that changed nothing, or was undone.
fn is_busy(exit: Exit, stopped: Option<&Stopped>, findings: &[Found]) -> bool {
    match exit {
        Exit::PutBack => stopped.is_some_and(|stopped| stopped.kind == StepErrorKind::Busy),
        Exit::Refused => {
            let mut refusing = findings.iter().filter(|found| found.refuses()).peekable();
            refusing.peek().is_some() && refusing.all(|found| found.finding.check.is(Quality::Busy))
        }
        _ => false,
    }
}

/// The `outcome` of a failover that ends with `exit`.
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
