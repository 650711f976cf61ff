//! The regular work of the primary: choose its synchronous standbys, and keep the attributes of all nodes
//! correct.

use std::{collections::BTreeSet, time::Duration};

use pgcm_system::{error::chain, poke::Urgency, poll::Poller};
use slog::{error, info, warn};
use tokio::time::{Instant, sleep};

use crate::{
    cib::{
        Cib,
        claim::{DataStatus, Score, Status},
    },
    condition::Condition,
    context::Agent,
    failure::Failure,
    postgres::{
        local::{Local, State},
        quorum::SyncName,
        row::{self, Row},
        settings::Settings,
    },
    promotion::announcement,
    replication::{
        slots,
        step::{Step, View, duplicates},
        sync_plan::{loses_standby, plan},
    },
    server::own_address,
    watch::{
        self,
        settlement::{self, Standing},
    },
};

/// A walreceiver that reconnects, for example because its upstream changed, is away for at most this long. A
/// standby that is away longer is lost.
const GRACE: Duration = Duration::from_millis(500);

/// Postgres can take this long to notice that a standby has replaced its connection. If both last longer, two servers
/// have the same name.
const OLD_CONNECTION: Duration = Duration::from_secs(2);

/// How long a standby must be synchronous before it counts. In this time the checkpointer applies the
/// reloaded settings, and from then on every commit waits.
const SETTLED: Duration = Duration::from_millis(150);

/// How often the server is asked at least whether a standby is in sync, however slowly it answers. The proof needs three
/// answers.
const LOOKS: u32 = 5;

/// Compares the current state with the desired one, and makes the changes in order.
pub(crate) async fn duties(agent: &Agent, local: &Local, mut state: State) -> Result<(), Failure> {
    let cib = agent.attributes.query().await?;
    let standing = settlement::standing(agent, &cib, &state).await?;
    if let Some(primary) = cib.primary_instead_of(&agent.node, agent.names()) {
        return Err(stale(&primary.name));
    }
    if standing == Standing::Yielding {
        return Ok(());
    }
    remember_delay(agent, &cib, &state);
    own_address::restore_attributes(agent, &cib).await;
    log_second_primary(agent, &cib);
    announcement::announce(agent, &cib, &state).await?;
    let begun = Instant::now();
    while begun.elapsed() < grace(view(agent, &cib, &state, &waits_for(&state))) {
        sleep(Duration::from_millis(50)).await;
        state = local.state().await?;
    }
    for (name, connections) in duplicates(view(agent, &cib, &state, &None)) {
        let address = |row: &&Row| row.address.map_or("this node".to_owned(), |ip| ip.to_string());
        let addresses: Vec<_> = connections.iter().map(address).collect();
        error!(agent.log, "several servers stream under the name of one node, so none of them counts; stop the copy";
            "event" => "agent.replication.duplicate", "node" => name, "from" => addresses.join(", "));
    }
    let steps = plan(view(agent, &cib, &state, &waits_for(&state)));
    if steps.iter().any(Step::needs_quorum) && !still_has_quorum(agent).await? {
        return Ok(());
    }
    // Commits may be waiting for the steps.
    slots::keep(agent, local, &cib, &state, Condition::Primary, steps.is_empty()).await;
    if !steps.is_empty() {
        // The standbys that commits wait for are about to change, and with them what supervise publishes.
        agent.poke(Urgency::Soon);
    }
    for step in steps {
        if step.changes_waiting() {
            // This node's CIB counts only if its claims are durable: in a partition, a write may
            // have reached this side only. Quorum is checked after that, because its loss is detected only
            // seconds later.
            let cib = agent.attributes.secure_claims(&cib, Duration::ZERO).await?;
            if !step.is_next(&plan(view(agent, &cib, &state, &waits_for(&state)))) {
                // If this node was cut off for a moment, the CIB of the others has replaced its own.
                warn!(agent.log, "the claims in the CIB have changed, the next monitor plans again";
                    "event" => "agent.replication.replaced", "step" => ?step);
                return Ok(());
            }
            if !still_has_quorum(agent).await? {
                return Ok(());
            }
        }
        carry_out(agent, local, step).await?;
    }
    if standing != Standing::Waiting {
        settlement::conclude(agent, &cib, &state).await?;
    }
    if lacks_checkpoint(&state) {
        // pg_rewind reads the timeline from the control file, and only a checkpoint updates that file.
        if let Err(error) = local.checkpoint().await {
            warn!(agent.log, "the checkpoint on the new timeline continues in the background";
                "event" => "agent.monitor.checkpoint", "error" => %chain(&error));
        }
    }
    if standing == Standing::Proving {
        prove_claims(agent, local).await?;
    }
    expect_demotion(agent, local, &cib).await
}

fn log_second_primary(agent: &Agent, cib: &Cib) {
    if announcement::is_settled(agent, cib)
        && let Some(other) =
            cib.others(&agent.node).find(|node| node.is_called_primary(agent.names()))
        && cib
            .node(&agent.node)
            .is_some_and(|own| own.status(agent.names()) == Some(Status::Primary))
    {
        error!(agent.log, "two nodes claim to be the primary; check fencing";
            "event" => "agent.monitor.two_primaries", "other" => &other.name);
    }
}

/// Waits until the standbys with a claim have all WAL. Commits may not have waited for them all the time.
async fn prove_claims(agent: &Agent, local: &Local) -> Result<(), Failure> {
    let waits_for = waits_for(&local.state().await?);
    if let Some(name) =
        waits_for.clone().filter(|_| agent.postmaster.altered_sync_names().is_some())
    {
        // This removes the line of `ALTER SYSTEM`, which would be a reason for the next doubt.
        wait_for(agent, local, name).await?;
    }
    match waits_for {
        Some(SyncName::Node(node)) => {
            await_flushed(agent, local, 1, &BTreeSet::from([node])).await?
        }
        Some(SyncName::Quorum(quorum)) => {
            await_flushed(agent, local, quorum.needed(), quorum.members()).await?;
        }
        _ => {}
    }
    info!(agent.log, "the claims are true again"; "event" => "agent.claims.prove");
    watch::end_doubt(agent);
    Ok(())
}

/// Remembers how late the standby replays that Pacemaker would promote instead of this node. If several are wanted equally,
/// the latest counts.
fn remember_delay(agent: &Agent, cib: &Cib, state: &State) {
    let next = cib.promotable_other_than(&agent.node, agent.names()).into_iter().map(|node| {
        let row = row::streaming(&state.rows, &node.name);
        (node.preference(agent.names()), row.map_or(0, |row| row.replays_late.as_secs()))
    });
    let late = next.max().map_or(0, |(_, late)| late);
    let file = agent.state_file("delay");
    if late == 0 {
        file.remove();
    } else {
        // If it cannot be written, the next monitor tries again.
        let _ = file.write(&late.to_string());
    }
}

/// How late that standby replayed when this server last answered a monitor.
pub(crate) fn known_delay(agent: &Agent) -> Duration {
    let late = agent.state_file("delay").read().and_then(|text| text.parse().ok());
    Duration::from_secs(late.unwrap_or(0))
}

/// Writes how this node would follow the others. A primary does not use that, but supervise tries it before a planned
/// failover.
async fn expect_demotion(agent: &Agent, local: &Local, cib: &Cib) -> Result<(), Failure> {
    let addresses: Vec<_> =
        cib.others(&agent.node).filter_map(|node| node.address(agent.names())).collect();
    let settings = agent.postmaster.settings();
    let primary_conninfo = agent.conninfo(&addresses);
    if addresses.is_empty() || settings.primary_conninfo == primary_conninfo {
        return Ok(());
    }
    // If `pgcm.conf` was lost, these settings lack the standby, and commits would no longer wait for it.
    if local.state().await?.sync_names != settings.sync_name.setting() {
        return Ok(());
    }
    agent.reconfigure(&Settings { primary_conninfo, ..settings })
}

/// How long the standbys may need until `view` shows their real state.
fn grace(view: View<'_>) -> Duration {
    let is_new = |row: &&Row| row.connected < OLD_CONNECTION;
    if duplicates(view).any(|(_, connections)| connections.iter().any(is_new)) {
        return OLD_CONNECTION;
    }
    if loses_standby(view) { GRACE } else { Duration::ZERO }
}

/// Whether there was no checkpoint since the promotion. The first monitor writes one.
fn lacks_checkpoint(state: &State) -> bool {
    state.timeline.is_some_and(|timeline| timeline > state.checkpoint_timeline)
}

/// Keeps this primary promoted if Pacemaker has lost all its transient attributes.
///
/// That happens when Pacemaker is restarted in maintenance mode, or when this node's controller dies.
/// Pacemaker then probes, and later demotes a primary that has no score. The permanent claim shows whether
/// this node is still the primary.
///
/// Returns when the CIB has the score, because Pacemaker makes its plan as soon as the probe returns the
/// role.
pub(crate) async fn keep_role(agent: &Agent) {
    let Ok(cib) = agent.attributes.query().await else { return };
    let Some(own) = cib.node(&agent.node) else { return };
    let holds_newest = own.data_status(agent.names()) == Some(DataStatus::Latest);
    if holds_newest && own.score(agent.names()).is_none() {
        agent.show_score(Score::PRIMARY).await;
        own_address::restore_attributes(agent, &cib).await;
        let limit = agent.share(2, Duration::from_secs(10));
        let confirmed = agent.attributes.confirm_score(&agent.node, Score::PRIMARY, limit).await;
        agent.tolerate("promotion score", confirmed);
    }
}

/// The error for a server that accepts writes although another node is the primary. Such a server must not
/// change cluster attributes. Pacemaker finds it promoted where it should not be, and demotes it.
fn stale(primary: &str) -> Failure {
    let reason = format!(
        "{primary} is the primary, but this server accepts writes too, and Pacemaker did not promote it: what started \
         or promoted it?"
    );
    Failure::generic(reason)
}

/// Whether this partition may decide which standbys commits wait for. The other partition may be promoting
/// the very standby that this one would stop waiting for.
async fn still_has_quorum(agent: &Agent) -> Result<bool, Failure> {
    let quorum = agent.attributes.has_quorum().await?;
    if !quorum {
        warn!(agent.log, "without quorum the primary keeps waiting for its standby";
            "event" => "agent.replication.no_quorum");
    }
    Ok(quorum)
}

fn waits_for(state: &State) -> Option<SyncName> {
    SyncName::parse(&state.sync_names)
}

fn view<'a>(
    agent: &'a Agent,
    cib: &'a Cib,
    state: &'a State,
    waits_for: &'a Option<SyncName>,
) -> View<'a> {
    View {
        timeline: state.timeline,
        waits_for: waits_for.as_ref(),
        rows: &state.rows,
        ..before_promotion(agent, cib)
    }
}

/// The view of a server that is no primary yet, so that nobody streams from it.
pub(super) fn before_promotion<'a>(agent: &'a Agent, cib: &'a Cib) -> View<'a> {
    View {
        own: &agent.node,
        cib,
        names: agent.names(),
        mode: agent.parameters.mode,
        quorum_standbys: agent.parameters.quorum_standbys,
        strict: agent.parameters.strict,
        timeline: None,
        waits_for: None,
        rows: &[],
    }
}

async fn carry_out(agent: &Agent, local: &Local, step: Step) -> Result<(), Failure> {
    info!(agent.log, "changing replication"; "event" => "agent.replication.change",
        "step" => ?step);
    match step {
        Step::Score { node, score } => agent.attributes.set_score(&node, score).await?,
        Step::Status { node, status } => {
            agent.attributes.set(&node, &agent.names().status, status.name()).await?;
        }
        Step::DataStatus(values) => agent.attributes.set_data_statuses(&values).await?,
        Step::ConfirmUnpromotable(nodes) => {
            let limit = agent.share(3, Duration::from_secs(10));
            agent.attributes.confirm_unpromotable(&nodes, limit).await?;
        }
        Step::WaitFor(name) => wait_for(agent, local, name).await?,
        Step::AwaitSync(node) => {
            let members = BTreeSet::from([node]);
            await_flushed(agent, local, 1, &members).await?;
        }
        Step::AwaitQuorum(quorum) => {
            await_flushed(agent, local, quorum.needed(), quorum.members()).await?;
        }
        Step::Claim(claim) => {
            agent.attributes.set_quorum_claim(&agent.node, claim.as_ref()).await?;
        }
    }
    Ok(())
}

/// Sets the standby that commits wait for, and waits until the server uses the setting.
async fn wait_for(agent: &Agent, local: &Local, name: SyncName) -> Result<(), Failure> {
    let setting = name.setting();
    let settings = Settings { sync_name: name, ..agent.postmaster.settings() };
    agent.reconfigure(&settings)?;
    let poller = Poller::new(agent.share(3, Duration::from_secs(5)), Duration::from_millis(5));
    while local.state().await?.sync_names != setting {
        if !poller.again().await {
            return Err(Failure::generic(format!(
                "synchronous_standby_names = '{setting}' has no effect; is it also set elsewhere?"
            )));
        }
    }
    Ok(())
}

/// Waits until `needed` of `members` are reliably synchronous and have everything that was acknowledged
/// before.
async fn await_flushed(
    agent: &Agent,
    local: &Local,
    needed: usize,
    members: &BTreeSet<String>,
) -> Result<(), Failure> {
    let deadline = Instant::now() + agent.share(3, Duration::from_secs(3));
    let mut since = None;
    let mut target = None;
    let mut looks = 0;
    loop {
        looks += 1;
        let state = local.state().await?;
        let connections = members.iter().filter_map(|name| row::streaming(&state.rows, name));
        let rows: Vec<&Row> = connections.filter(|row| row.is_sync).collect();
        let caught_up = |target| rows.iter().filter(|row| row.flushed >= target).count() >= needed;
        match (since, target) {
            _ if rows.len() < needed => (since, target) = (None, None),
            (None, _) => since = Some(Instant::now()),
            (Some(first), None) if first.elapsed() >= SETTLED && state.checkpointer_idle => {
                target = Some(state.position);
            }
            (Some(_), Some(target)) if caught_up(target) => return Ok(()),
            _ => {}
        }
        if looks >= LOOKS && Instant::now() >= deadline {
            let members: Vec<_> = members.iter().map(String::as_str).collect();
            return Err(Failure::generic(format!(
                "{} not in sync yet ({needed} needed); the next monitor tries again",
                members.join(", ")
            )));
        }
        sleep(Duration::from_millis(10)).await;
    }
}
