//! A change of the primary as an event of Kubernetes. No IO.

use serde_json::{Value, json};

use crate::model::{Change, Primary};

/// The fields of the event that describe `change`.
pub(super) fn describe(change: &Change) -> Value {
    let name = |primary: &Option<Primary>| primary.as_ref().map(|it| it.name.clone());
    let (old, new) = (name(&change.old_primary), name(&change.new_primary));
    let moved = old.zip(new).filter(|(old, new)| old != new);
    let is_done = change.outcome == "done";
    let reason = match change.kind.title() {
        None => "UnplannedFailover",
        Some(_) if !is_done => "OperationStopped",
        Some(_) if moved.is_some() => "PrimaryMoved",
        Some(_) => "ClientsHeld",
    };
    let waited_ms = change.clients_waited_ms.or(change.clients_held_ms);
    let parts = [
        moved.map(|(old, new)| format!("the primary has moved from {old} to {new}")),
        change.stopped.as_ref().map(|it| format!("stopped at {}", it.step)),
        waited_ms.map(|it| format!("clients waited {it} ms")),
        Some("see: pgcm history".to_owned()),
    ];
    let message = Vec::from_iter(parts.into_iter().flatten()).join("; ");
    json!({"type": if is_done { "Normal" } else { "Warning" }, "reason": reason, "message": message})
}
