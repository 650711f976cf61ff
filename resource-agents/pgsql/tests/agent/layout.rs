//! Data directories with configuration, mount points, links and tablespaces.

use std::{
    fs,
    os::unix::{
        fs::{MetadataExt, chown, symlink},
        net::UnixListener,
    },
    process::Command,
};

use pgcm_testing::blocking::eventually;

use super::{
    cluster::{Cluster, chmod, command, run, text},
    full_disk::SmallDisk,
    process::as_postgres,
    rejoin::{diverged, rejoins},
};

/// As in Red Hat's layout, all configuration is in the data directory.
#[test]
fn a_rewound_node_keeps_its_own_configuration_keys_and_logs() {
    let mut cluster = diverged();
    cluster.parameters.insert("rewind", "true".to_owned());
    for node in ["pg01", "pg02"] {
        as_postgres(&format!(
            "cd {}; mkdir -p log conf.d; echo {node} > log/old.log; echo {node} > server.key
             echo \"cluster_name = '{node}'\" > conf.d/node.conf
             echo \"include_dir = 'conf.d'\" >> postgresql.conf",
            text(&cluster.data(node))
        ));
    }
    // patroni/patroni#781: pg_rewind refuses a socket where the primary has a file.
    as_postgres(&format!("echo > {}/.s.PGSQL.5432", text(&cluster.data("pg02"))));
    UnixListener::bind(cluster.data("pg01").join(".s.PGSQL.5432")).expect("a socket");
    // pg_rewind cannot write to these. The second one belongs to root, and its group may read it.
    protect_key(&cluster, "server.key");
    protect_key(&cluster, "root.key");
    let of_root = cluster.data("pg01").join("root.key");
    chown(&of_root, Some(0), None).expect("chown");
    chmod(&of_root, 0o640);
    // pg_rewind refuses a link where the primary has a file.
    let linked = cluster.path("elsewhere.crt");
    as_postgres(&format!(
        "echo pg01 > {linked}; ln -s {linked} {}/server.crt; echo pg02 > {}/server.crt",
        text(&cluster.data("pg01")),
        text(&cluster.data("pg02")),
        linked = text(&linked),
    ));
    cluster.act("pg01", "start").with(0);
    rejoins(&cluster);
    let data = cluster.data("pg01");
    for name in ["log/old.log", "server.key", "root.key", "server.crt"] {
        assert_eq!(fs::read_to_string(data.join(name)).expect("there").trim(), "pg01", "{name}");
    }
    assert!(data.join("server.crt").is_symlink());
    // Postgres refuses a key of its own user that the group may read.
    assert_eq!(fs::metadata(&of_root).expect("there").mode() & 0o777, 0o600);
    assert_eq!(cluster.sql("pg01", "show cluster_name"), "pg01");
}

/// Each node has a key of its own that only its owner can read, and nobody can write.
fn protect_key(cluster: &Cluster, name: &str) {
    for node in ["pg01", "pg02"] {
        let key = text(&cluster.data(node).join(name));
        as_postgres(&format!("echo {node} > {key}; chmod 400 {key}"));
    }
}

/// The commands that `pgcm status` shows for `node`, except the last: there is no Pacemaker here.
fn shown_commands(cluster: &Cluster, node: &str) -> Vec<String> {
    let note = cluster.path(&format!("{node}-state/pgcm-Postgresql.failure"));
    let note = fs::read_to_string(note).expect("a note");
    let note: serde_json::Value = serde_json::from_str(&note).expect("JSON");
    let commands = note["commands"].as_array().expect("commands").iter();
    let mut commands: Vec<String> =
        commands.map(|command| command.as_str().expect("text").to_owned()).collect();
    let last = commands.pop().expect("commands");
    assert!(last.starts_with("crm_resource --cleanup"), "{last}");
    commands
}

/// A shell that runs `commands` as root, in a directory that only root can enter, until one fails.
fn shell(cluster: &Cluster, commands: &[String]) -> Command {
    let home = cluster.path("home-of-root");
    fs::create_dir_all(&home).expect("created");
    chmod(&home, 0o700);
    let mut shell = command("sh");
    shell.args(["-ec", &commands.join("\n")]).current_dir(home);
    shell
}

fn run_shown_commands(cluster: &Cluster, node: &str) -> Vec<String> {
    let commands = shown_commands(cluster, node);
    run(shell(cluster, &commands));
    commands
}

#[test]
fn the_shown_commands_rebuild_a_node_with_a_mount_point_links_and_a_tablespace() {
    let disk = SmallDisk::empty();
    let cluster = Cluster::new();
    let place = |name: &str| text(&cluster.path(name));
    cluster.start_primary();
    as_postgres(&format!("mkdir {} {} {}", place("fast-1"), place("fast-2"), place("wal")));
    cluster.sql("pg01", &format!("create tablespace fast location '{}'", place("fast-1")));
    cluster.sql("pg01", "create table t tablespace fast as select 1");

    // The data directory of pg02 is the mount point itself.
    disk.give_to_postgres();
    symlink("/small", cluster.data("pg02")).expect("linked");
    let (map, wal) = (
        format!("-T{}={}", place("fast-1"), place("fast-2")),
        format!("--waldir={}", place("wal")),
    );
    cluster.back_up("pg02", &[&map, &wal]);
    cluster.own_configuration("pg02");
    cluster.configure("pg02", "cluster_name = 'pg02'");
    cluster.act("pg02", "start").with(0);
    cluster.settle("pg01", "pg02");

    cluster.halt("pg02");
    fs::remove_file(cluster.data("pg02").join("global/pg_control")).expect("removed");
    let of_others = cluster.path("wal").join("note");
    fs::write(&of_others, "").expect("written");

    cluster.set_attribute("pg01", "Postgresql-status", "STOP");
    let alone = cluster.act("pg02", "start").with(1);
    assert!(alone.reason().ends_with("so keep this data"), "{}", alone.reason());
    assert_eq!(shown_commands(&cluster, "pg02"), Vec::<String>::new(), "it may be the newest data");

    cluster.set_attribute("pg01", "Postgresql-status", "PRI");
    cluster.act("pg02", "start").with(1);
    cluster.refuse_replication("pg01");
    let mut early = shell(&cluster, &shown_commands(&cluster, "pg02"));
    assert!(!early.output().expect("a shell").status.success());
    assert!(cluster.data("pg02").join("base").exists(), "the primary does not answer");

    cluster.accept_replication("pg01");
    let commands = run_shown_commands(&cluster, "pg02");
    assert!(of_others.exists(), "{commands:#?}");
    cluster.act("pg02", "start").with(0);
    cluster.settle("pg01", "pg02");
    assert_eq!(cluster.sql("pg02", "select count(*) from t"), "1", "{commands:#?}");
    assert_eq!(cluster.sql("pg02", "show cluster_name"), "pg02", "{commands:#?}");
    let link = fs::read_link(cluster.data("pg02").join("pg_wal")).expect("still a link");
    assert_eq!(link, cluster.path("wal"));
    assert_eq!(
        cluster.sql(
            "pg02",
            "select pg_tablespace_location(oid) from pg_tablespace where spcname = 'fast'"
        ),
        place("fast-2")
    );
}

/// Only root can create files next to the data directory.
#[test]
fn a_node_whose_data_directory_is_a_mount_point_is_rewound() {
    let disk = SmallDisk::empty();
    let mut cluster = diverged();
    cluster.parameters.insert("rewind", "true".to_owned());
    let (data, wal) = (text(&cluster.data("pg01")), text(&cluster.path("wal")));
    disk.give_to_postgres();
    as_postgres(&format!(
        "mv {data}/pg_wal {wal}; ln -s {wal} {data}/pg_wal; cp -a {data}/. /small"
    ));
    fs::remove_dir_all(cluster.data("pg01")).expect("removed");
    symlink("/small", cluster.data("pg01")).expect("linked");
    let mount = [("OCF_RESKEY_pgdata", "/small")];
    cluster.act_with("pg01", "start", &mount).with(0);
    eventually("the server was started", || {
        cluster.act_with("pg01", "monitor", &mount).with(0);
        cluster.pid("pg01").is_some()
    });
    rejoins(&cluster);
    cluster.act("pg01", "stop").with(0);
}

/// The configuration is outside of the data directory, and the server crashed.
#[test]
fn the_shown_commands_rewind_a_node_with_debians_layout() {
    let cluster = diverged();
    cluster.start_as_primary("pg01");
    cluster.crash("pg01");
    protect_key(&cluster, "server.key");
    let config = cluster.path("etc/postgresql.conf");
    fs::create_dir(cluster.path("etc")).expect("created");
    fs::rename(cluster.data("pg01").join("postgresql.conf"), &config).expect("moved");
    chmod(&cluster.path("etc"), 0o777);
    let debian = [("OCF_RESKEY_config", &*text(&config))];
    let refused = cluster.act_with("pg01", "start", &debian).with(1);
    assert!(refused.reason().starts_with("diverged from"), "{}", refused.reason());
    run_shown_commands(&cluster, "pg01");
    cluster.act_with("pg01", "start", &debian).with(0);
    rejoins(&cluster);
    let key = fs::read_to_string(cluster.data("pg01").join("server.key")).expect("readable");
    assert_eq!(key, "pg01\n");
}
