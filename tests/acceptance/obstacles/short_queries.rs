//! Readers on the target whose queries are short, but never stop. With both cluster managers.

use super::*;
use crate::{docker::cluster::Afterwards, planned::kill_failover};

/// Starts the readers on `target`, and lets its replay wait for them thousands of times.
async fn slow_down<'a>(cluster: &'a Cluster, target: &'a str) -> Afterwards<'a> {
    let primary = cluster.primary().await;
    sql(cluster, primary, "create table if not exists shelf (item int)").await;
    returns(cluster, target, "select to_regclass('shelf') is not null", "t").await;
    let obstacles = cluster.afterwards(target, &without_obstacles());
    for statement in &OBSTACLES[1..] {
        sql(cluster, target, statement).await;
    }
    // Between two queries of a single reader, the replay could run to its end.
    for seconds in [0.1, 0.13] {
        let reader = format!(
            "runuser -u postgres -- psql -X -d postgres -c 'set application_name = report' -c 'do $$ begin \
             loop perform from shelf; perform pg_sleep({seconds}); commit; end loop; end $$' > /dev/null 2>&1 &"
        );
        cluster.shell(target, &reader).await;
    }
    returns(cluster, target, REPORTS, "2").await;
    let locks = "do $$ begin for n in 1..5000 loop
                     set local synchronous_commit = off; lock shelf; commit;
                 end loop; end $$";
    sql(cluster, primary, locks).await;
    obstacles
}

#[tokio::test]
async fn a_series_of_short_queries_holds_up_no_failover() {
    let cluster = Cluster::whole().await;
    cluster.may_fail_over().await;
    let (target, load) = (cluster.next_primary().await, flowing_load(&cluster).await);
    let _obstacles = slow_down(&cluster, &target).await;
    let since = clock::unix_ms();
    let report = cluster.fails_over(&[]).await;
    let seen = load.stop_without_errors("short queries").await;
    cluster.resumed_without_expiry(since).await;
    let what = "longest wait in a failover with short queries";
    goal(what, seen.longest_wait, Duration::from_secs(3));
    let ended = report["terminated"].as_array().unwrap();
    assert!(!ended.is_empty() && ended.iter().all(|it| it["application"] == "report"), "{report}");
    cluster.becomes_whole().await;
}

#[tokio::test]
async fn the_promotion_gets_past_short_queries_although_the_failover_is_killed() {
    let cluster = Cluster::whole().await;
    cluster.may_fail_over().await;
    let (target, load) = (cluster.next_primary().await, flowing_load(&cluster).await);
    let data = sql(&cluster, &target, "show data_directory").await;
    let _obstacles = slow_down(&cluster, &target).await;
    let asked = async {
        let wait = format!(
            "cd {data} && until [ -e promote ] || [ ! -e standby.signal ]; do sleep 0.01; done"
        );
        cluster.shell(&target, &wait).await;
    };
    kill_failover(&cluster, "", asked).await;
    returns(&cluster, &target, "select pg_is_in_recovery()", "f").await;
    load.flows().await;
    load.stop_without_errors("killed while short queries hold up the promotion").await;
    cluster.becomes_whole().await;
}
