//! The configurations for Pacemaker in the documents, read by the tools that they are for.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
};

use super::cluster::{Cluster, command, run_program, text};

const MANUAL: &str = include_str!("../../../../docs/guides/set-up-pacemaker.md");

/// The block of `page` that contains `word`, without the lines that begin with `only_in_a_cluster`.
fn block(page: &str, word: &str, only_in_a_cluster: &str) -> String {
    let mut blocks = page.split("\n```").skip(1).step_by(2);
    let block = blocks.find(|block| block.contains(word)).expect("a block");
    // The rest of the first line is the language.
    let lines = block.lines().skip(1).filter(|line| !line.starts_with(only_in_a_cluster));
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Runs a block in the cluster's directory. Tools read and write `cib` instead of asking a cluster.
fn paste(cluster: &Cluster, block: &str, cib: Option<&Path>) {
    let directory = cluster.path("");
    let mut shell = command("bash");
    shell.args(["-euc", &block.replace("/root/", &format!("{}/", text(&directory)))]);
    shell.current_dir(&directory).env("HOME", &directory);
    shell.envs(cib.map(|cib| ("CIB_file", cib)));
    let Output { status, stderr, .. } = shell.output().expect("bash");
    let said = String::from_utf8_lossy(&stderr);
    assert!(status.success() && !said.contains("deprecated"), "{said}");
}

/// Both tools ask the agent for its meta-data, so it must be installed.
fn install(cluster: &Cluster) {
    let agent = Path::new("/usr/lib/ocf/resource.d/pgcm/pgsql");
    fs::create_dir_all(agent.parent().expect("a directory")).expect("created");
    // Another test may be running the installed one.
    let own = agent.with_file_name(format!(".{}", std::process::id()));
    cluster.copy(Path::new(env!("CARGO_BIN_EXE_pgcm-pgsql")), &own);
    fs::rename(own, agent).expect("renamed");
    for program in ["/usr/sbin/crm", "/usr/sbin/pcs", "/usr/sbin/fence_ipmilan"] {
        assert!(Path::new(program).exists(), "this test needs {program}");
    }
}

fn new_cib(cluster: &Cluster, name: &str) -> PathBuf {
    let path = cluster.path(name);
    fs::write(&path, run_program("cibadmin", &["--empty"])).expect("written");
    path
}

/// Asserts that the promotable clone has all of its options, and the primitive none of them.
#[track_caller]
fn is_complete(cib: &Path) {
    let found = |xpath: &str| {
        let mut query = command("cibadmin");
        query.env("CIB_file", cib).args(["--query", "--xpath", xpath]);
        query.output().expect("cibadmin").status.success()
    };
    for option in [
        "promotable",
        "promoted-max",
        "promoted-node-max",
        "clone-max",
        "clone-node-max",
        "notify",
        "interleave",
    ] {
        assert!(found(&format!("//clone/meta_attributes/nvpair[@name='{option}']")), "{option}");
    }
    assert!(!found("//primitive/meta_attributes"));
    assert!(found("//primitive[@type='pgsql']/operations/op[@on-fail='demote']"));
    for node in ["pg01", "pg02", "pg03"] {
        assert!(found(&format!("//primitive[@id='fence-{node}']")), "{node} has a fencing device");
        assert!(found(&format!("//rsc_location[@rsc='fence-{node}']")), "{node} fences itself");
    }
    run_program("crm_verify", &["--xml-file", &text(cib)]);
}

#[test]
fn crmsh_reads_the_manual() {
    let cluster = Cluster::new();
    install(&cluster);
    let cib = new_cib(&cluster, "crm.xml");
    paste(&cluster, &block(MANUAL, "primitive fence-", "until crm_mon"), Some(&cib));
    paste(&cluster, &block(MANUAL, "primitive Postgresql", "#"), Some(&cib));
    is_complete(&cib);
}

#[test]
fn pcs_reads_the_manual() {
    let cluster = Cluster::new();
    install(&cluster);
    new_cib(&cluster, "before.cib");
    paste(&cluster, &block(MANUAL, "pcs -f", "pcs cluster cib"), None);
    is_complete(&cluster.path("after.cib"));
}
