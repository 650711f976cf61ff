//! A promotion, and a primary that stops waiting for a standby, rely only on claims that no other CIB can replace.

use std::fs;

use pgcm_pacemaker::xml::Element;
use pgcm_testing::{blocking::eventually, equal};

use super::{action::SHORT, cluster::Cluster};

/// What Pacemaker compares when nodes join.
fn version(cib: &str) -> [u32; 2] {
    let root = Element::parse(cib).expect("a CIB");
    ["admin_epoch", "epoch"].map(|name| root.attribute(name).parse().expect("a number"))
}

fn cib(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.path("cib.xml")).expect("a CIB")
}

/// The CIB of a node that is cut off now. It makes many changes, and its agent has just raised `admin_epoch`.
fn cut_off(cluster: &Cluster) -> String {
    let cib = cib(cluster);
    let [admin_epoch, epoch] = version(&cib);
    let raised = format!("admin_epoch=\"{}\"", admin_epoch + 1);
    let cib = cib.replace(&format!("admin_epoch=\"{admin_epoch}\""), &raised);
    cib.replace(&format!(" epoch=\"{epoch}\""), &format!(" epoch=\"{}\"", epoch + 1000))
}

/// A node with the CIB `theirs` joins.
fn join(cluster: &Cluster, theirs: &str) {
    if version(theirs) > version(&cib(cluster)) {
        fs::write(cluster.path("cib.xml"), theirs).expect("written");
    }
    cluster.forget_transient_attributes();
}

/// Starts `node`, and lets Pacemaker try to promote it, whatever its score was.
fn is_refused(cluster: &Cluster, node: &str) {
    cluster.act(node, "start").with(0);
    cluster.set_attribute(node, "master-Postgresql", "100");
    cluster.act(node, "promote").with(1).reason_says("may lack acknowledged commits");
    assert_eq!(cluster.sql(node, "select pg_is_in_recovery()"), "t");
}

#[test]
fn a_candidate_that_is_cut_off_begins_no_timeline() {
    let cluster = Cluster::pair();
    cluster.act("pg01", "demote").with(0);
    // The others never receive the changes of pg02.
    let theirs = cib(&cluster);
    let files = ["cib-of-pg01", "cib-of-pg03"].map(|name| cluster.path(name));
    files.iter().for_each(|file| fs::write(file, &theirs).expect("written"));
    cluster.act_within("pg02", "promote", SHORT).with(1).reason_says("have the same claims");
    assert_eq!(cluster.value("pg01", "Postgresql-data-status"), "DISCONNECT");
    assert!(!cluster.data("pg02").join("pg_wal/00000003.history").exists());

    files.iter().for_each(|file| fs::remove_file(file).expect("removed"));
    fs::write(cluster.path("cib.xml"), theirs).expect("written");
    cluster.act("pg01", "promote").with(0);
    cluster.follows_in_sync("pg01", "pg02");
    cluster.sql("pg01", "create table both_have_it ()");
}

#[test]
fn a_standby_that_was_cut_off_does_not_bring_its_claim_back() {
    let cluster = Cluster::pair();
    let old = cut_off(&cluster);
    cluster.lose_standby("pg02");
    cluster.leaves("pg02", "down");
    cluster.lets_go();
    // Without a change of the configuration, Pacemaker would not write the new value to disk.
    let property = format!("name=\"pgcm-claims-epoch\" value=\"{}\"", version(&cib(&cluster))[0]);
    assert!(cib(&cluster).contains(&property), "{}", cib(&cluster));
    cluster.sql("pg01", "create table only_on_pg01 ()");
    cluster.crash("pg01");
    join(&cluster, &old);
    is_refused(&cluster, "pg02");
}

#[test]
fn a_node_that_is_still_joining_gets_the_raised_epoch_only_with_the_same_claims() {
    let cluster = Cluster::pair();
    let checked =
        cib(&cluster).replace("validate-with=\"none\"", "validate-with=\"pacemaker-3.0\"");
    fs::write(cluster.path("cib.xml"), checked).expect("written");
    cluster.set_permanent("pg03", "Postgresql-note", "it's \"quoted\"");
    let old = cib(&cluster);
    cluster.lose_standby("pg02");
    cluster.leaves("pg02", "down");
    // The first time there is no earlier mark.
    for round in 1..=2 {
        cluster.set_permanent("pg02", "Postgresql-data-status", "DISCONNECT");
        cluster.set_permanent("pg03", "Postgresql-data-status", "DISCONNECT");
        let same = cib(&cluster);
        let before = version(&same)[0];
        let joining = [
            (old.clone(), 0),
            (same.replace("\"DISCONNECT\"", "\"STREAMING|SYNC\""), before),
            (same.replace("name=\"Postgresql-note\"", "name=\"other\""), before),
            (same.replacen("<nvpair id=\"nodes-", "<nvpair id=\"more\" name=\"Postgresql-quorum\" value=\"1\"/><nvpair id=\"nodes-", 1), before),
            (same, before + 2),
        ];
        let file = |number: usize| cluster.path(&format!("joining-{number}.xml"));
        for (number, (text, _)) in joining.iter().enumerate() {
            fs::write(file(number), text).expect("written");
        }
        cluster.lets_go();
        assert_eq!(version(&cib(&cluster))[0], 2 * round);
        for (number, (_, expected)) in joining.iter().enumerate() {
            let text = fs::read_to_string(file(number)).expect("a CIB");
            assert_eq!(version(&text)[0], *expected, "{number} in round {round}: {text}");
        }
        assert_eq!(cib(&cluster).matches("pgcm-claims-epoch").count(), 1);
        // Commits wait for pg02 again, and the configuration changes.
        let settings = cluster.data("pg01").join("pgcm.conf");
        let text = fs::read_to_string(&settings).expect("settings");
        let waits = text
            .replace("synchronous_standby_names = ''", "synchronous_standby_names = '\"pg02\"'");
        fs::write(settings, waits).expect("written");
        cluster.sql("pg01", "select pg_reload_conf()");
        eventually("commits wait", || {
            equal(cluster.sql("pg01", "show synchronous_standby_names"), "\"pg02\"")
        });
        cluster.set_permanent("pg03", "round", &round.to_string());
    }
}

#[test]
fn a_primary_that_was_cut_off_does_not_bring_its_claim_back() {
    let cluster = Cluster::pair();
    let old = cut_off(&cluster);
    cluster.crash("pg01");
    cluster.leaves("pg01", "down");
    cluster.act("pg02", "promote").with(0);
    cluster.sql("pg02", "create table only_on_pg02 ()");
    cluster.crash("pg02");
    join(&cluster, &old);
    is_refused(&cluster, "pg01");
    cluster.act("pg02", "start").with(0);
    cluster.act("pg02", "promote").with(0);
    cluster.sql("pg02", "select from only_on_pg02");
}

#[test]
fn of_two_nodes_the_standby_takes_over_once_the_primary_is_fenced_and_only_with_quorum() {
    let cluster = Cluster::pair();
    cluster.remove_node("pg03");
    cluster.crash("pg01");
    cluster.leaves("pg01", "member");
    cluster.act_within("pg02", "promote", SHORT).with(1).reason_says("not fenced");
    cluster.leaves("pg01", "down");
    fs::write(cluster.path("quorum"), "0").expect("written");
    cluster.act_within("pg02", "promote", SHORT).with(1).reason_says("no quorum");
    assert_eq!(version(&cib(&cluster))[0], 0, "this CIB must not win");
    fs::remove_file(cluster.path("quorum")).expect("removed");
    cluster.act("pg02", "promote").with(0);
}

#[test]
fn if_cibadmin_cannot_ask_other_nodes_their_controllers_confirm_the_claims() {
    let cluster = Cluster::pair();
    cluster.act("pg01", "demote").with(0);
    fs::write(cluster.path("no-node-option"), "").expect("written");
    let silent = ["cib-of-pg01", "cib-of-pg03"].map(|name| cluster.path(name));
    silent.iter().for_each(|file| fs::write(file, "").expect("written"));
    cluster.act_within("pg02", "promote", SHORT).with(1);
    fs::remove_file(&silent[1]).expect("removed");
    cluster.act("pg02", "promote").with(0);
}
