//! What supervise's user may do to the cluster, beyond pgcm.

use pgcm_testing::Says;

use crate::docker::cluster::Cluster;

/// As whoever is `postgres` can: supervise, which that user may write into, is in group haclient.
const AS_SUPERVISE: &str = "setpriv --reuid=postgres --regid=postgres --groups=haclient";

#[tokio::test]
async fn the_user_of_supervise_can_start_nothing_through_pacemaker() {
    let cluster = Cluster::whole().await;
    let run = async |command: &str| {
        cluster.try_shell("pg01", &format!("{AS_SUPERVISE} {command} 2>&1")).await
    };
    let dummy = "<primitive id='dummy' class='ocf' provider='heartbeat' type='Dummy'/>";
    let refused = run(&format!("cibadmin --create --scope resources --xml-text \"{dummy}\"")).await;
    assert!(refused.text().says("Permission denied"), "{}", refused.text());
    // What a planned failover needs.
    let constraint = "<rsc_location id='dummy-ban' rsc='Postgresql' node='none' score='0'/>";
    let create = format!("cibadmin --create --scope constraints --xml-text \"{constraint}\"");
    run(&create).await.done();
    run(&format!("cibadmin --delete --xml-text \"{constraint}\"")).await.done();
    run("crm_mon -1").await.done();
}
