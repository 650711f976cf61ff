//! The report as text.

use std::fmt;

use crate::{
    exit::Exit,
    model::{
        change::{Expected, ExpectedStep, Spread},
        check::Check,
        cluster::Primary,
        finding::{Found, Severity},
    },
    operation::{
        failover::report::{Earlier, Plan, Report},
        pipeline::StepState,
    },
    rpc::agent::Tier,
};

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.headline())?;
        if let Some(stopped) = &self.stopped {
            writeln!(f, "  stopped at {}: {}", stopped.step, stopped.reason)?;
        }
        for step in self.steps.iter().filter(|step| step.state != StepState::NotBegun) {
            let state = if step.state == StepState::Done { "done" } else { "stopped" };
            write!(f, "  {:<10} {state:<8} {:>7} ms", step.step, step.duration_ms)?;
            match step.undo_ms {
                Some(undo_ms) => writeln!(f, ", undone in {undo_ms} ms")?,
                None => writeln!(f)?,
            }
        }
        if let Some(after_ms) = self.synchronous_after_ms {
            writeln!(
                f,
                "  a standby could replace the new primary at most {after_ms} ms after clients continued"
            )?;
        }
        if let Some(plan) = &self.plan {
            write!(f, "{plan}")?;
        }
        for (number, earlier) in self.earlier.iter().enumerate() {
            let Earlier { reason, duration_ms, .. } = earlier;
            writeln!(f, "  attempt {} undone after {duration_ms} ms: {reason}", number + 1)?;
        }
        for terminated in self.earlier.iter().flat_map(|it| &it.terminated).chain(&self.terminated)
        {
            writeln!(f, "  TERMINATED: {terminated}")?;
        }
        for Found { by, finding, overridden, .. } in &self.findings {
            let severity = match finding.severity {
                Severity::Warn if finding.check == Check::Unchecked => "not checked",
                Severity::Warn => "warning",
                Severity::Refuse if *overridden => "OVERRIDDEN",
                Severity::Refuse => "refused",
            };
            writeln!(f, "  {severity}: {by}: {finding} [{}]", finding.check.name())?;
        }
        for leftover in &self.leftovers {
            writeln!(f, "  left: {}\n        {}", leftover.what, leftover.remedy)?;
        }
        Ok(())
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let or_unknown =
            |name: &Option<String>| name.clone().unwrap_or_else(|| "unknown".to_owned());
        writeln!(
            f,
            "  plan: move the primary from {} to {}",
            or_unknown(&self.from),
            or_unknown(&self.to)
        )?;
        writeln!(
            f,
            "    prepare    replay on the target, CHECKPOINT on both, at most {} ms",
            self.prepare_timeout_ms
        )?;
        for (place, pause) in self.pause.iter().enumerate() {
            let tier = match pause.tier {
                Tier::App => "application",
                Tier::Postgres => "Postgres node",
            };
            writeln!(f, "    pause      {}. {} ({tier})", place + 1, pause.agent)?;
        }
        writeln!(
            f,
            "    migrate    at most {} ms, after at most {} ms for open transactions",
            self.move_timeout_ms, self.pause_timeout_ms
        )?;
        writeln!(
            f,
            "    resume     each as soon as it follows the new primary; at most {} ms after the pause began",
            self.pause_expiry_ms
        )?;
        writeln!(
            f,
            "    verify     the old primary streams, at most {} ms",
            self.verify_timeout_ms
        )?;
        let Some(Expected { failovers, clients_held, steps }) = &self.expected else {
            return writeln!(f, "  no failover is on record, so expected durations are unknown");
        };
        writeln!(f, "  expected, from the last {failovers} failovers (median, worst):")?;
        for ExpectedStep { step, spread } in steps {
            writeln!(f, "    {step:<10} {:>6} ms {:>6} ms", spread.median_ms, spread.worst_ms)?;
        }
        let Spread { median_ms, worst_ms } = clients_held;
        writeln!(f, "    clients wait {median_ms:>4} ms {worst_ms:>6} ms")
    }
}

impl Report {
    fn headline(&self) -> String {
        let of = |primary: &Option<Primary>| {
            primary
                .as_ref()
                .map_or_else(|| "unknown".to_owned(), |p| format!("{} ({})", p.name, p.address))
        };
        let (old, new) = (of(&self.old_primary), of(&self.new_primary));
        let felt = self.felt();
        let touched =
            if felt.is_empty() { "; nothing was touched" } else { "; the primary did not move" };
        let outcome = match self.exit {
            Exit::Done if self.plan.is_some() => "dry run: nothing was touched".to_owned(),
            Exit::Done => {
                format!("moved the primary from {old} to {new} in {} ms", self.duration_ms)
            }
            Exit::Usage => "wrong usage".to_owned(),
            Exit::Unreachable => format!("an external service did not answer{touched}"),
            Exit::Refused => format!("checks failed{touched}"),
            Exit::Locked => format!("the failover lock is held elsewhere{touched}"),
            Exit::PutBack => format!("stopped; everything was put back; the primary is {old}"),
            Exit::ManualAction if self.new_primary.is_none() => {
                "stopped; manual action required; the primary is not known".to_owned()
            }
            Exit::ManualAction => format!("stopped; manual action required; the primary is {new}"),
        };
        outcome + &felt
    }

    /// What clients felt in all attempts, as the end of a sentence. Empty if they felt nothing.
    fn felt(&self) -> String {
        let earlier: Vec<u64> = self.earlier.iter().filter_map(|it| it.clients_held_ms).collect();
        let before = earlier.iter().map(|ms| format!("{ms} ms")).collect::<Vec<_>>().join(" and ");
        let held = match (self.clients_held_ms, earlier.is_empty()) {
            (None, true) => String::new(),
            (Some(ms), true) => format!("; clients were held for {ms} ms"),
            (None, false) => format!("; earlier attempts held clients for {before}"),
            (Some(ms), false) => {
                format!("; clients were held for {ms} ms, and in earlier attempts for {before}")
            }
        };
        let earlier = self.earlier.iter().map(|attempt| attempt.terminated.len());
        match earlier.sum::<usize>() + self.terminated.len() {
            0 => held,
            1 => format!("{held}; pgcm itself terminated 1 session"),
            ended => format!("{held}; pgcm itself terminated {ended} sessions"),
        }
    }
}
