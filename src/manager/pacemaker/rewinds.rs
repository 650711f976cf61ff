//! Adds the rewinds of this node to the history. The resource agent leaves a note of each.

use std::{path::Path, time::Duration};

use pgcm_pacemaker::{
    agent_notes,
    failure_note::STATE_DIR,
    rewind_note::{REWOUND, RewindNote},
};
use pgcm_system::{clock, error::chain};
use slog::{debug, warn};
use tokio::time::sleep;

use crate::{
    manager::TaskContext,
    model::{AGENTS, Change, change::Kind, rewind::Rewind},
    store::{Store, StoreError, Swap, history, readers::Readers},
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// An older note is ignored, because the history may have forgotten its entry.
const REPORTED_WITHIN: Duration = Duration::from_secs(24 * 3600);

/// Runs until the stop.
pub(super) async fn report(node: String, resource: String, context: TaskContext) {
    let TaskContext { store, stop, log, .. } = context;
    let work = async {
        let mut reported: Option<RewindNote> = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let dir = Path::new(STATE_DIR);
            let note = agent_notes::read_recent(dir, &resource, REWOUND, REPORTED_WITHIN);
            let Some(note) = note.filter(|note| Some(note) != reported.as_ref()) else { continue };
            // The user of Postgres can change the note.
            if note.began_unix_ms > clock::unix_ms() {
                continue;
            }
            let change = entry(&node, &note);
            match write(&store, note.began_unix_ms, &change).await {
                Ok(None) => {}
                Ok(Some(Swap::Changed)) => reported = Some(note),
                Ok(Some(Swap::Done(_))) => {
                    warn!(log, "this node was rewound"; "event" => "pacemaker.rewind.report",
                        "from" => &note.from, "kept_in" => &note.kept_in);
                    reported = Some(note);
                    history::trim(&store, &log).await;
                }
                Err(error) => debug!(log, "cannot write a rewind to the history, trying again";
                    "event" => "pacemaker.rewind.fail", "error" => %chain(&error)),
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

fn entry(node: &str, note: &RewindNote) -> Change {
    let RewindNote { began_unix_ms, primary, from, may_have_commits, kept_in, is_whole } =
        note.clone();
    let node = node.to_owned();
    Change {
        kind: Kind::Rewind,
        started_at: Some(clock::rfc3339_of(began_unix_ms)),
        outcome: "rewound".to_owned(),
        rewind: Some(Rewind { node, primary, from, may_have_commits, kept_in, is_whole }),
        ..Change::default()
    }
}

/// Writes the entry unless it exists. `None` while an agent is too old for it.
async fn write(store: &Store, unix_ms: u64, change: &Change) -> Result<Option<Swap>, StoreError> {
    if Readers::of(&store.get_prefix(AGENTS).await?).understand(&change.kind).is_err() {
        return Ok(None);
    }
    history::append_once(store, unix_ms, change).await.map(Some)
}
