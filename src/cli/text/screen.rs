//! Shows a running failover on a terminal: one line that changes, and above it what must be known before the end.

use std::{io::stderr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pgcm_system::{printable::first_names, span::millis, streams};
use tokio::time::{Instant, sleep};

use crate::{
    cli::text::{
        failover::finding,
        page::{Page, Terminal, wrapped},
        words::{span, step},
    },
    operation::progress::{Event, Progress, ReportedOnce},
};

/// How often the line of the current step is updated.
const TICK: Duration = Duration::from_millis(100);
/// If there are more names than this, the rest is only counted.
const NAMED: usize = 3;

pub(crate) struct Live(Mutex<Option<Running>>, ReportedOnce);

/// The step or undo that runs now.
struct Running {
    label: String,
    began: Instant,
    limit: Duration,
    awaited: Vec<String>,
}

impl Running {
    fn line(&self, elapsed: Duration) -> String {
        let elapsed = elapsed.as_secs_f64();
        let limit = self.limit.as_secs_f64();
        let mut line =
            format!("  {:<10} {elapsed:>5.1} s of at most {limit:.0} s (Ctrl-C stops)", self.label);
        if !self.awaited.is_empty() {
            line.push_str(", waiting for ");
            line.push_str(&first_names(&self.awaited, NAMED));
        }
        line
    }
}

/// The lines that an event leaves on the screen. The report has everything else.
fn lasting(event: &Event<'_>, said: &ReportedOnce) -> String {
    let mut page = Page::new(Terminal { has_colour: false, ..Terminal::of(stderr()) });
    match event {
        Event::Loss { found } | Event::Overridden { found } => finding(&mut page, found),
        Event::Draining { sessions, held } => {
            let (sessions, held) = said.news(sessions, held);
            for one in sessions {
                page.detail(format_args!("waiting for {one}; other clients work"));
            }
            for name in held {
                page.detail(format_args!(
                    "holding database {name} first: it has only long transactions"
                ));
            }
        }
        Event::NotTerminated { reason } => page.detail(format_args!("cannot terminate: {reason}")),
        Event::Again { attempt, of, wait } => {
            page.detail(format_args!(
                "attempt {attempt} of {of} begins in {}; clients work meanwhile",
                span(millis(*wait))
            ));
        }
        _ => {}
    }
    page.text
}

impl Live {
    /// Must be called inside a runtime. Updates the screen until the last reference is dropped.
    pub(crate) fn start() -> Arc<Self> {
        let live = Arc::new(Self(Mutex::default(), ReportedOnce::default()));

        let drawn = Arc::downgrade(&live);
        tokio::spawn(async move {
            while let Some(live) = drawn.upgrade() {
                live.draw("");
                drop(live);
                sleep(TICK).await;
            }
        });
        live
    }

    /// Says that a signal arrived, and what happens now.
    pub(crate) fn stopping(&self) {
        let words = "  stopping: pgcm undoes what it began. A demotion cannot be undone: if it has begun, pgcm waits for the \
                     new primary. A second Ctrl-C has no effect";
        self.draw(&wrapped(words, 4, Terminal::of(stderr()).columns));
    }

    fn begin(&self, label: String, limit: Duration) {
        let began = Instant::now();
        *self.0.lock() = Some(Running { label, began, limit, awaited: Vec::new() });
    }

    /// Prints `lasting` above the line of the current step, and updates that line.
    fn draw(&self, lasting: &str) {
        let running = self.0.lock();
        if let Some(running) = &*running {
            streams::stderr().redraw(lasting, &running.line(running.began.elapsed()));
        } else if !lasting.is_empty() {
            streams::stderr().redraw(lasting, "");
        }
    }
}

impl Progress for Live {
    fn report(&self, event: &Event<'_>) {
        match event {
            Event::Begun { step: name, limit } => self.begin(step(name).to_owned(), *limit),
            Event::UndoBegun { step: name, limit } => {
                self.begin(format!("undo {}", step(name)), *limit)
            }
            Event::Awaiting { names, .. } => {
                if let Some(running) = self.0.lock().as_mut() {
                    running.awaited = names.to_vec();
                }
            }
            Event::Draining { sessions, .. } => {
                if let Some(running) = self.0.lock().as_mut() {
                    running.awaited = sessions.iter().map(|it| format!("PID {}", it.pid)).collect();
                }
            }
            Event::Done { .. } | Event::Stopped { .. } | Event::UndoDone { .. } => {
                let mut running = self.0.lock();
                *running = None;
                streams::stderr().redraw("", "");
            }
            _ => {}
        }
        self.draw(&lasting(event, &self.1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_of_a_step_shows_elapsed_time_limit_and_awaited_agents() {
        let names = |count: usize| (0..count).map(|n| format!("app{n}/proxy")).collect();
        let mut running = Running {
            label: "pause".to_owned(),
            began: Instant::now(),
            limit: Duration::from_secs(25),
            awaited: Vec::new(),
        };
        let elapsed = Duration::from_millis(1_240);
        assert_eq!(running.line(elapsed), "  pause        1.2 s of at most 25 s (Ctrl-C stops)");
        running.awaited = names(1);
        assert_eq!(
            running.line(elapsed),
            "  pause        1.2 s of at most 25 s (Ctrl-C stops), waiting for app0/proxy"
        );
        running.awaited = names(200);
        let line = running.line(elapsed);
        assert!(line.ends_with("waiting for app0/proxy, app1/proxy, app2/proxy and 197 more"));
    }

    #[test]
    fn only_what_the_move_will_end_stays_on_the_screen() {
        let took = Duration::from_millis(7);
        assert_eq!(lasting(&Event::Done { step: "pause", took }, &ReportedOnce::default()), "");
        let found = crate::model::check::Check::Backups.warn("a dump", "").into();
        assert_eq!(
            lasting(&Event::Loss { found: &found }, &ReportedOnce::default()),
            "warning: a dump [backups]\n"
        );
    }
}
