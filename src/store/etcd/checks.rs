//! Whether etcd can still store a new primary.

use std::time::Duration;

use pgcm_system::{clock, printable::from_json};

use crate::{
    model::{CLUSTER, Check, ClusterView, Finding},
    store::{Store, etcd::problem::MemberProblem},
};

/// With periodic compaction, etcd deletes values long before they are this old. If it keeps a number of revisions, they
/// can be older in a quiet cluster.
const OLD: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Looks for the first view of the cluster. The primary's supervise has replaced it many times since.
pub(crate) async fn compaction(store: &Store) -> Option<Finding> {
    let first: ClusterView = from_json(&store.first_value(CLUSTER).await?).ok()?;
    clock::age(&first.observed_at).filter(|age| *age > OLD)?;
    let words = format!(
        "etcd still has the values of {}, so it may keep all old ones. When it is full, no new primary can be \
         published",
        first.observed_at
    );
    let remedy = "set ETCD_AUTO_COMPACTION_MODE=periodic and ETCD_AUTO_COMPACTION_RETENTION=24h on each member, and \
         restart one after the other";
    Some(Check::EtcdCompaction.warn(words, remedy))
}

pub(crate) fn of_member(problem: &MemberProblem) -> Finding {
    let make_space = "make space as described in docs/guides/maintenance.md#when-etcd-is-full";
    match problem {
MemberProblem::Silent { why } => Check::EtcdMembers.warn(
format!("a member of etcd does not work ({why})"),
"look at: etcdctl endpoint status --cluster. Start it, or remove it from etcd.endpoints if it is gone for \
             good: without a majority, nothing is published or moved",
),
// The lock cannot be taken, so a failover would fail in any case.
MemberProblem::Full => Check::EtcdSpace.refuse(
"etcd is full (alarm NOSPACE) and accepts no writes, so no new primary can be published",
make_space,
),
MemberProblem::Corrupt => Check::EtcdMembers.warn("etcd found damaged data (alarm CORRUPT)", "look at: etcdctl alarm list. Replace the damaged member"),
MemberProblem::Space { endpoint, used_mb, quota_mb } => Check::EtcdSpace.warn(
format!(
                "the database of the etcd member {endpoint} has {used_mb} MB. At {quota_mb} MB it accepts no more writes, \
                 and no new primary can be published"
            ),
make_space,
),
MemberProblem::Unchecked => Check::Unchecked.warn(
"the space and the alarms of etcd, because it refuses to show them to pgcm's user",
"some releases before 3.5.32 and 3.6.12 show them only to root, so update etcd, or watch them with its own \
             metrics",
),
}
}
