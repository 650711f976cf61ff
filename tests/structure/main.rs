//! What the tree promises, see ARCHITECTURE.md.

mod floors;
mod rooms;
mod source;

use std::{collections::BTreeSet, process::Command};

/// The names of all packages that `package` is built from, without what only its tests need.
#[expect(clippy::disallowed_methods, reason = "tests start real programs")]
fn built_from(package: &str) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(env!("CARGO_MANIFEST_DIR"));
    cargo.args([
        "tree",
        "--locked",
        "--offline",
        "--edges=normal,build",
        "--prefix=none",
        "--format={p}",
    ]);
    let output = cargo.args(["--package", package]).output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).expect("UTF-8");
    tree.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

/// It runs as root, every second: no server, no etcd, no TLS, no gRPC.
#[test]
fn the_resource_agent_contains_nothing_that_talks_to_the_network() {
    let agent = built_from("pgcm-resource-agent");
    assert!(agent.contains("pgcm-postgres") && agent.contains("tokio-postgres"), "{agent:?}");
    let forbidden = [
        "tonic",
        "axum",
        "hyper",
        "h2",
        "rustls",
        "ring",
        "etcd-client",
        "prost",
        "pgsql-cluster-manager",
    ];
    let found: Vec<_> = forbidden.iter().filter(|name| agent.contains(**name)).collect();
    assert!(found.is_empty(), "{found:?}");
    assert!(built_from("pgsql-cluster-manager").contains("tonic"), "the names are right");
}

#[test]
fn postgres_and_pacemaker_do_not_know_each_other() {
    assert!(!built_from("pgcm-postgres").contains("pgcm-pacemaker"));
    assert!(!built_from("pgcm-pacemaker").contains("pgcm-postgres"));
    assert!(!built_from("pgcm-system").iter().any(|name| name.starts_with("pgcm-p")));
}

/// A pipe in place of a file would hold up the caller, and a device would fill the memory.
#[test]
fn only_one_module_reads_files_that_may_be_something_else() {
    let reads = |line: &str| {
        ["fs::read(", "fs::read_to_string("].iter().any(|it| line.contains(it))
            && !["/proc/", "(table)", "/etc/group"].iter().any(|it| line.contains(it))
    };
    let files = ["src", "crates", "resource-agents"].map(source::below).concat();
    assert_eq!(source::lines(&files, reads), [""; 0], "use pgcm_system::files::read");
}

/// A message is for people. Whoever rewords one must not change what pgcm does.
#[test]
fn no_code_reads_the_text_of_a_finding() {
    let reads = |line: &str| {
        let methods = ["contains", "starts_with", "ends_with", "replace", "split", "find"];
        ["message", "remedy"]
            .iter()
            .any(|field| methods.iter().any(|it| line.contains(&format!(".{field}.{it}"))))
    };
    assert_eq!(source::lines(&source::below("src"), reads), [""; 0], "decide by its check");
}
