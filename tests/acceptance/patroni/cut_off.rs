//! A leader that is cut off, and comes back after it was replaced.

use pgcm_testing::eventually_within;

use crate::{
    docker::cluster::{Cluster, RECOVERY},
    firewall::{CONNECT, CUT_OFF},
    flowing_load,
};

pub(super) const FROM_ETCD: &str = "for chain in INPUT OUTPUT; do for way in --dport --sport; do
        iptables -w 10 -A $chain -p tcp $way 2379:2380 -j DROP || exit
    done; done";
/// What a leader is cut off from. In the second case clients still reach its Postgres.
const CUTS: [(&str, &str); 2] = [("everything", CUT_OFF), ("etcd", FROM_ETCD)];

#[tokio::test]
async fn a_leader_that_is_cut_off_gets_no_client_back() {
    for (what, cut) in CUTS {
        let cluster = Cluster::whole().await;
        let address = cluster.published_primary().await;
        let old = cluster.node_at(&address).await;
        let load = flowing_load(&cluster).await;
        let cut_off = cluster.afterwards(old, CONNECT);
        cluster.shell(old, cut).await;
        let replaced = format!("{old}, which is cut off from {what}, is replaced");
        eventually_within(RECOVERY, &replaced, || async {
            cluster.published_primary().await != address
        })
        .await;
        load.flows().await;
        let during = load.stop().await;
        let new = cluster.published_primary().await;
        // The old leader accepts no writes, so these clients would get an error there.
        let load = flowing_load(&cluster).await;
        drop(cut_off);
        cluster.becomes_whole().await;
        let after = load.stop().await;
        println!("{old} was cut off from {what}: {during}; when it came back: {after}");
        assert!(after.errors.is_empty(), "{:?}", after.errors);
        assert_eq!(cluster.published_primary().await, new);
        assert_eq!((during.lost(&cluster).await, after.lost(&cluster).await), (0, 0));
        assert_eq!(cluster.differs().await, None);
    }
}
