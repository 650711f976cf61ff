//! Logs each change of state once, and not each poll.

use slog::{Logger, error, info, warn};

use crate::{
    agent::supervise::publish::observation::{Latest, Outcome},
    model::{Change, Primary},
};

/// Logs each change in the results of the polls once. It remembers what was logged last.
#[derive(Default)]
pub(super) struct ChangeLog {
    manager_failing: bool,
    etcd_failing: bool,
    logged: Option<Outcome>,
    primary: Option<(String, u32)>,
    readers: Vec<String>,
}

impl ChangeLog {
    /// Logs what is new in `latest`.
    pub(super) fn tell(&mut self, latest: &Latest, namespace: &str, log: &Logger) {
        self.log_manager(latest, log);
        self.log_etcd(latest, log);
        self.log_outcome(latest, namespace, log);
        self.log_readers(latest, log);
    }

    /// Logs a change of the primary that was not a planned failover.
    pub(super) fn tell_unplanned(change: &Change, log: &Logger) {
        let name = |primary: &Option<Primary>| primary.as_ref().map(|p| p.name.clone());
        warn!(log, "the primary changed, but pgcm was not asked for a failover";
            "event" => "publish.primary.unplanned", "from" => name(&change.old_primary),
            "to" => name(&change.new_primary), "without_primary_ms" => change.without_primary_ms);
    }

    fn log_manager(&mut self, latest: &Latest, log: &Logger) {
        match &latest.observed {
            Err(reason) if !self.manager_failing => warn!(log,
                "cannot read roles from the cluster manager, trying again; the published primary stays";
                "event" => "publish.look.fail", "error" => reason),
            Ok(_) if self.manager_failing => {
                info!(log, "the cluster manager answers again"; "event" => "publish.look.recover");
            }
            _ => {}
        }
        self.manager_failing = latest.observed.is_err();
    }

    fn log_etcd(&mut self, latest: &Latest, log: &Logger) {
        match &latest.stored {
            Err(reason) if !self.etcd_failing => warn!(log,
                "cannot reach the store, trying again; Postgres and PgBouncer keep running";
                "event" => "publish.etcd.fail", "error" => reason),
            Ok(_) if self.etcd_failing => {
                info!(log, "the store answers again"; "event" => "publish.etcd.recover");
            }
            _ => {}
        }
        self.etcd_failing = latest.stored.is_err();
    }

    fn log_outcome(&mut self, latest: &Latest, namespace: &str, log: &Logger) {
        let outcome = &latest.outcome;
        let quiet = matches!(outcome, Outcome::NotYet | Outcome::Outrun | Outcome::Failed(_));
        if quiet || self.logged.as_ref() == Some(outcome) {
            return;
        }
        match outcome {
            Outcome::Written => self.log_primary(latest, log),
            Outcome::Held(hold) if hold.is_alarming() => error!(log,
                "publishing nothing: several nodes are promoted";
                "event" => "publish.primary.several", "reason" => %hold),
            Outcome::Held(hold) => info!(log, "publishing nothing from this node";
                "event" => "publish.primary.hold", "reason" => %hold, "why" => hold.name()),
            Outcome::Refused(refused) => error!(log,
                "refusing to replace the primary in the store with this node's view";
                "event" => "publish.primary.refuse", "reason" => %refused,
                "remedy" => refused.remedy(namespace)),
            _ => {}
        }
        // A refresh is not news. That nothing had to be written after it is not news either.
        let calm = matches!(outcome, Outcome::Unchanged | Outcome::Written);
        self.logged = Some(if calm { Outcome::Unchanged } else { outcome.clone() });
        if !calm {
            self.primary = None;
        }
    }

    fn log_primary(&mut self, latest: &Latest, log: &Logger) {
        let Some(view) = latest.view() else { return };
        let now = (view.primary.name.clone(), view.primary.timeline);
        if self.primary.as_ref() != Some(&now) {
            info!(log, "published the primary";
                "event" => "publish.primary.write", "node" => &view.primary.name,
                "address" => %view.primary.address, "timeline" => view.primary.timeline);
            self.primary = Some(now);
        }
    }

    /// Logs a change of the standbys that serve readers. Only the primary's supervise knows when one lags.
    fn log_readers(&mut self, latest: &Latest, log: &Logger) {
        let is_ours = matches!(latest.outcome, Outcome::Written | Outcome::Unchanged);
        let Some(view) = latest.view().filter(|view| is_ours && view.readers != self.readers)
        else {
            return;
        };
        self.readers.clone_from(&view.readers);
        info!(log, "clients that only read may use these standbys now";
            "event" => "publish.readers.change", "standbys" => view.readers.join(" "));
    }
}
