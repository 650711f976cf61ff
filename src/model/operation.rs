//! The kinds of operations, and what each does to the cluster.

use crate::model::{Check, FAILOVER, Format, Since, change::Kind};

/// What an operation does besides holding clients. The catalogue says for which effect each check exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// It ends all sessions of the primary, also those that bypass PgBouncer.
    Disconnect,
    /// The cluster manager stops the primary's Postgres.
    Stop,
    /// A standby becomes the primary.
    Promotion,
}

/// What is fixed about one kind of operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    /// Its name in the history and in events.
    pub name: &'static str,
    /// Its name in the lock. With [`FAILOVER`], agents expect that the primary stops.
    pub purpose: &'static str,
    /// The kind of its entries in the history.
    pub history: Kind,
    /// The first format whose agents can follow it.
    pub since: Format,
    pub effects: &'static [Effect],
    /// Nobody reads its report, so even a refusal is kept in the history.
    pub is_unattended: bool,
}

impl Operation {
    pub const FAILOVER: Self = Self {
        name: "failover",
        purpose: FAILOVER,
        history: Kind::Planned,
        // Agents of the first format have no certificates.
        since: Format::TWO,
        effects: &[Effect::Disconnect, Effect::Stop, Effect::Promotion],
        is_unattended: false,
    };
    pub const HAND_OVER: Self = Self { name: "hand-over", is_unattended: true, ..Self::FAILOVER };
    /// The restart of the primary in place.
    pub const RESTART: Self =
        Self { name: "restart", effects: &[Effect::Disconnect, Effect::Stop], ..Self::FAILOVER };
    /// A stop of the primary that somebody has asked its cluster manager for.
    pub const MANAGER_STOP: Self =
        Self { name: "manager-stop", is_unattended: true, ..Self::RESTART };
    pub const UPGRADE_SWITCH: Self = Self {
        name: "upgrade-switch",
        purpose: "upgrade",
        history: Kind::Upgrade,
        since: Format::THREE,
        effects: &[Effect::Disconnect],
        is_unattended: false,
    };
    pub const UPGRADE_VERIFY: Self =
        Self { name: "upgrade-verify", history: Kind::Pause, effects: &[], ..Self::UPGRADE_SWITCH };

    /// Whether the primary stops whatever pgcm does. Then it is better to hold some clients than to give up or begin again.
    pub fn is_inevitable(&self) -> bool {
        *self == Self::MANAGER_STOP
    }

    pub fn has(&self, effect: Effect) -> bool {
        self.effects.contains(&effect)
    }

    /// Whether the findings of `check` matter to this operation.
    pub fn needs(&self, check: &Check) -> bool {
        check.effect().is_none_or(|effect| self.has(effect))
    }
}

impl Since for Operation {
    fn since(&self) -> Format {
        self.since
    }
}
