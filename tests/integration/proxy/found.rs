//! What the nodes say about the primary, while etcd names another one.

use pgcm::model::{ClusterView, Primary};

use super::*;

const THREE: &str = "127.0.0.13";

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_the_timeline_of_the_published_primary_is_followed_until_another_one_is_published()
 {
    let world = world(POLL).await;
    publish_with(&world.etcd, ("pg01", ONE, 6), &[("pg02", TWO)]).await;
    world.switch.token().cancel();
    let options = proxy_options(&world.pgbouncer, POLL);
    eventually("the first proxy ends", async || {
        world.task.is_finished().then_some(()).ok_or("it runs")
    })
    .await;
    let mut proxy = Proxy::new(options, Arc::clone(&world.etcd), SharedGate::default(), discard());
    let link = proxy.keep_route("app01".to_owned(), watch::channel([127, 0, 0, 1].into()).1);
    let (follower, stop) = (proxy.follower(), CancellationToken::new());
    tokio::spawn(proxy.run(stop));
    let view: ClusterView =
        eventually("the view is followed", async || link.followed.borrow().clone().ok_or("none"))
            .await;

    let leader = Primary { name: "pg02".to_owned(), address: TWO.parse().unwrap(), timeline: 6 };
    link.found.send_replace(Some(view.after_promotion(leader)));
    follower.follow(TWO.parse().unwrap(), hang_limit()).await.unwrap();
    // The primary of before only refreshes its view.
    let mut refreshed = serde_json::to_value(&view).unwrap();
    refreshed["observed_at"] = "2026-01-01T00:01:00Z".into();
    put(&world.etcd, "/cluster", &refreshed.to_string()).await;
    follower.follow(ONE.parse().unwrap(), 5 * POLL).await.unwrap_err();
    assert_eq!(world.host().await, TWO);

    publish(&world.etcd, "pg03", THREE, 6).await;
    follower.follow(THREE.parse().unwrap(), hang_limit()).await.unwrap();
    assert_eq!((world.host().await, link.found.borrow().clone()), (THREE.to_owned(), None));
}
