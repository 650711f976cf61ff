//! Whether the clocks of all machines agree. No IO.

use std::{sync::Arc, time::Duration};

use crate::{
    manager::profile::Profile,
    model::{
        Finding,
        clocks::{furthest_apart, notable},
    },
    rpc::agent::{Agent, supervises},
};

/// The request to move the primary has this `lifetime`, and the move may take `move_timeout`.
pub(crate) fn finding(
    agents: &[Arc<Agent>],
    manager: &dyn Profile,
    lifetime: Duration,
    move_timeout: Duration,
) -> Option<Finding> {
    let of_nodes = furthest_apart(supervises(agents).filter_map(|it| Some((&*it.host, it.clock?))));
    let of_all = furthest_apart(agents.iter().filter_map(|it| Some((&*it.host, it.clock?))));
    let refusal = of_nodes.and_then(|apart| manager.against_clocks(&apart, lifetime, move_timeout));
    refusal.or(notable(of_all.as_ref()))
}
