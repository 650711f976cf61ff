//! Finds an etcd that keeps all old values.

use std::time::Duration;

use pgcm_system::{clock, printable::from_json};

use crate::{
    etcd::Etcd,
    model::{
        cluster::{CLUSTER, ClusterView},
        finding::Finding,
    },
};

/// With periodic compaction, etcd deletes values long before they are this old. If it keeps a number of revisions, they
/// can be older in a quiet cluster.
const OLD: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Looks for the first view of the cluster. The primary's supervise has replaced it many times since.
pub(crate) async fn finding(etcd: &Etcd) -> Option<Finding> {
    let first: ClusterView = from_json(&etcd.first_value(CLUSTER).await?).ok()?;
    clock::age(&first.observed_at).filter(|age| *age > OLD)?;
    let words = format!(
        "etcd still has the values of {}, so it may keep all old ones. When it is full, no new primary can be \
         published; set ETCD_AUTO_COMPACTION_MODE=periodic and ETCD_AUTO_COMPACTION_RETENTION=24h on each member, and \
         restart one after the other",
        first.observed_at
    );
    Some(Finding::warn("etcd-compaction", words))
}
