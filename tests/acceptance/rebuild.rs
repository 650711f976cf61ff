//! `pgcm rebuild` next to writers.

use std::time::Duration;

use pgcm_testing::{Says, hang_limit};

use crate::{
    CLIENTS,
    docker::{
        cluster::{Cluster, NODES, has_patroni},
        load::Load,
    },
    unnoticed::run,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_streams_again_after_one_command_and_no_data_goes_without_consent() {
    let cluster = Cluster::whole().await;
    let (primary, next) = (cluster.primary().await, cluster.next_primary().await);
    let node = NODES.into_iter().find(|it| *it != primary && *it != next).unwrap();
    let rebuild = async |node: &str, flags: &[&str]| {
        let command = [&["pgcm", "rebuild"], flags].concat();
        let ended = cluster.exec_within(node, &command, 5 * hang_limit()).await;
        println!("{ended}");
        ended
    };
    let marks = async || run(&cluster, node, "find /var/lib/postgresql -name mark | wc -l").await;
    let load = Load::start_paced(&cluster, CLIENTS, Duration::from_millis(10)).await;
    let data = run(&cluster, node, "runuser -u postgres -- psql -XAtc 'SHOW data_directory'").await;
    let data = data.trim();
    // A file at the top of the directory would count as configuration, which a rebuild keeps.
    run(&cluster, node, &format!("runuser -u postgres -- touch {data}/global/mark")).await;

    let refused = rebuild(primary, &["--yes", "--delete-data"]).await;
    assert!(refused.status == 4 && refused.text().says("is the primary"));
    assert_eq!(rebuild(node, &["--dry-run"]).await.status, 0);
    assert_eq!(rebuild(node, &[]).await.status, 4, "nobody has answered");
    // Patroni cannot keep the old data.
    assert_eq!(rebuild(node, &["--yes"]).await.status, if has_patroni() { 4 } else { 0 });
    assert_eq!(marks().await.trim(), "1");

    if has_patroni() {
        assert_eq!(rebuild(node, &["--yes", "--delete-data"]).await.status, 0);
    } else {
        cluster.becomes_whole().await;
        run(&cluster, node, &format!("rm -r {data}.*; rm -rf {data} || rm -rf {data}")).await;
        assert_eq!(rebuild(node, &["--yes"]).await.status, 0);
    }
    assert_eq!(marks().await.trim(), "0");
    cluster.becomes_whole().await;
    let written = load.stop().await;
    assert_eq!((&written.errors[..], written.lost(&cluster).await), (&[][..], 0), "{written}");
}
