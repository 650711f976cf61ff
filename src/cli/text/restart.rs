//! The report of a rolling restart.

use crate::{
    cli::text::{
        failover,
        page::{Page, Terminal, Tone},
        words::{held, span},
    },
    exit::Exit,
    operation::{
        driver::pipeline::StepState,
        restart::report::{Report, StepReport},
    },
};

pub fn page(report: &Report, terminal: Terminal) -> Page {
    let mut page = Page::new(terminal);
    let has_begun = report.steps.iter().any(|it| it.state != StepState::NotBegun);
    let primary = report.primary.as_deref().unwrap_or("not known");
    match &report.stopped {
        None if report.steps.is_empty() => {
            page.sentence(Tone::Good, "nothing to do", ": no node needs a restart")
        }
        None if !has_begun => page.sentence(Tone::Good, "dry run", ": nothing was touched"),
        None => {
            let rest = format!(" in {}; the primary is {primary}", span(report.duration_ms));
            page.sentence(Tone::Good, "done", rest);
        }
        Some(halt) => {
            let label = if has_begun { "stopped: " } else { "nothing was touched: " };
            page.sentence(Tone::Bad, label, &halt.reason);
            page.hint(&halt.remedy);
            if report.exit == Exit::ManualAction {
                page.hint("`pgcm status` shows what the cluster lacks now");
            }
            if has_begun {
                page.hint("the same command continues with the step that is not done");
            }
        }
    }
    for warning in &report.warnings {
        page.sentence(Tone::Doubtful, "warning: ", warning);
    }
    if report.stopped.is_some() && !has_begun && !report.steps.is_empty() {
        page.line("the plan was:");
    }
    for (number, StepReport { step, state, duration_ms, clients_held_ms }) in
        (1..).zip(&report.steps)
    {
        let result = match state {
            StepState::Done => format!(": done in {}", span(*duration_ms)),
            StepState::Stopped => ": stopped".to_owned(),
            StepState::NotBegun => String::new(),
        };
        page.detail(format_args!("{number}. {step}{result}{}", held(*clients_held_ms)));
    }
    if let Some(report) = report.stopped.as_ref().and_then(|it| it.failover.as_ref()) {
        page.line("");
        page.text += &failover::page(report, terminal, false).text;
    }
    page
}
