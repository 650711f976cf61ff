//! Servers with the configuration of the distribution, and parameters that change.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use pgcm_testing::{Says, blocking::eventually, equal};

use super::{
    cluster::{Cluster, chmod, run_program, text, version},
    follows,
};

/// Where the server of `node` writes its output.
fn output(cluster: &Cluster, node: &str) -> PathBuf {
    let pid = cluster.pid(node).expect("it runs");
    fs::read_link(format!("/proc/{pid}/fd/2")).expect("an open file")
}

/// Debian does not use the logging collector, so this output is the server's log.
#[test]
fn the_log_is_kept_where_the_distribution_keeps_it() {
    let cluster = Cluster::new();
    let unset = ("OCF_RESKEY_logfile", "");
    cluster.act_with("pg01", "start", &[unset]).with(0);
    assert_eq!(output(&cluster, "pg01"), cluster.path("pgstartup.log"));
    cluster.act("pg01", "stop").with(0);

    let dir = format!("/etc/postgresql/{}/logs", version());
    fs::create_dir_all(&dir).expect("created");
    let config = format!("{dir}/postgresql.conf");
    cluster.copy(&cluster.data("pg01").join("postgresql.conf"), config.as_ref());
    run_program("chown", &["-R", "postgres", &dir]);
    cluster.act_with("pg01", "start", &[unset, ("OCF_RESKEY_config", &config)]).with(0);
    let log = format!("/var/log/postgresql/postgresql-{}-logs.log", version());
    assert_eq!(output(&cluster, "pg01"), PathBuf::from(&log));
    let said = fs::read_to_string(log).expect("readable");
    assert!(said.says("database system is ready to accept"), "{said}");
}

fn without_the_agent(config: &str) -> String {
    config.lines().filter(|line| !line.contains("pgcm")).flat_map(|line| [line, "\n"]).collect()
}

#[test]
fn commits_wait_for_the_standby_after_the_packaged_configuration_came_back() {
    let cluster = Cluster::pair();
    let path = cluster.data("pg01").join("postgresql.conf");
    let config = fs::read_to_string(&path).expect("a configuration");
    let packaged = without_the_agent(&config);
    assert_ne!(packaged, config, "the agent's line is gone");
    fs::write(&path, format!("{packaged}work_mem = '5MB'\n")).expect("written");
    cluster.sql("pg01", "select pg_reload_conf()");
    eventually("the file was read", || equal(cluster.answer("pg01", "show work_mem"), "5MB"));
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "\"pg02\"");
}

/// Configuration management can own the directory of the main file. Nobody else can change that file then.
#[test]
fn a_main_configuration_of_roots_needs_a_line_to_start_but_not_to_go_on() {
    let cluster = Cluster::pair();
    let main = cluster.data("pg01").join("postgresql.conf");
    let packaged = without_the_agent(&fs::read_to_string(&main).expect("a configuration"));
    let dir = cluster.path("of-root");
    fs::create_dir(&dir).expect("created");
    fs::write(dir.join("postgresql.conf"), &packaged).expect("written");
    chmod(&dir, 0o755);
    fs::remove_file(&main).expect("removed");
    symlink(dir.join("postgresql.conf"), &main).expect("linked");

    cluster.lose_standby("pg02");
    cluster.act("pg01", "monitor").with(8).logged("agent.settings.excluded");
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
    cluster.act("pg02", "start").with(0);
    cluster.settle("pg01", "pg02");
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    cluster.act("pg02", "monitor").with(8);

    cluster.act("pg01", "stop").with(0);
    let settings = text(&cluster.data("pg01").join("pgcm.conf"));
    let line = format!("include_if_exists = '{settings}'");
    cluster.act("pg01", "start").with(1).reason_has(&line);
    for line in [line, format!("include '{settings}'")] {
        let config = format!("{packaged}{line}\n");
        fs::write(dir.join("postgresql.conf"), config).expect("written");
        cluster.act("pg01", "start").with(0);
        cluster.act("pg01", "stop").with(0);
    }
}

#[test]
fn changed_parameters_take_effect_without_a_restart() {
    let mut cluster = Cluster::pair();
    let pids = [cluster.pid("pg01"), cluster.pid("pg02")];
    cluster.parameters.insert("rep_mode", "async".to_owned());
    cluster.parameters.insert("primary_conninfo_opt", "keepalives_idle=7".to_owned());
    for node in ["pg01", "pg02"] {
        cluster.act(node, "reload-agent").with(0);
    }
    assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "");
    eventually("the standby uses the new options", || {
        cluster.sql("pg02", "show primary_conninfo").contains("keepalives_idle=7")
    });
    assert_eq!([cluster.pid("pg01"), cluster.pid("pg02")], pids);
    cluster.act("pg02", "stop").with(0);
    cluster.act("pg02", "reload-agent").with(7);
}

/// ClusterLabs/PAF#63, #114 and #183: monitors and stops failed because of a wrong parameter, and nodes were fenced.
/// ClusterLabs/resource-agents#334: if a monitor blames the configuration, Pacemaker stops the resource on all nodes.
#[test]
fn a_wrong_parameter_stops_no_server_and_prevents_no_stop() {
    let mut cluster = Cluster::pair();
    let conninfo = cluster.sql("pg02", "show primary_conninfo");
    let wrong = [
        ("rep_mode", "snyc"),
        ("primary_conninfo_opt", "malformed"),
        ("address", "10.0.0.0/33"),
        ("pgport", "5432x"),
    ];
    for (name, value) in wrong {
        cluster.parameters.insert(name, value.to_owned());
        for (node, code) in [("pg01", 8), ("pg02", 0)] {
            cluster.act(node, "reload-agent").with(0);
            cluster.act(node, "monitor").with(code).logged("agent.parameter.wrong").logged(value);
        }
        cluster.parameters.remove(name);
    }
    assert_eq!(cluster.sql("pg02", "show primary_conninfo"), conninfo);

    cluster.parameters.insert("rep_mode", "snyc".to_owned());
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    cluster.act("pg01", "stop").with(0);
    cluster.act("pg01", "start").with(2).reason_has("snyc");
    // Pacemaker stops what it could not start.
    cluster.act("pg01", "stop").with(0);
    let relative = [("OCF_RESKEY_pgdata", "data")];
    cluster.act_with("pg01", "monitor", &relative).with(7);
    cluster.act_with("pg01", "stop", &relative).with(0);
}

/// sorintlab/stolon#189: what ALTER SYSTEM sets outweighs every other file.
#[test]
fn what_alter_system_sets_in_place_of_the_agent_lasts_until_the_next_monitor() {
    let cluster = Cluster::pair();
    let names = || cluster.sql("pg01", "show synchronous_standby_names");
    cluster.alter_system("pg01", "synchronous_standby_names = 'elsewhere'");
    eventually("no commit ends any more", || equal(names(), "elsewhere"));
    cluster.act("pg01", "monitor").with(8);
    assert_eq!(names(), "\"pg02\"");

    cluster.alter_system("pg02", "primary_conninfo = 'host=127.0.0.99 port=1'");
    eventually("pg02 has left pg01", || equal(cluster.streaming("pg01", "pg02"), 0));
    cluster.follows_in_sync("pg01", "pg02");
}

/// ClusterLabs/PAF#17: in Debian's configuration this directory is in `/run`, which is empty after a reboot.
#[test]
#[ignore = "Postgres 15 and later have no such directory; make test-all runs this with 13"]
fn a_server_starts_although_its_directory_for_statistics_is_gone() {
    let cluster = Cluster::pair();
    cluster.halt("pg02");
    let place = text(&cluster.path("main.pg_stat_tmp"));
    cluster.configure("pg02", &format!("stats_temp_directory = '{place}'"));
    cluster.act("pg02", "start").with(0);
    follows(&cluster, "pg01", "pg02");
}

/// ClusterLabs/PAF#150: `pg_controldata` answers in the language of the machine.
#[test]
fn the_language_of_the_machine_does_not_matter() {
    let cluster = Cluster::new();
    // The machines for tests have no translations.
    let script = "[ \"$LC_ALL\" = C ] || { echo 'Datenbank-Cluster-Status: ausgeschaltet'; exit; }\n\
                  exec $REAL \"$@\"";
    let programs = cluster.programs_with("pg_controldata", script);
    let german = [("LC_ALL", "de_DE.UTF-8"), ("OCF_RESKEY_bindir", &*programs)];
    cluster.act_with("pg01", "start", &german).with(0);
}

#[test]
fn the_operators_socket_directories_stay_next_to_that_of_the_agent() {
    let cluster = Cluster::new();
    let (other, missing) = (cluster.path("other sockets"), cluster.path("missing"));
    fs::create_dir(&other).expect("created");
    chmod(&other, 0o777);
    let path = cluster.data("pg01").join("postgresql.conf");
    let config = fs::read_to_string(&path).expect("a configuration");
    let line = format!("unix_socket_directories = '{}, \"{}\"'", text(&missing), text(&other));
    fs::write(&path, format!("{config}{line}\n")).expect("written");
    cluster.act("pg01", "start").with(0);
    let socket = cluster.socket("pg01");
    assert!(socket.exists() && other.join(socket.file_name().expect("a name")).exists());
}
