//! Reports and short queries in the way of replay, and an archive that needs 1.5 s for each answer. None of them holds
//! up a promotion.

mod short_queries;

use std::time::Duration;

use pgcm_system::clock;
use pgcm_testing::{equal, eventually, goal};

use crate::{
    docker::cluster::{Cluster, NODES, others},
    flowing_load,
};

pub(crate) async fn sql(cluster: &Cluster, node: &str, text: &str) -> String {
    let psql = ["runuser", "-u", "postgres", "--", "psql", "-XAtq", "-d", "postgres", "-c", text];
    cluster.exec(node, &psql).await.done().trim().to_owned()
}

/// Starts a report on each standby, and alters its table on the `primary`. Returns the standbys.
async fn obstruct(cluster: &Cluster, primary: &str) -> Vec<&'static str> {
    sql(cluster, primary, "create table if not exists shelf (item int)").await;
    let standbys = others(primary);
    for standby in &standbys {
        returns(cluster, standby, "select to_regclass('shelf') is not null", "t").await;
        let report = "runuser -u postgres -- psql -X -d postgres -c 'set application_name = report; begin; \
                      select count(*) from shelf; select pg_sleep(3600)' > /dev/null 2>&1 &";
        cluster.shell(standby, report).await;
        returns(cluster, standby, REPORTS, "1").await;
    }
    sql(cluster, primary, "alter table shelf alter item set default 1").await;
    standbys
}

/// How many reports run.
const REPORTS: &str = "select count(*) from pg_stat_activity \
                       where application_name = 'report' and wait_event = 'PgSleep'";

/// Waits until `query` on `node` returns `expected`.
pub(crate) async fn returns(cluster: &Cluster, node: &str, query: &str, expected: &str) {
    eventually(&format!("{expected:?} on {node} for: {query}"), || async {
        equal(sql(cluster, node, query).await, expected)
    })
    .await;
}

const END_REPORTS: &str =
    "select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'report'";

/// Postgres itself never ends a report then, so a promotion that waited for one would wait for ever.
const OBSTACLES: [&str; 3] = [
    "alter system set restore_command = 'sleep 1.5; false'",
    "alter system set max_standby_streaming_delay = -1",
    "select pg_reload_conf()",
];

/// The script that removes all obstacles from a node.
fn without_obstacles() -> String {
    format!(
        "runuser -u postgres -- psql -X -d postgres -c \"{END_REPORTS}\" -c 'alter system reset restore_command' \
         -c 'alter system reset max_standby_streaming_delay' -c 'select pg_reload_conf()'"
    )
}

#[tokio::test]
async fn reports_and_a_slow_archive_hold_up_no_failover() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    let _obstacles = NODES.map(|node| cluster.afterwards(node, &without_obstacles()));
    for node in NODES {
        for statement in OBSTACLES {
            sql(&cluster, node, statement).await;
        }
        returns(&cluster, node, "show max_standby_streaming_delay", "-1").await;
        // The agent switches it off at its next monitor.
        returns(&cluster, node, "show restore_command", "").await;
    }
    cluster.may_fail_over().await;
    let standbys = obstruct(&cluster, primary).await;
    let load = flowing_load(&cluster).await;
    let since = clock::unix_ms();
    let report = cluster.fails_over(&[]).await;
    let seen = load.stop_without_errors("planned").await;
    cluster.resumed_without_expiry(since).await;
    let what = "longest wait in a planned failover with reports and a slow archive";
    goal(what, seen.longest_wait, Duration::from_secs(2));
    let ended = report["terminated"].as_array().unwrap();
    assert_eq!(ended.len(), 1, "{report}");
    assert_eq!(ended[0]["application"], "report", "{report}");
    let new = cluster.primary().await;
    for standby in standbys {
        returns(&cluster, standby, REPORTS, if standby == new { "0" } else { "1" }).await;
        sql(&cluster, standby, END_REPORTS).await;
    }
    cluster.becomes_whole().await;

    cluster.may_fail_over().await;
    let standbys = obstruct(&cluster, new).await;
    let load = flowing_load(&cluster).await;
    cluster.kill_postmaster(new).await;
    load.flows().await;
    let seen = load.stop_and_print("postmaster killed").await;
    let what = "time without commits after the postmaster died, with reports and a slow archive";
    goal(what, seen.longest_gap(), Duration::from_secs(5));
    for standby in standbys {
        sql(&cluster, standby, END_REPORTS).await;
    }
    assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
    cluster.becomes_whole().await;
}
