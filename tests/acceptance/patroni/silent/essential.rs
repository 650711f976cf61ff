//! Each of the two fences once, for `make test`.

use super::*;

#[tokio::test]
async fn a_killed_patroni_costs_no_commit() {
    loses_nothing(&[KILL], BY_SUPERVISE).await;
}

#[tokio::test]
async fn without_supervise_and_etcd_the_proxies_keep_clients_away() {
    loses_nothing(&[STOP_SUPERVISE, FROM_ETCD, KILL], BY_PROXY).await;
}
