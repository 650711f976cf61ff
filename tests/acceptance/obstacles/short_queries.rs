//! A reader on the target whose queries are short, but never stop. With both cluster managers.

use super::*;

#[tokio::test]
async fn a_series_of_short_queries_holds_up_no_failover() {
    let cluster = Cluster::whole().await;
    cluster.may_fail_over().await;
    let (primary, target) = (cluster.primary().await, &*cluster.next_primary().await);
    sql(&cluster, primary, "create table if not exists shelf (item int)").await;
    returns(&cluster, target, "select to_regclass('shelf') is not null", "t").await;
    let load = flowing_load(&cluster).await;
    let reader = "runuser -u postgres -- psql -X -d postgres -c 'set application_name = report' -c 'do $$ begin \
                  loop perform from shelf; perform pg_sleep(0.2); commit; end loop; end $$' > /dev/null 2>&1 &";
    let _obstacles = cluster.afterwards(target, &without_obstacles());
    for statement in &OBSTACLES[1..] {
        sql(&cluster, target, statement).await;
    }
    cluster.shell(target, reader).await;
    returns(&cluster, target, REPORTS, "1").await;
    // The replay waits for one query at each of these locks.
    let locks = "do $$ begin for n in 1..1000 loop
                     set local synchronous_commit = off; lock shelf; commit;
                 end loop; end $$";
    sql(&cluster, primary, locks).await;
    let since = clock::unix_ms();
    let report = cluster.fails_over(&[]).await;
    let seen = load.stop_without_errors("short queries").await;
    cluster.resumed_without_expiry(since).await;
    goal(
        "longest wait in a failover with short queries",
        seen.longest_wait,
        Duration::from_secs(3),
    );
    let ended = report["terminated"].as_array().unwrap().iter().map(|it| &it["application"]);
    assert_eq!(Vec::from_iter(ended), ["report"], "{report}");
    cluster.becomes_whole().await;
}
