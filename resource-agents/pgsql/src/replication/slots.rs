//! Maintains the replication slots of a running server: carries out the steps of [`slot_plan`](super::slot_plan) through SQL.
//!
//! If something fails here, the next monitor tries again. No action fails because of a slot.

use std::{collections::BTreeMap, time::Duration};

use pgcm_postgres::lsn::Lsn;
use pgcm_system::error::chain;
use slog::{error, info, warn};

use crate::{
    cib::{Address, Cib},
    context::Agent,
    failure::Failure,
    postgres::{
        local::{Local, State},
        settings::SlotSettings,
        slot::{Step, Why, slot_name},
        slot_sql::{self, Slots},
    },
    repair,
    replication::{
        slot_plan::{
            View, ahead_of_logical, has_stale_candidates, plan, stale_failover_slots, to_ask,
        },
        slot_settings,
    },
};

/// The longest wait for one other node. Without its answer only a slot moves later, and a monitor must be
/// quick.
const ASK_LIMIT: Duration = Duration::from_secs(1);

/// Keeps a slot for each other node on the primary.
pub(crate) async fn keep_on_primary(agent: &Agent, local: &Local, cib: &Cib, state: &State) {
    tolerate(agent, on_primary(agent, local, cib, state).await);
}

/// Keeps a slot for each other node on a standby too, since it may become the primary. Moves each slot up to
/// the position that its node reports.
pub(crate) async fn keep_on_standby(agent: &Agent, local: &Local, cib: &Cib, state: &State) {
    tolerate(agent, on_standby(agent, local, cib, state).await);
}

fn tolerate(agent: &Agent, done: Result<(), Failure>) {
    if let Err(failure) = done {
        warn!(agent.log, "cannot update the replication slots, the next monitor tries again";
            "event" => "agent.slots.fail", "error" => failure.reason);
    }
}

async fn on_primary(agent: &Agent, local: &Local, cib: &Cib, state: &State) -> Result<(), Failure> {
    let found = local.slots().await?;
    let (nodes, nobody) = (node_names(agent, cib), BTreeMap::new());
    carry_out(agent, local, cib, plan(view(agent, &nodes, state, &found, &nobody))).await;
    // This setting has no effect on a primary. Keeping it saves a reload after a promotion.
    let copies = agent.postmaster.settings().slots.is_some_and(|slots| slots.copies_logical);
    let ahead = if agent.copies_logical() && found.wal_level_logical {
        ahead_of_logical(&agent.node, cib, agent.names(), &state.rows, &found.slots)
    } else {
        Vec::new()
    };
    slot_settings::settle_slots(
        agent,
        slot_settings::slot_settings_seen(agent, local, &found, copies, ahead).await?,
    )
}

async fn on_standby(agent: &Agent, local: &Local, cib: &Cib, state: &State) -> Result<(), Failure> {
    let found = local.slots().await?;
    let primary = cib.primary_other_than(&agent.node, agent.names());
    let address = primary.and_then(|node| node.address(agent.names()));
    name_own_slot(agent, local, address, &found).await?;
    let nodes = node_names(agent, cib);
    let nobody = BTreeMap::new();
    let asked = to_ask(view(agent, &nodes, state, &found, &nobody));
    let held = positions(agent, cib, state, &found, &asked).await;
    carry_out(agent, local, cib, plan(view(agent, &nodes, state, &found, &held))).await;
    let Some(address) = address else { return Ok(()) };
    if state.receives {
        return replace_stale(agent, local, address, &found).await;
    }
    find_own_slot(agent, address).await?;
    log_if_lost(agent, address).await
}

/// A standby cannot stream if its slot does not exist, for example because the primary's agent keeps no slots.
/// Creates the slot. If the primary can have no more slots, the standby streams without one.
pub(super) async fn find_own_slot(agent: &Agent, primary: Address<'_>) -> Result<(), Failure> {
    let Some(slots) = agent.postmaster.settings().slots.filter(|slots| !slots.own.is_empty())
    else {
        return Ok(());
    };
    match slot_sql::ensure_slot(&agent.remote(primary, agent.share(6, ASK_LIMIT)), &slots.own).await
    {
        Err(error) if slot_sql::is_slot_limit(&error) => {
            warn!(agent.log, "the primary has no room for this node's replication slot, streaming without it; \
                raise max_replication_slots there"; "event" => "agent.slots.none", "primary" => %primary);
            slot_settings::settle_slots(agent, Some(SlotSettings { own: String::new(), ..slots }))
        }
        ensured => Ok(ensured?),
    }
}

/// Sets the name of this node's slot on the primary, once the slot exists. A standby cannot stream with the
/// name of a slot that does not exist.
async fn name_own_slot(
    agent: &Agent,
    local: &Local,
    primary: Option<Address<'_>>,
    found: &Slots,
) -> Result<(), Failure> {
    let copies = agent.copies_logical() && found.wal_level_logical;
    let wanted = slot_settings::slot_settings_seen(agent, local, found, copies, Vec::new()).await?;
    let slot = |slots: &Option<SlotSettings>| slots.as_ref().map(|slots| slots.own.clone());
    let named = slot(&wanted).filter(|own| !own.is_empty());
    if let Some(own) = named
        && slot(&agent.postmaster.settings().slots).as_deref() != Some(&own)
    {
        let Some(primary) = primary else { return Ok(()) };
        slot_sql::ensure_slot(&agent.remote(primary, agent.share(6, ASK_LIMIT)), &own).await?;
    }
    slot_settings::settle_slots(agent, wanted)
}

/// Returns how far the `asked` nodes have WAL of the timeline that this node receives. Leaves out nodes that
/// do not answer or have another history.
async fn positions(
    agent: &Agent,
    cib: &Cib,
    state: &State,
    found: &Slots,
    asked: &[&str],
) -> BTreeMap<String, Lsn> {
    let mut held = BTreeMap::new();
    let Some(timeline) = found.received_timeline else { return held };
    for node in asked.iter().filter_map(|name| cib.node(name)).filter(|node| node.online) {
        let Some(address) = node.address(agent.names()) else { continue };
        if state.sender.as_deref() == Some(address.ip) {
            // This is the upstream, which has everything that it sent here.
            held.insert(node.name.clone(), state.replayed);
            continue;
        }
        let answer = agent.remote(address, agent.share(6, ASK_LIMIT)).identify().await;
        if let Ok((system, position)) = answer
            && system == found.system
            && position.timeline == timeline
        {
            held.insert(node.name.clone(), position.lsn);
        }
    }
    held
}

async fn carry_out(agent: &Agent, local: &Local, cib: &Cib, steps: Vec<Step>) {
    for step in steps {
        if matches!(step, Step::Drop { why: Why::NodeLeft, .. }) && !knows_who_is_left(agent).await
        {
            continue;
        }
        if let Err(error) = local.change_slot(&step).await {
            warn!(agent.log, "cannot change a replication slot, the next monitor tries again";
                "event" => "agent.slots.step_fail", "step" => ?step, "error" => %chain(&error));
            continue;
        }
        match &step {
            Step::Drop { why: Why::Lost { node }, .. } => {
                let own = cib.node(&agent.node).and_then(|own| own.address(agent.names()));
                let limit = local.wal_limit().await.unwrap_or_default();
                error!(agent.log, "a standby needs more WAL than slots may keep; \
                    if it does not stream again, create it again"; "event" => "agent.slots.lost",
                    "node" => node, "limit" => limit,
                    "command" => repair::rebuild(agent, node, own.unwrap_or(Address::UNKNOWN)));
            }
            // Too frequent to log.
            Step::Advance { .. } => {}
            _ => info!(agent.log, "changed a replication slot"; "event" => "agent.slots.change",
                "step" => ?step),
        }
    }
}

/// Without quorum, this partition may not know which nodes belong to the cluster.
async fn knows_who_is_left(agent: &Agent) -> bool {
    agent.attributes.has_quorum().await.unwrap_or(false)
}

/// Drops the logical slots that this node had as the primary, if the new primary has them now. The server
/// copies them from there again, but not while the old ones exist.
async fn replace_stale(
    agent: &Agent,
    local: &Local,
    primary: Address<'_>,
    found: &Slots,
) -> Result<(), Failure> {
    if !agent.copies_logical() || !has_stale_candidates(&found.slots) {
        return Ok(());
    }
    let there = slot_sql::failover_slots(&agent.remote(primary, agent.share(6, ASK_LIMIT))).await?;
    for slot in stale_failover_slots(&found.slots, &there) {
        local.drop_logical_slot(&slot).await?;
        info!(agent.log, "dropped a logical slot that the new primary has taken over";
            "event" => "agent.slots.stale", "slot" => slot, "primary" => %primary);
    }
    Ok(())
}

/// Logs what to do if a standby does not stream because its WAL is gone.
async fn log_if_lost(agent: &Agent, primary: Address<'_>) -> Result<(), Failure> {
    let parameters = &agent.parameters;
    let may_ask = parameters.rewind || agent.copies_logical();
    let Ok(own) = slot_name(&agent.node) else { return Ok(()) };
    if !parameters.replication_slots || !may_ask {
        return Ok(());
    }
    let remote = agent.remote(primary, agent.share(6, ASK_LIMIT));
    if slot_sql::lacks_wal(&remote, &own).await? == Some(true) {
        warn!(agent.log, "this standby does not stream, and the primary no longer has the WAL \
            that it needs; if this continues and no archive has the WAL, create the standby again";
            "event" => "agent.slots.behind", "primary" => %primary,
            "command" => repair::rebuild(agent, &agent.node, primary));
    }
    Ok(())
}

fn node_names(agent: &Agent, cib: &Cib) -> Vec<String> {
    let names: Vec<String> = cib.nodes.keys().cloned().collect();
    if agent.parameters.replication_slots {
        for error in names.iter().filter_map(|node| slot_name(node).err()) {
            warn!(agent.log, "a node cannot have a replication slot"; "event" => "agent.slots.name",
                "error" => %error);
        }
    }
    names
}

fn view<'a>(
    agent: &'a Agent,
    nodes: &'a [String],
    state: &State,
    found: &'a Slots,
    held: &'a BTreeMap<String, Lsn>,
) -> View<'a> {
    View {
        own: &agent.node,
        nodes,
        enabled: agent.parameters.replication_slots,
        in_recovery: state.in_recovery,
        slots: &found.slots,
        replayed: state.replayed,
        redo: found.redo,
        held,
    }
}
