//! Ends the walsenders that hold up the shutdown of a primary.
//!
//! Postgres writes its last checkpoint only after each logical consumer has confirmed everything, and after each standby
//! takes WAL again. Then it waits until each standby has confirmed that checkpoint too. A receiver that hangs takes up to
//! `wal_sender_timeout` or longer, and clients would wait for it.

use std::time::Duration;

use pgcm_postgres::local::SqlError;
use pgcm_system::error::chain;
use slog::{info, warn};
use tokio::{sync::watch, time::Instant};

use crate::{
    actions::demote::candidates::{Asked, End},
    cib::{Cib, Names, Node},
    context::Agent,
    postgres::{control_data::DatabaseState, row::Receiver},
    server::shutdown,
};

/// How long a primary may take to stop before the receivers that it waits for are looked at.
const STRAGGLERS: Duration = Duration::from_millis(200);

/// How long a primary that stops waits for receivers that are not nodes of the cluster. Nobody else may have their last
/// changes, unless they have a failover slot. A healthy subscriber can take three times its `wal_writer_delay` to
/// confirm them, which is 600 ms by default.
const SUBSCRIBERS: Duration = Duration::from_secs(1);

/// How long a primary without receivers may take to stop before its archiver is looked at.
const ARCHIVER: Duration = Duration::from_millis(50);

/// How long the server may take to list its receivers. Clients are waiting, but without the list they may wait longer.
const LIST: Duration = Duration::from_secs(3);

/// How long a primary that stops waits for receivers of which nothing is known.
const UNLISTED: Duration = Duration::from_secs(5);

/// A connection takes at least this many bytes although nobody reads from it. So a standby that lacks less is ready for
/// the last checkpoint.
const BUFFERED: u64 = 64 * 1024;

/// The receivers of WAL. They must be listed before the shutdown, because a server that stops accepts no connection.
pub(super) async fn receivers(agent: &Agent) -> Result<Vec<Receiver>, SqlError> {
    let limit = agent.share(6, LIST);
    let listed = async { agent.connect(limit).await?.receivers().await };
    listed.await.inspect_err(|error| {
        info!(agent.log, "the server does not list its receivers of WAL, so it may have to wait for them";
            "event" => "agent.demote.unlisted", "error" => %chain(error));
    })
}

/// The walsenders that may end before the last checkpoint, because it could wait for them, and after which time.
///
/// One of the `candidates` will be promoted and needs that checkpoint, so neither the most advanced one nor the target
/// of a planned move is among them. The others get what they lack from that node. Without a candidate nobody else has
/// it, so all stay.
pub(super) fn dispensable(
    receivers: &[Receiver],
    cib: &Cib,
    candidates: &[&Node],
    names: &Names,
) -> Vec<(u32, Duration)> {
    if candidates.is_empty() {
        return Vec::new();
    }
    let candidate = |it: &Receiver| candidates.iter().find(|node| node.name == it.name);
    let least = receivers.iter().filter(|it| candidate(it).is_some()).map(|it| it.lacks).min();
    let is_needed = |it: &Receiver| {
        candidate(it).is_some_and(|node| node.is_target(names) || Some(it.lacks) == least)
    };
    let may_end = |it: &Receiver| match cib.node(&it.name) {
        Some(_) if is_needed(it) || it.lacks < BUFFERED => None,
        Some(_) => Some((it.walsender, STRAGGLERS)),
        None if it.has_failover_slot => Some((it.walsender, STRAGGLERS)),
        None => Some((it.walsender, SUBSCRIBERS)),
    };
    receivers.iter().filter_map(may_end).collect()
}

/// The same as [`dispensable`] if the server did not list its receivers: all walsenders, but late. A candidate gets
/// the rest when this node has started as a standby.
pub(super) fn unlisted(agent: &Agent, candidates: &[&Node]) -> Vec<(u32, Duration)> {
    if candidates.is_empty() {
        return Vec::new();
    }
    agent.postmaster.walsenders().into_iter().map(|pid| (pid, UNLISTED)).collect()
}

/// Ends what keeps the primary `pid` from stopping. Returns true if all candidates have everything, and only the
/// archiver still runs.
///
/// Before the last checkpoint only [`dispensable`] walsenders end, afterwards all, once a candidate has everything.
/// Their receivers get the rest from the new primary. Then the primary archives its last segment. Nobody else does
/// that, so the archiver must finish.
pub(super) async fn leave(
    agent: &Agent,
    pid: u32,
    may_end: &[(u32, Duration)],
    asked: Option<&mut Asked>,
    ended: &watch::Sender<Option<End>>,
) -> bool {
    let begun = Instant::now();
    let due = |waited: Duration| -> Vec<u32> {
        may_end.iter().filter(|(_, after)| waited >= *after).map(|(pid, _)| *pid).collect()
    };
    let end = loop {
        if agent.postmaster.gone(pid, STRAGGLERS).await {
            return false;
        }
        match shutdown::control_data(agent).await {
            // After this checkpoint it writes no more WAL, although it still runs.
            Ok(control) if control.cleanly_stopped_primary() => break End::of(agent, &control),
            // It has not begun the checkpoint.
            Ok(control) if control.state != DatabaseState::ShuttingDown => {
                end_walsenders(agent, &due(begun.elapsed())).await;
            }
            _ => {}
        }
    };
    let Some(asked) = asked else {
        end_walsenders(agent, &due(Duration::MAX)).await;
        return false;
    };
    ended.send_replace(Some(end));
    asked.collect(end.until).await;
    if asked.hold == 0 {
        return false;
    }
    end_walsenders(agent, &agent.postmaster.walsenders()).await;
    asked.hold == asked.count
        && !agent.postmaster.gone(pid, ARCHIVER).await
        && agent.postmaster.archives()
}

async fn end_walsenders(agent: &Agent, walsenders: &[u32]) {
    let ended = shutdown::end_walsenders(agent, walsenders).await;
    if !ended.is_empty() {
        warn!(agent.log, "the primary did not wait for receivers that do not take or confirm the last WAL in time";
            "event" => "agent.demote.leave", "walsenders" => ?ended);
    }
}

#[cfg(test)]
mod tests {
    use pgcm_pacemaker::score::INFINITY;

    use super::*;
    use crate::cib::tests::{cib, node};

    #[test]
    fn only_receivers_that_hold_up_the_checkpoint_may_end_and_never_the_best_candidate() {
        let far = 50 << 20;
        let all = [("pg02", 2, 0), ("pg03", 3, 100), ("pg04", 4, far), ("cdc", 5, 0)];
        let receivers = all.map(|(name, walsender, lacks)| Receiver {
            name: name.to_owned(),
            walsender,
            lacks,
            has_failover_slot: false,
        });
        let names = Names::of("Postgresql");
        let (late, subscriber) = ((4, STRAGGLERS), (5, SUBSCRIBERS));
        for (candidates, target, may_end) in [
            (&["pg02"][..], "", &[late, subscriber][..]),
            (&["pg02", "pg03", "pg04"], "", &[late, subscriber]),
            (&["pg02", "pg03", "pg04"], "pg04", &[subscriber]),
            (&["pg04"], "", &[subscriber]),
            (&[], "", &[]),
        ] {
            let nodes = ["pg01", "pg02", "pg03", "pg04"].map(|name| {
                let score = if name == target { INFINITY } else { 0 };
                let preferences = [("Postgresql".to_owned(), score)].into();
                Node { preferences, ..node(name, &[], None) }
            });
            let known = cib(nodes.into());
            let found: Vec<_> = candidates.iter().filter_map(|name| known.node(name)).collect();
            let ended = dispensable(&receivers, &known, &found, &names);
            assert_eq!(ended, may_end, "{candidates:?} {target}");
        }
    }
}
