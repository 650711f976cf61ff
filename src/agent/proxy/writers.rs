//! Decides whether clients on this node's PgBouncer came to write. No IO.
//!
//! A load balancer sends writers to the primary's node, and readers to the standbys, at the same port and database. So
//! only the time of their login tells them apart.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// A load balancer may need this long to notice that the primary has moved.
const LOAD_BALANCER_DELAY_MS: u64 = 15_000;

/// The clients that came to this node's PgBouncer to write. While there are any, it must lead to the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Writers {
    #[default]
    None,
    /// This node is the primary, so any client may be a writer.
    Arriving,
    /// This node was the primary, and writers may still arrive until this Unix time in milliseconds.
    ArrivingUntil(u64),
    /// The clients that were connected when writers stopped arriving, and still are.
    Connected(BTreeSet<String>),
}

impl Writers {
    /// Notes whether this node is the primary now.
    pub(super) fn note_role(&mut self, is_primary: bool, now_unix_ms: u64) {
        if is_primary {
            *self = Self::Arriving;
        } else if *self == Self::Arriving {
            *self = Self::ArrivingUntil(now_unix_ms + LOAD_BALANCER_DELAY_MS);
        }
    }

    /// Whether [`Self::note_clients`] is due, because the list of PgBouncer's clients could change this state.
    pub(super) fn needs_clients(&self, now_unix_ms: u64) -> bool {
        match self {
            Self::None | Self::Arriving => false,
            Self::ArrivingUntil(end) => now_unix_ms >= *end,
            Self::Connected(_) => true,
        }
    }

    /// Notes all `clients` that are connected now. Call it only if [`Self::needs_clients`].
    pub(super) fn note_clients(&mut self, mut clients: BTreeSet<String>) {
        if let Self::Connected(writers) = self {
            clients.retain(|it| writers.contains(it));
        }
        *self = if clients.is_empty() { Self::None } else { Self::Connected(clients) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_primary_has_writers_until_those_of_its_time_have_left() {
        let clients = |names: &str| names.split_whitespace().map(str::to_owned).collect();
        let mut writers = Writers::default();
        writers.note_role(false, 0);
        assert_eq!(writers, Writers::None, "a standby has only readers");
        writers.note_role(true, 0);
        writers.note_role(false, 1_000);
        writers.note_role(false, 9_000);
        assert!(!writers.needs_clients(15_999) && writers.needs_clients(16_000));
        writers.note_clients(clients("old late"));
        writers.note_clients(clients("late reader"));
        assert_eq!(writers, Writers::Connected(clients("late")));
        writers.note_clients(clients("reader"));
        assert_eq!(writers, Writers::None);
    }
}
