//! Turns what Patroni says about its members into an [`Observation`].

use pgcm_postgres::standby::Standby;

use crate::{
    manager::{
        Cascade,
        patroni::{
            answers::{self, Cluster, Dynamic},
            leader_lock, obstacles,
            values::{integer, is_true},
        },
    },
    model::{Member, Observation, WithoutRequest, observation::Quorum},
};

/// The members that hold the leader lock. There is at most one.
pub(super) fn leaders(cluster: &Cluster) -> Vec<String> {
    Vec::from_iter(cluster.leader().map(|member| member.name.clone()))
}

/// Whether the leader follows a primary in another cluster (`standby_cluster` in Patroni's configuration).
pub(super) fn is_standby_cluster(cluster: &Cluster) -> bool {
    cluster.members.iter().any(|member| member.role == "standby_leader")
}

/// Whether Patroni runs Postgres there.
pub(super) fn runs(member: &answers::Member) -> bool {
    matches!(member.state.as_str(), "running" | "streaming" | "in archive recovery")
}

/// What pgcm needs from Patroni's answer.
///
/// Patroni does not say whether it reached its store just now. A node that is cut off cannot publish, because that
/// needs etcd, and Patroni demotes it.
pub(super) fn observation(cluster: &Cluster, dynamic: &Dynamic) -> Observation {
    let promoted = leaders(cluster);
    let is_synchronous = dynamic.is_synchronous();
    Observation {
        quorum: Quorum::Present,
        without_request: if promoted.is_empty() {
            WithoutRequest::NoPrimary
        } else {
            WithoutRequest::Stays
        },
        promoted,
        is_standby_cluster: is_standby_cluster(cluster),
        promoting: None,
        leader_lock: leader_lock::of(cluster, dynamic),
        lag_limit: (!is_synchronous).then(|| dynamic.lag_limit()),
        members: cluster.members.iter().map(|it| member(cluster, it, dynamic)).collect(),
    }
}

/// The standby that `member` streams from. `None` if it streams from the leader.
fn upstream<'a>(cluster: &'a Cluster, member: &answers::Member) -> Option<&'a str> {
    // Patroni takes the leader if no member has that name.
    let named = cluster.members.iter().find(|it| member.tags.replicatefrom == it.name)?;
    let is_standby =
        [named, member].iter().all(|it| it.role != "leader") && !member.tags.forbid_streaming();
    (is_standby && named.name != member.name).then_some(named.name.as_str())
}

/// The running standbys that stream from another one.
pub(super) fn cascades(cluster: &Cluster) -> Vec<Cascade> {
    let cascade = |member: &answers::Member| {
        let upstream = upstream(cluster, member).filter(|_| runs(member))?.to_owned();
        let standby = Standby {
            name: member.name.clone(),
            address: member.host.parse().ok(),
            state: member.state.clone(),
            sync_state: "async".to_owned(),
            replay_lag_bytes: member.lag.as_u64().unwrap_or(0),
        };
        Some(Cascade { upstream, standby, replayed: None })
    };
    cluster.members.iter().filter_map(cascade).collect()
}

fn member(cluster: &Cluster, member: &answers::Member, dynamic: &Dynamic) -> Member {
    let (runs, is_synchronous) = (runs(member), dynamic.is_synchronous());
    let is_other = |it: &&answers::Member| it.name != member.name;
    let primary = cluster.leader().filter(is_other);
    // `is_never_synchronous` is about the time after the next move, so the site of the next primary counts.
    let successor =
        cluster.members.iter().find(|it| it.is_synchronous()).or(primary).filter(is_other);
    let may_be_chosen =
        runs && member.tags.against_promotion().is_none() && dynamic.may_choose(member, primary);
    Member {
        name: member.name.clone(),
        address: None,
        port: member.port,
        online: true,
        is_lost: false,
        runs_postgres: runs,
        is_stopped: !runs,
        is_potential: is_synchronous && member.role == "replica" && may_be_chosen,
        // Just after the mode was switched off, it can still have the role of a synchronous one.
        is_asynchronous: !is_synchronous && !member.role.ends_with("leader") && may_be_chosen,
        is_never_synchronous: !dynamic.may_choose(member, successor),
        is_reserved: is_true(&member.tags.noloadbalance),
        is_detached: member.role != "leader" && member.tags.forbid_streaming(),
        priority: integer(&member.tags.failover_priority).unwrap_or(Member::PRIORITY),
        unfit: obstacles::unfit(member)
            .or_else(|| Some(obstacles::cascades(&member.name, upstream(cluster, member)?)))
            .or_else(|| {
                (!dynamic.accepts_site(member, primary))
                    .then(|| obstacles::other_site(&member.name))
            }),
    }
}
