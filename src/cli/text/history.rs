//! The history of the primary.

use crate::{
    cli::text::{
        page::{Page, Terminal, table},
        words::{outcome, span, step},
    },
    model::{
        Change, Check, Operation, Primary, Quality, RUNNING,
        change::{Entry, Kind},
        rewind::Rewind,
    },
};

/// `entries` are sorted newest first.
pub fn page(entries: &[Entry], terminal: Terminal) -> Page {
    let mut page = Page::new(terminal);
    if entries.is_empty() {
        page.line("no change of the primary is on record");
        return page;
    }
    let heads = ["WHEN (UTC)", "KIND", "FROM", "TO", "OUTCOME", "TOOK", "CLIENTS WAITED"];
    let lines = table(heads, entries.iter().map(|entry| row(&entry.change)));
    page.line(&lines[0]);
    for (line, entry) in lines[1..].iter().zip(entries) {
        page.line(line);
        notes(&entry.change).iter().for_each(|note| page.detail(note));
    }
    page
}

fn row(change: &Change) -> [String; 7] {
    let name = |primary: &Option<Primary>| primary.as_ref().map(|it| it.name.clone());
    let when = change.started_at.as_ref().or(change.ended_at.as_ref());
    let cells = [
        when.map(|it| it.get(..19).unwrap_or(it).replace('T', " ")),
        Some(change.kind.to_string()),
        name(&change.old_primary),
        name(&change.new_primary),
        Some(outcome(&change.outcome).to_owned()),
        change.duration_ms.map(span),
        change.clients_waited_ms.or(change.clients_held_ms).map(span),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

fn notes(change: &Change) -> Vec<String> {
    let mut notes =
        Vec::from_iter(change.without_primary_ms.map(|ms| format!("no primary for {}", span(ms))));
    if let Some((from, to)) = change.from_version.zip(change.to_version) {
        notes.push(format!("switch from Postgres {from} to {to}"));
    }
    notes.extend(
        change
            .operation
            .iter()
            .filter(|_| change.kind == Kind::Pause)
            .map(|it| format!("for {it}")),
    );
    if change.operation.as_deref() == Some(Operation::MANAGER_STOP.name) {
        notes.push("begun by the cluster manager".to_owned());
    }
    notes.extend(change.rewind.iter().map(Rewind::text));
    if change.kind == Kind::Other {
        notes.push("a newer pgcm wrote this entry; --output json shows all of it".to_owned());
    }
    if change.outcome == RUNNING {
        let last = change.step.as_ref().map(|name| format!(", last at step {}", step(name)));
        notes.push(format!(
            "it has not reported its end{}: it is still running, or its process died",
            last.unwrap_or_default()
        ));
    }
    if let Some(stop) = &change.stopped {
        notes.push(format!("stopped at {}: {}", step(&stop.step), stop.reason));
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
            check.is(Quality::Loss) || matches!(check, Check::SyncAfterMove | Check::ClientErrors)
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
            page(&entries, Terminal::SMALL).text,
            "\
WHEN (UTC)           KIND       FROM  TO    OUTCOME   TOOK  CLIENTS WAITED
2026-01-02 00:00:00  unplanned  pg01  pg01  promoted  -     -
  no primary for 4 s
2026-01-01 00:00:00  planned    pg01  pg01  undone    -     12 ms
  stopped at pause: busy
  overridden: archive (pg01/supervise)
"
        );
        assert_eq!(page(&[], Terminal::SMALL).text, "no change of the primary is on record\n");
    }
}
