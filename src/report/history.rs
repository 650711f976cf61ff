//! The history as text.

use std::fmt::Write as _;

use crate::{
    model::{
        change::{Change, Entry, Kind, RUNNING},
        check::{Check, Quality},
        cluster::Primary,
    },
    report::table::table,
};

/// Formats `entries`, newest first, as text for a terminal.
pub fn text(entries: &[Entry]) -> String {
    if entries.is_empty() {
        return "no change of the primary is on record\n".to_owned();
    }
    let heads = ["WHEN", "KIND", "FROM", "TO", "OUTCOME", "TOOK", "CLIENTS WAITED", "NO PRIMARY"];
    let mut rows = vec![heads.map(str::to_owned).to_vec()];
    rows.extend(entries.iter().map(|entry| row(&entry.change)));
    let mut out = String::new();
    let table = table(&rows);
    let mut lines = table.lines();
    let _ = writeln!(out, "{}", lines.next().unwrap_or_default());
    for (line, entry) in lines.zip(entries) {
        let _ = writeln!(out, "{line}");
        for note in notes(&entry.change) {
            let _ = writeln!(out, "    {note}");
        }
    }
    out
}

fn row(change: &Change) -> Vec<String> {
    let dash = || "-".to_owned();
    let ms = |ms: Option<u64>| ms.map_or_else(dash, |ms| format!("{ms} ms"));
    let of = |primary: &Option<Primary>| {
        primary.as_ref().map_or_else(dash, |p| format!("{} ({})", p.name, p.timeline))
    };
    let when = change.started_at.as_ref().or(change.ended_at.as_ref());
    let kind = match change.kind {
        Kind::Planned => "planned",
        Kind::Unplanned => "unplanned",
        Kind::Other => "other",
    };
    vec![
        when.cloned().unwrap_or_else(dash),
        kind.to_owned(),
        of(&change.old_primary),
        of(&change.new_primary),
        change.outcome.clone(),
        ms(change.duration_ms),
        ms(change.clients_held_ms),
        ms(change.without_primary_ms),
    ]
}

fn notes(change: &Change) -> Vec<String> {
    let mut notes = Vec::new();
    if change.kind == Kind::Other {
        notes.push("a newer pgcm wrote this entry; --output json shows all of it".to_owned());
    }
    if change.outcome == RUNNING {
        let step = change.step.as_ref().map(|step| format!(", last at step {step}"));
        notes.push(format!(
            "it has not reported its end{}: it is still running, or its process died",
            step.unwrap_or_default()
        ));
    }
    if let Some(stop) = &change.stopped {
        notes.push(format!("stopped at {}: {}", stop.step, stop.reason));
    }
    let overridden = change.findings.iter().filter(|finding| finding.overridden);
    notes.extend(
        overridden.map(|finding| format!("overridden: {} ({})", finding.check, finding.by)),
    );
    if let Some(at) = &change.moved_at {
        notes.push(format!("the primary moved after the failover had stopped waiting, at {at}"));
    }
    if change.new_primary.is_some() && change.new_primary != change.old_primary {
        let losses = change.findings.iter().filter(|finding| {
            let check = Check::named(&finding.check);
            check.is(Quality::Loss) || check == Check::SyncAfterMove
        });
        notes.extend(losses.map(|finding| format!("{}: {}", finding.check, finding.message)));
    }
    notes.extend(change.terminated.iter().map(|one| format!("terminated: {one}")));
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::change::{PastFinding, PastStop, key, tests::at, unplanned};

    #[test]
    fn text_tells_kinds_ends_and_what_was_overridden() {
        let mut planned = unplanned(Some(&at(7)), &at(8), None).expect("a change");
        planned.kind = Kind::Planned;
        planned.started_at = Some("2026-01-01T00:00:00Z".to_owned());
        planned.outcome = "put_back".to_owned();
        planned.clients_held_ms = Some(12);
        planned.stopped = Some(PastStop { step: "pause".to_owned(), reason: "busy".to_owned() });
        planned.findings = vec![PastFinding {
            by: "pg01/supervise".to_owned(),
            check: "archive".to_owned(),
            message: String::new(),
            overridden: true,
        }];
        let mut lost = unplanned(Some(&at(8)), &at(9), None).expect("a change");
        lost.ended_at = Some("2026-01-02T00:00:00Z".to_owned());
        lost.without_primary_ms = Some(4000);
        let entries = [lost, planned].map(|change| Entry { key: key(1), change });
        assert_eq!(
            text(&entries),
            "\
WHEN                  KIND       FROM      TO        OUTCOME   TOOK  CLIENTS WAITED  NO PRIMARY
2026-01-02T00:00:00Z  unplanned  pg01 (8)  pg01 (9)  promoted  -     -               4000 ms
2026-01-01T00:00:00Z  planned    pg01 (7)  pg01 (8)  put_back  -     12 ms           -
    stopped at pause: busy
    overridden: archive (pg01/supervise)
"
        );
        assert_eq!(text(&[]), "no change of the primary is on record\n");
    }
}
