//! The limits of the failover that is interrupted.
//!
//! A limit is short only if the interruption is about its end. All others are far longer than the tests wait.
//! So where somebody is alive who must resume the clients, no expiry can do it for them, and no limit can stop
//! a failover that should continue.
//!
//! On a slow machine a short limit may end before the interruption has happened. Nothing was tested then, and
//! the failover begins again with twice the short limits. An interruption that has happened is never repeated.

use std::time::Duration;

use pgcm_testing::slow;

use crate::{
    matrix::{Cell, PAUSE, Way},
    outcomes,
    support::NEVER,
};
use Limit::{EtcdCall, Expiry, Health, Lease, Move, Pause, Prepare, Resume, Verify};

/// The short limits are at most this many times as long as at first. The expiry then still comes before a wait
/// is called hung.
const MOST_TIMES: u32 = 8;

/// How long agents wait for etcd and for PgBouncer. pgcm's fixed limits are about as long.
pub(crate) fn of_agents() -> Duration {
    slow(Duration::from_secs(5))
}

/// How long a part is frozen or cut off: longer than each short limit of a call.
pub(crate) fn outage() -> Duration {
    of_agents() + Duration::from_secs(1)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Limit {
    EtcdCall,
    Health,
    Lease,
    Prepare,
    Pause,
    Expiry,
    Move,
    Resume,
    Verify,
}

/// The section and the key of each limit, and its milliseconds if it is short.
const SETTINGS: [(Limit, &str, u64); 10] = [
    (EtcdCall, "etcd.call-timeout", 1500),
    (Health, "failover.health-check-timeout", 3000),
    (Lease, "failover.lock-lease", 2000),
    (Prepare, "failover.prepare-timeout", 2000),
    (Pause, "failover.pause-timeout", 1500),
    // So the first try to pause is the one that is interrupted, also on a busy machine.
    (Pause, "failover.drain-budget", 2500),
    (Expiry, "failover.pause-expiry", 4500),
    (Move, "failover.pacemaker-timeout", 3000),
    (Resume, "failover.resume-timeout", 1000),
    (Verify, "failover.verify-timeout", 3000),
];

#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    short: &'static [Limit],
    times: u32,
}

impl Limits {
    /// No limit ends.
    pub(crate) const PATIENT: Self = Self { short: &[], times: 1 };

    pub(crate) fn of(cell: Cell) -> Self {
        Self { short: short_in(cell), times: 1 }
    }

    /// None if more time would not help.
    pub(crate) fn doubled(self) -> Option<Self> {
        let helps = !self.short.is_empty() && self.times < MOST_TIMES;
        helps.then_some(Self { times: self.times * 2, ..self })
    }

    /// The length of `limit`, if it is short.
    pub(crate) fn short(self, limit: Limit) -> Option<Duration> {
        let (.., ms) = SETTINGS.iter().find(|(it, ..)| *it == limit && self.short.contains(it))?;
        Some(slow(Duration::from_millis(*ms)) * self.times)
    }

    /// The limits as a part of a configuration.
    pub(crate) fn settings(self) -> String {
        let line = |key: &str, time: Duration| format!("{key} = \"{}ms\"\n", time.as_millis());
        let chosen = SETTINGS.map(|(limit, key, _)| {
            // pgcm demands that the expiry and the constraint last longer than the others.
            let long = if limit == Expiry { NEVER } else { NEVER / 2 };
            line(key, self.short(limit).map_or(long, |short| short.min(long)))
        });
        let fixed = ["failover.lock-timeout", "pacemaker.constraint-lifetime"];
        chosen.concat() + &fixed.map(|key| line(key, NEVER)).concat()
    }
}

/// The limits whose end `cell` is about.
fn short_in(cell: Cell) -> &'static [Limit] {
    let Cell { way, point, .. } = cell;
    let worst = outcomes::worst(cell);
    match way {
        // The call that would pause the first clients is still held.
        Way::Overtaken if point == PAUSE => &[Lease],
        // A pause and a move must fit into the expiry.
        Way::Kill | Way::Outlast | Way::Overtaken if point.holds_clients() => {
            &[Lease, Expiry, Pause, Move]
        }
        Way::Kill | Way::Overtaken | Way::Freeze if point.is_locked() => &[Lease],
        Way::CutFromEtcd if point.is_locked() => &[EtcdCall, Lease],
        Way::CutFromEtcd => &[EtcdCall, Verify],
        Way::CutFromOne | Way::CutFromAll => match (way, point.step) {
            // Nobody calls the application's proxy any more.
            (Way::CutFromOne, "resume" | "verify") => &[],
            // After the lock, the next call to that proxy asks what its clients are doing.
            (Way::CutFromOne, "lock") | (_, "checks" | "verify") => &[Health],
            (Way::CutFromAll, "lock") | (_, "prepare") => &[Prepare],
            (_, "resume" | "unmigrate") => &[Resume],
            _ => &[Expiry, Pause, Move, Resume],
        },
        Way::KillEtcd | Way::FreezeEtcd if worst == 7 => &[EtcdCall, Lease],
        Way::FreezeAgent(_) | Way::CutAgentFromEtcd(_) | Way::FreezePgbouncer => match worst {
            7 => &[Pause, Move, Resume],
            6 => &[Pause],
            _ => &[],
        },
        _ => &[],
    }
}
