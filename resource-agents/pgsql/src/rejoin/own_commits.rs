//! Keeps `pg_rewind` away from commits that may have been acknowledged.

use pgcm_pacemaker::choice;

use crate::{
    cib::Address,
    context::Agent,
    failure::Failure,
    postgres::{
        ancestry::Primary,
        branch::{Branch, OPEN, Timeline},
    },
    repair,
    watch::{
        self, comparison,
        report::{self, Server},
    },
};

/// Refuses to rewind this stopped node to `primary` if the agent did not watch it, and it has commits of its own.
///
/// What a watched primary alone has was never acknowledged. The operator can allow the rewind by choosing the primary.
pub(super) async fn refuse_rewind(
    agent: &Agent,
    primary: &Primary,
    address: Address<'_>,
) -> Result<(), Failure> {
    let Some(doubt) = watch::doubt_of_commits(agent) else { return Ok(()) };
    let cib = agent.attributes.query().await?;
    if comparison::chosen(&cib, agent.names()).is_some_and(|node| node.name == address.node) {
        return Ok(());
    }
    let own = report::branch(agent, &cib, Server::Unasked).await?;
    let timelines = Timeline::all(&primary.history, primary.position.timeline);
    let end = if own.timeline() == primary.position.timeline { primary.position.lsn } else { OPEN };
    let fork = own.shared(&Branch::new(primary.system.clone(), timelines, end));
    if !agent.postmaster.has_commit(&own, fork, agent.left() / 2).await? {
        return Ok(());
    }
    let (node, primary) = (&agent.node, address.node);
    let reason = format!(
        "not rewound: it has commits that {primary} lacks, see `pgcm status`. {node} {}, and its commits after {fork} \
         may have been acknowledged. Save them first: the commands discard them. To keep them and discard those of \
         {primary}, name {node} in the first command",
        doubt.words()
    );
    let choose = choice::command(&agent.parameters.resource, primary);
    Err(Failure::generic(reason).with(vec![choose, repair::cleanup_command(agent)]))
}
