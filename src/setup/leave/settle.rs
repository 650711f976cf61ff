//! Waits until a load balancer has noticed the last move of the primary.
//!
//! Until then it also sends clients to the former primary. It may run on another machine, and one login that reaches the
//! primary proves nothing about the next one. So only the time since the move counts.

use std::{fs, path::Path, time::Duration};

use pgcm_system::{clock, streams};
use tokio::time::sleep;

use crate::{
    haproxy::{self, Section},
    setup::{leave::Leaver, pooler::edit::OriginalRoute},
};

/// Patroni's example of HAProxy's configuration needs 9 s.
const SHORTEST: Duration = Duration::from_secs(15);
const LONGEST: Duration = Duration::from_secs(120);

impl Leaver {
    /// Returns when the databases may use their load balancer or floating address again.
    pub(crate) async fn until_settled(&self) {
        let Some(age) = self.since_last_move().filter(|_| !self.record.stays_at_primary) else {
            return;
        };
        let sections = haproxy::sections().into_iter().filter(Section::asks_for_primary);
        let needed = sections.map(|it| it.notices_within()).fold(SHORTEST, Duration::max);
        if let Some(rest) = needed.min(LONGEST).checked_sub(age) {
            streams::aside(format_args!(
                "pgcm: the primary may have just moved; waiting {} s, so that your load balancer has noticed that",
                rest.as_secs() + 1
            ));
            sleep(rest).await;
        }
    }

    /// The proxy writes PgBouncer's files in each move. `None` if it has not done that since this machine has joined, or if
    /// no database had such a route.
    fn since_last_move(&self) -> Option<Duration> {
        let written = |path: &Path| fs::metadata(path).and_then(|it| it.modified()).ok();
        let files = self.record.adopted.iter();
        let files =
            files.filter(|it| it.changed.iter().any(|it| it.way == OriginalRoute::Indirect));
        let last = files.filter_map(|it| written(&it.target)).max()?;
        clock::age_of(last).filter(|_| Some(last) > written(&self.place.record()))
    }
}
