//! Replication over TLS, with certificates that contain DNS names but no addresses.

use std::{fs, path::PathBuf};

use pgcm_testing::blocking::eventually;

use super::{
    cluster::{Cluster, address, text},
    follows,
};

/// The certificates that all nodes trust.
fn trusted(cluster: &Cluster) -> PathBuf {
    cluster.path("trusted.pem")
}

/// Gives `node` a new certificate for its own name.
fn certify(cluster: &Cluster, node: &str) {
    let path = |file| text(&cluster.data(node).join(file));
    let (key, certificate) = (path("server.key"), path("server.crt"));
    let subject = format!("/CN={node}");
    let name = format!("subjectAltName=DNS:{node}.db.example.net");
    let new =
        ["req", "-x509", "-nodes", "-newkey", "rsa:2048", "-subj", &subject, "-addext", &name];
    let files = ["-keyout", &key, "-out", &certificate];
    cluster.as_postgres("/usr/bin/openssl", &[&new[..], &files[..]].concat());
    let others = fs::read_to_string(trusted(cluster)).unwrap_or_default();
    let own = fs::read_to_string(certificate).expect("written");
    fs::write(trusted(cluster), others + &own).expect("written");
}

/// Copies pg01 to `node`, which then shows a certificate of its own.
fn add(cluster: &Cluster, node: &str) {
    cluster.add(node);
    certify(cluster, node);
    cluster.sql(node, "select pg_reload_conf()");
}

/// pg01 is the primary and pg02 its synchronous standby. No server accepts a connection without TLS.
fn pair() -> Cluster {
    let mut cluster = Cluster::new();
    let options = format!("sslmode=verify-full sslrootcert={}", text(&trusted(&cluster)));
    cluster.parameters.extend([
        ("primary_conninfo_opt", options),
        ("certificate_name", "%n.db.example.net".to_owned()),
        ("rewind", "true".to_owned()),
    ]);
    certify(&cluster, "pg01");
    cluster.configure("pg01", "ssl = on");
    let hba = cluster.data("pg01").join("pg_hba.conf");
    let old = fs::read_to_string(&hba).expect("made by initdb");
    fs::write(hba, old.replace("\nhost ", "\nhostssl ")).expect("written");
    cluster.start_primary();
    add(&cluster, "pg02");
    cluster.settle("pg01", "pg02");
    cluster
}

#[test]
fn nodes_verify_the_names_in_certificates_and_connect_to_addresses() {
    let cluster = pair();
    let other = [("OCF_RESKEY_certificate_name", "%n.example.org"), ("OCF_CHECK_LEVEL", "10")];
    let refused = cluster.act_with("pg02", "validate-all", &other).with(2);
    refused.reason_says("does not match host name");

    cluster.act("pg01", "demote").with(0).logged("agent.demote.proven");
    cluster.act("pg02", "promote").with(0);
    cluster.follows_in_sync("pg02", "pg01");

    cluster.halt("pg01");
    cluster.sql("pg02", "set synchronous_commit = local; create table only_here as select 1");
    cluster.crash("pg02");
    cluster.act("pg02", "stop").with(0);
    cluster.start_primary();
    cluster.act("pg02", "start").with(0);
    follows(&cluster, "pg01", "pg02");
    assert_eq!(cluster.sql("pg02", "select to_regclass('only_here') is null"), "t");
}

/// libpq needs a name for each address.
#[test]
fn a_standby_verifies_the_next_primary_too() {
    let cluster = pair();
    add(&cluster, "pg03");
    let both = format!("hostaddr='{},{}'", address("pg01"), address("pg02"));
    eventually("pg03 knows the next primary", || {
        for (node, code) in [("pg01", 8), ("pg02", 0), ("pg03", 0)] {
            cluster.act(node, "monitor").with(code);
        }
        cluster.sql("pg03", "show primary_conninfo").contains(&both)
    });
    cluster.demote_and_hide("pg01");
    cluster.streams("pg02", "pg03");
}
