//! The requirements of the OCF standard, checked with the standard's own programs and schemas.

use std::{fs, path::PathBuf, process::Output};

use pgcm_testing::Says;

use crate::cluster::{Cluster, command};

#[track_caller]
fn needs(file: &str, package: &str) -> PathBuf {
    let path = PathBuf::from(file);
    assert!(path.exists(), "this test needs {file} (Debian package {package})");
    path
}

/// The agent as an administrator installs it.
fn install(cluster: &Cluster) -> PathBuf {
    let entry = cluster.path("pgsql");
    fs::copy(env!("CARGO_BIN_EXE_pgcm-pgsql"), &entry).expect("copied");
    entry
}

#[test]
fn ocf_tester_passes() {
    let tester = needs("/usr/sbin/ocf-tester", "resource-agents");
    needs("/usr/bin/xmllint", "libxml2-utils");
    let cluster = Cluster::new();
    let entry = install(&cluster);
    let mut run = command(tester.to_str().expect("UTF-8"));
    cluster.as_pacemaker(&mut run, "pg01");
    run.env("OCF_ROOT", "/usr/lib/ocf").args(["-v", "-n", "Postgresql"]);
    let data = format!("pgdata={}", cluster.data("pg01").display());
    let Output { status, stdout, stderr } =
        run.args(["-o", &data]).arg(&entry).output().expect("ocf-tester runs");
    let said = String::from_utf8_lossy(&stdout) + String::from_utf8_lossy(&stderr);
    assert!(status.success(), "{status}\n{said}");
    assert!(said.says("passed all tests"), "{said}");
    // ocf-tester also succeeds if xmllint cannot apply a schema.
    assert!(!said.contains("* rc=") && !said.contains("validity error"), "{said}");
    assert!(said.says("Testing: promotion of promoted resource"), "{said}");
}

#[test]
fn meta_data_is_valid_by_the_schemas_of_ocf_1_0_and_1_1() {
    needs("/usr/bin/xmllint", "libxml2-utils");
    // The document itself declares what this version does not know.
    needs("/usr/share/resource-agents/ra-api-1.dtd", "resource-agents");
    let mut checks = vec![vec!["--valid", "--path", "/usr/share/resource-agents"]];
    // Pacemaker has the schema of OCF 1.1 since version 2.1.6. Debian 12 has an older one.
    let schema = "/usr/share/pacemaker/api/ocf-ra-1.1.rng";
    let release = fs::read_to_string("/etc/os-release").expect("a release");
    if !release.contains("VERSION_CODENAME=bookworm") {
        needs(schema, "pacemaker-common");
        checks.push(vec!["--relaxng", schema]);
    }
    let cluster = Cluster::new();
    let document = cluster.path("pgsql.xml");
    fs::write(&document, cluster.act("pg01", "meta-data").with(0).stdout).expect("written");
    for check in checks {
        let mut lint = command("xmllint");
        let output = lint.args(["--noout", "--nonet"]).args(&check).arg(&document).output();
        let Output { status, stderr, .. } = output.expect("xmllint runs");
        assert!(status.success(), "{check:?}: {}", String::from_utf8_lossy(&stderr));
    }
}

#[test]
fn the_tests_run_on_the_postgres_that_was_asked_for() {
    let cluster = Cluster::new();
    cluster.act("pg01", "start").with(0);
    let running = cluster.sql("pg01", "show server_version_num");
    let major =
        crate::cluster::bindir().parent().and_then(|dir| dir.file_name()).map(ToOwned::to_owned);
    let major = major.expect("a directory").into_string().expect("UTF-8");
    assert!(running.starts_with(&major), "{running} is not of {major}");
    if let Ok(wanted) = std::env::var("PGCM_TEST_POSTGRES") {
        assert_eq!(major, wanted);
    }
}

/// The agent logs what it does, and why it refuses. A full disk for that log must not change the exit code.
#[test]
fn a_log_on_a_full_disk_changes_no_answer() {
    let full = fs::OpenOptions::new().write(true).open("/dev/full").expect("there");
    let mut agent = command(env!("CARGO_BIN_EXE_pgcm-pgsql"));
    let status = agent.arg("nonsense").stderr(full).status().expect("it runs");
    assert_eq!(status.code(), Some(3), "as OCF has it: not implemented");
}
