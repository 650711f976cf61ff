//! What is found about the cluster as a whole: its primary, its quorum, and what Pacemaker would not do.

use super::*;
use crate::support::{etcd::put, stage::standby};

pub(super) async fn publish(etcd: &Store, primary: &str, standbys: Vec<Standby>) {
    let address = "127.0.0.1".parse().expect("an address");
    let view = ClusterView {
        system_identifier: "7".to_owned(),
        ..ClusterView::new(Primary { name: primary.to_owned(), address, timeline: 1 }, standbys)
    };
    put(etcd, CLUSTER, &serde_json::to_string(&view).expect("JSON")).await;
}

#[tokio::test]
async fn another_primary_than_the_published_one_refuses() {
    let server = start_postgres().await;
    let process = start_etcd().await;
    let etcd = process.client();
    for node in ["pg01", "pg02"] {
        let checks = checks_with(etcd.clone(), node, &server, scene(HEALTHY, &[]));
        publish(&etcd, "pg03", Vec::new()).await;
        let found = checks.findings(&terms("pg02")).await;
        let words = "pg01 is promoted, but pg03 is published";
        assert!(told(&found, "primary-disagreement", Refuse, words), "{node}: {found:?}");
        publish(&etcd, "pg01", Vec::new()).await;
        let found = checks.findings(&terms("pg02")).await;
        assert!(!has(&found, "primary-disagreement"), "{node}: {found:?}");
    }
}

#[tokio::test]
async fn without_a_named_target_it_is_the_synchronous_standby_or_whoever_cannot_tell() {
    // Too small a file system, as above: it refuses at the target, and warns elsewhere.
    let server = start_postgres_with(directory_in(Path::new("/dev/shm")), &[]).await;
    let process = start_etcd().await;
    let etcd = process.client();
    publish(&etcd, "pg01", vec![standby("pg02", "potential"), standby("pg03", "sync")]).await;
    let nobody = client("http://127.0.0.1:1", "/postgres");
    for (etcd, node, severity) in
        [(&etcd, "pg03", Refuse), (&etcd, "pg02", Warn), (&nobody, "pg02", Refuse)]
    {
        let checks = checks_with(etcd.clone(), node, &server, scene(HEALTHY, &[]));
        let open = MoveParameters { target: None, ..terms("") };
        eventually(&format!("{node}: {severity:?}"), async || {
            let found = checks.findings(&open).await;
            if told(&found, "disk-space", severity, "MB are free at") { Ok(()) } else { Err(found) }
        })
        .await;
    }
}

#[tokio::test]
async fn what_pacemaker_would_not_do_is_named_with_its_remedy() {
    let server = start_postgres().await;
    let maintenance = include_str!("../../data/crm_mon/maintenance/pgcm-trixie.xml");
    let failed = include_str!("../../data/crm_mon/failed-actions/pgcm-trixie.xml");
    let in_standby = include_str!("../../data/crm_mon/node-in-standby/pgcm-trixie.xml");
    let unfenced = HEALTHY.replace("stonith-enabled=\"true\"", "stonith-enabled=\"false\"");
    let no_device = HEALTHY.replace("\"stonith:", "\"ocf:");
    let without_quorum = HEALTHY.replace("-policy=\"freeze\"", "-policy=\"ignore\"");
    let failed_fencing = include_str!("../../data/crm_mon/standby-lost/pgcm-trixie.xml")
        .replace("\"success\"", "\"failed\"");
    let left_alone = HEALTHY.replace("managed=\"true\"", "managed=\"false\"");
    let event = "<fence_event target=\"pg03\" status=\"success\"/>";
    let history = format!("<fence_history>{event}</fence_history></pacemaker-result>");
    let fenced = HEALTHY.replace("</pacemaker-result>", &history);
    let ban = "<rsc_location id=\"cli-ban-msPostgresql-on-pg02\" rsc=\"msPostgresql\"/>";
    for (crm_mon, constraint, check, severity, words) in [
        (maintenance, "", "maintenance", Refuse, "--name maintenance-mode --delete"),
        (&left_alone, "", "maintenance", Refuse, "run: crm resource manage Postgresql"),
        (failed, "", "fail-count", Warn, "run: crm_resource --cleanup --node"),
        (in_standby, "", "nodes", Warn, "is in standby mode"),
        (&unfenced, "", "fencing", Warn, "a lost node may continue to accept writes"),
        (&no_device, "", "fencing", Warn, "no fencing device is started"),
        (HEALTHY, "", "fencing", Warn, "run: stonith_admin --reboot NODE"),
        (&failed_fencing, "", "fencing", Warn, "run: stonith_admin --cleanup --history pg03"),
        (&without_quorum, "", "no-quorum-policy", Warn, "no-quorum-policy --update stop"),
        (HEALTHY, ban, "constraints", Refuse, "@id='cli-ban-msPostgresql-on-pg02'"),
    ] {
        let view = PacemakerView::parse(crm_mon, "Postgresql").expect("recorded");
        let primary = view.promoted().first().map(|&node| node.to_owned()).expect("one");
        let checks = checks(&primary, &server, scene(crm_mon, &[constraint]));
        let found = checks.findings(&terms("pg02")).await;
        assert!(told(&found, check, severity, words), "{check}: {found:?}");
        let quiet = self::checks("pg01", &server, scene(&fenced, &[]));
        finds_no(&quiet, check).await;
    }
}

#[tokio::test]
async fn what_pins_the_primary_is_in_the_health_of_the_dcs_supervise_alone() {
    let server = start_postgres().await;
    let ban = "<rsc_location id=\"cli-ban-msPostgresql-on-pg02\" rsc=\"msPostgresql\"/>";
    let expired = "<rsc_location id=\"cli-prefer-msPostgresql\" rsc=\"msPostgresql\"><rule id=\"r\">\
                   <date_expression id=\"d\" operation=\"lt\" end=\"2001-01-01T00:00:00Z\"/></rule></rsc_location>";
    let constraints = async |node: &str, text: &str| {
        let found =
            component(&checks(node, &server, scene(HEALTHY, &[text])), "constraints").await?;
        Some((found.verdict, found.message))
    };
    let (verdict, message) = constraints("pg01", ban).await.expect("it is the DC");
    assert_eq!(verdict, Verdict::Degraded);
    assert!(message.contains("@id='cli-ban-msPostgresql-on-pg02'"), "{message}");
    for harmless in ["", expired] {
        let (verdict, message) = constraints("pg01", harmless).await.expect("it is the DC");
        assert_eq!(verdict, Verdict::Healthy, "{message}");
    }
    assert_eq!(constraints("pg02", ban).await, None);
}

#[tokio::test]
async fn a_cluster_without_one_primary_or_without_quorum_refuses() {
    let server = start_postgres().await;
    let cut_off = include_str!("../../data/crm_mon/no-quorum-minority/pgcm-trixie.xml");
    let nobody = HEALTHY.replace("role=\"Promoted\"", "role=\"Unpromoted\"");
    let two = HEALTHY.replace("role=\"Unpromoted\"", "role=\"Promoted\"");
    for (node, crm_mon, check, words) in [
        ("pg02", cut_off, "quorum", "start enough nodes first"),
        ("pg01", &nobody, "primary", "no node is promoted; look at: crm_mon"),
        ("pg01", &two, "primary", "are promoted at the same time; stop all but one of them"),
    ] {
        let checks = checks(node, &server, scene(crm_mon, &[]));
        let found = checks.findings(&terms("pg02")).await;
        assert!(told(&found, check, Refuse, words), "{check}: {found:?}");
    }
    let away = scene(include_str!("../../data/crm_mon/pacemaker-stopped/pgsql-trixie.xml"), &[]);
    away.set(|world| world.crm_mon.0 = 102);
    let found = checks("pg01", &server, away).findings(&terms("pg02")).await;
    assert!(told(&found, "pacemaker", Refuse, "look there at: crm_mon"), "{found:?}");
}
