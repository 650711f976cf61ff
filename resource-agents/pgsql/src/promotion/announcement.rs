//! What the first monitor of a new primary writes to the CIB. `promote` leaves it out, because clients are waiting.

use pgcm_postgres::lsn::Lsn;

use crate::{
    cib::{
        Cib, Node,
        attributes::AttributeError,
        claim::{Score, Status},
    },
    context::Agent,
    failure::Failure,
    postgres::local::State,
};

/// Updates the CIB after a promotion, except for this node's own score: sets where its timeline began,
/// changes the status of the old primary, and deletes the shutdown positions of stopped primaries.
///
/// # Errors
/// If the old primary's status or a shutdown position cannot be changed. Then the score is not set either,
/// and the next monitor tries again.
pub(crate) async fn announce(agent: &Agent, cib: &Cib, state: &State) -> Result<(), Failure> {
    let (baseline, cleared, forgotten) = tokio::join!(
        publish_baseline(agent, cib, state),
        clear_old_primary(agent, cib),
        delete_shutdown_positions(agent, cib),
    );
    agent.tolerate("master baseline", baseline);
    cleared.and(forgotten).map_err(Failure::from)
}

/// Whether a monitor has finished the work after the promotion. The score is set last.
pub(crate) fn is_settled(agent: &Agent, cib: &Cib) -> bool {
    let own = cib.node(&agent.node);
    own.is_none_or(|own| own.score(agent.names()) == Some(Score::PRIMARY))
}

async fn publish_baseline(agent: &Agent, cib: &Cib, state: &State) -> Result<(), AttributeError> {
    let name = &agent.names().baseline;
    let began = state.timeline.and_then(|timeline| agent.postmaster.timeline_began(timeline));
    let Some(baseline) = began.map(Lsn::baseline) else { return Ok(()) };
    let current = cib.node(&agent.node).and_then(|own| own.transient.get(name));
    if current == Some(&baseline) {
        return Ok(());
    }
    agent.attributes.set(&agent.node, name, &baseline).await
}

/// Changes the old primary's status in the first monitor after a promotion.
///
/// The old primary does not do this itself: an attribute change during its demotion would make Pacemaker
/// compute a new transition before it promotes.
async fn clear_old_primary(agent: &Agent, cib: &Cib) -> Result<(), AttributeError> {
    let names = agent.names();
    if is_settled(agent, cib) {
        return Ok(());
    }
    let is_primary = |node: &Node| node.status(names) == Some(Status::Primary);
    for node in cib.nodes.values().filter(|node| node.name != agent.node && is_primary(node)) {
        agent.attributes.set(&node.name, &names.status, Status::Alone.name()).await?;
    }
    Ok(())
}

/// Deletes the shutdown positions of stopped primaries, so that they do not affect the next election.
async fn delete_shutdown_positions(agent: &Agent, cib: &Cib) -> Result<(), AttributeError> {
    let name = &agent.names().shutdown_lsn;
    for node in cib.nodes.values().filter(|node| node.transient.contains_key(name)) {
        agent.attributes.delete(&node.name, name).await?;
    }
    Ok(())
}
