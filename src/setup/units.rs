//! pgcm's units of systemd, and those that must outlast them.

use std::collections::BTreeSet;

use pgcm_system::{
    running,
    user::{FIRST_PERSON, Identity},
};

use crate::manager::setup::{Local, USER};

pub(super) const HAND_OVER: &str = "pgcm-hand-over@";

/// The unit that runs while the proxy is stopped, without `pgcm-`.
pub(super) const STAND_IN: &str = "stand-in";

/// The one that stays behind after `pgcm leave`.
pub(super) const LAST_CLIENTS: &str = "last-clients";

/// The unit that moves the primary away before the manager of `local` stops.
pub(super) fn hand_over(local: &Local) -> Option<String> {
    local.unit.as_ref().map(|unit| format!("{HAND_OVER}{unit}"))
}

/// The units on this machine through which clients may come. In a shutdown they must outlast the hand-over, or their clients
/// would be without a way for that long.
pub(super) fn on_the_way() -> BTreeSet<String> {
    let programs = ["pgbouncer", "haproxy", "confd", "keepalived", "vip-manager"];
    let all = programs.into_iter().flat_map(running::of);
    all.filter(|it| service_user(it.uid).is_some()).filter_map(|it| it.unit()).collect()
}

/// The user with this `uid`, unless that is a person, whose programs do not serve the cluster.
pub(super) fn service_user(uid: u32) -> Option<Identity> {
    Identity::with_id(uid).ok().filter(|it| it.uid < FIRST_PERSON || it.name == USER)
}
