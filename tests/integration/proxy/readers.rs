//! The shipped pool for clients that only read.

use pgcm::model::cluster::{CLUSTER, ClusterView, Primary};
use pgcm_postgres::standby::Standby;

use super::*;
use crate::support::stage::standby;

/// Publishes a cluster with the primary [`ONE`] and two standbys, of which `readers` are fit for reading.
async fn publish_readers(etcd: &Store, readers: &[&str], replay_lag_bytes: u64) {
    let at = |(name, address): (&str, &str)| Standby {
        address: address.parse().ok(),
        replay_lag_bytes,
        ..standby(name, "async")
    };
    let standbys = [("pg02", "127.0.0.12"), ("pg03", "127.0.0.13")].map(at).to_vec();
    let primary = Primary { name: "pg01".to_owned(), address: ONE.parse().unwrap(), timeline: 1 };
    let readers = readers.iter().map(|&name| name.to_owned()).collect();
    let view = ClusterView { readers, ..ClusterView::new(primary, standbys) };
    put(etcd, CLUSTER, &serde_json::to_string(&view).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_follow_the_standbys_that_keep_up_and_lag_alone_causes_no_reload() {
    let mut world = world(POLL).await;
    let shipped = include_str!("../../../config/pgbouncer.ini.template");
    let pools: Vec<_> = shipped.lines().filter(|line| line.starts_with("app")).collect();
    write_template(&world.pgbouncer, &format!("[databases]\n{}\n", pools.join("\n")));
    for (readers, expected) in [
        (&["pg02", "pg03"][..], "127.0.0.12,127.0.0.13"),
        (&["pg03"], "127.0.0.13"),
        (&[], ONE),
        (&["pg02"], "127.0.0.12"),
    ] {
        publish_readers(&world.etcd, readers, 0).await;
        eventually(expected, async || {
            let shown = world.pgbouncer.databases().await;
            let pool = shown.into_iter().find(|database| database.name == "app_ro");
            equal(pool.and_then(|pool| pool.host).unwrap_or_default(), expected)
        })
        .await;
        assert_eq!(world.host().await, ONE);
        world.until("it is proven", |state| state.proven).await;
        let reloads = world.reload_count();
        let begun = world.state.borrow().proven_unix_ms;
        publish_readers(&world.etcd, readers, 1 << 30).await;
        world.until("more looks", |state| state.proven_unix_ms > begun + 500).await;
        assert_eq!(world.reload_count(), reloads, "{expected}");
    }
}
