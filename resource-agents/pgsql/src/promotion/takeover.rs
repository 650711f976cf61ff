//! Changes the claims in the CIB before a promotion, so that no other node can be promoted with older data or with the
//! same timeline.

use std::time::Duration;

use pgcm_pacemaker::score::INFINITY;
use tokio::{task::JoinSet, time::timeout};

use crate::{
    cib::{Cib, Preference, attributes::AttributeError, claim::DataStatus, mark::Mark},
    context::Agent,
    failure::Failure,
    postgres::timeline,
    promotion::eligibility::{is_sole_claimant, revocation},
    state_file::StateFile,
};

/// How long other nodes may take to agree. By then Corosync has noticed a lost one: with its defaults it needs 8 s in a
/// cluster of three nodes, and 14 s in one of seven.
const AGREED_WITHIN: Duration = Duration::from_secs(15);

/// How long a monitor waits for them. Pacemaker promotes no node meanwhile.
const AGREED_SOON: Duration = Duration::from_secs(1);
/// If they did not agree, a monitor asks again after this long.
const ASK_AGAIN: Duration = Duration::from_secs(30);

/// If this standby may be promoted, finds out now whether its claim is durable, so that clients need not wait for that.
/// The other nodes are asked only after a change of the configuration, and not during a move.
pub(crate) async fn prepare(agent: &Agent, known: &Cib) {
    let (names, file, asked) = (agent.names(), agreed_file(agent), agent.state_file("asked"));
    let mark = Mark::of(known, names).to_string();
    let has_mark = |file: &StateFile| file.read().is_some_and(|it| it == mark);
    let is_moving = known
        .node(&agent.node)
        .is_some_and(|own| own.preference(names) == Preference::Score(INFINITY));
    if revocation(known, &agent.node, names).claims_latest
        || is_moving
        || !known.voters().all(|node| node.online)
        || has_mark(&file)
        || (has_mark(&asked) && asked.age().is_some_and(|age| age < ASK_AGAIN))
    {
        return;
    }
    // Without these files, the next monitor and the promotion ask.
    let _ = asked.write(&mark);
    let agreed = timeout(agent.share(4, AGREED_SOON), agent.attributes.unanimous_claims(known));
    if let Ok(Some(cib)) = agreed.await {
        let _ = file.write(&Mark::of(&cib, names).to_string());
    }
}

/// Has the [`Mark`] of the last CIB whose claims all nodes had.
fn agreed_file(agent: &Agent) -> StateFile {
    agent.state_file("agreed")
}

/// Returns this node's CIB once its own claim in it is durable. `known` must have been read just now.
async fn secure_own_claim(agent: &Agent, known: &Cib) -> Result<Cib, AttributeError> {
    let agreed = agreed_file(agent).read().and_then(|text| Mark::parse(&text));
    if revocation(known, &agent.node, agent.names()).claims_latest {
        agent.attributes.set_data_status(&agent.node, DataStatus::Latest).await?;
    } else if agreed.is_some_and(|mark| mark.lasts(known, agent.names())) {
        return Ok(known.clone());
    }
    agent.attributes.secure_claims(known, agent.share(4, AGREED_WITHIN)).await
}

/// Ends the claims of the other nodes in the CIB before the first write, because that write makes their data
/// old. Returns the CIB before that.
///
/// This node's own claim becomes durable first. Otherwise a CIB without it could replace this one, and then no node
/// would have a claim.
///
/// The standby `second` gets a claim that counts once it knows the new timeline. So it can replace this node from its
/// first commit on.
///
/// Each write takes tens of milliseconds while clients wait, so those for other nodes run at the same time.
pub(crate) async fn end_other_claims(
    agent: &Agent,
    known: &Cib,
    second: Option<&str>,
) -> Result<Cib, Failure> {
    let cib = secure_own_claim(agent, known).await?;
    let ends = revocation(&cib, &agent.node, agent.names());
    if ends.claims_latest {
        return Err(replaced());
    }
    let mut lost = JoinSet::new();
    for node in ends.data_statuses.iter().filter(|node| Some(node.as_str()) != second) {
        let (attributes, node) = (agent.attributes.clone(), node.clone());
        lost.spawn(
            async move { attributes.set_data_status(&node, DataStatus::Disconnected).await },
        );
    }
    let data_statuses = async { lost.join_all().await.into_iter().collect::<Result<(), _>>() };
    let granted = async {
        let Some(second) = second else { return Ok(()) };
        claim_next_timeline(agent, second).await
    };
    let quorums = async {
        for node in &ends.quorums {
            agent.attributes.set_quorum_claim(node, None).await?;
        }
        Ok(())
    };
    // All claims are true until the promotion begins, so the order of these writes does not matter.
    tokio::try_join!(data_statuses, granted, quorums)?;
    Ok(cib)
}

/// Lets the standby `second` replace this node, as soon as it follows the timeline that begins with this promotion.
/// The CIB has the change when this returns.
pub(crate) async fn claim_next_timeline(agent: &Agent, second: &str) -> Result<(), AttributeError> {
    let claim = DataStatus::Sync.since_timeline(next_timeline(agent));
    agent.attributes.set_forever(second, &agent.names().data_status, &claim).await
}

/// Returns once the end of the other claims is durable. Only then may the new timeline begin.
///
/// # Errors
/// If this node is cut off, or was for a moment. The others may promote another node then.
pub(crate) async fn confirm(
    agent: &Agent,
    known: &Cib,
    second: Option<&str>,
) -> Result<(), Failure> {
    let cib = agent.attributes.secure_claims(known, agent.share(4, AGREED_WITHIN)).await?;
    let is_sole = is_sole_claimant(&cib, &agent.node, agent.names(), second, next_timeline(agent));
    is_sole.then_some(()).ok_or_else(replaced)
}

fn next_timeline(agent: &Agent) -> u32 {
    timeline::newest(&agent.parameters.pgdata) + 1
}

fn replaced() -> Failure {
    let reason =
        "this node was cut off while it took over, and the other nodes do not know of that";
    Failure::generic(reason)
}
