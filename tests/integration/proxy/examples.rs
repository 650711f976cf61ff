//! The files in `config/examples`, with the programs that read them.

use std::path::Path;

use pgcm::model::cluster::{CLUSTER, ClusterView, Primary};
use pgcm_postgres::standby::Standby;
use pgcm_testing::{Says, equal};

use super::{
    support::{
        daemon::Daemon,
        postgres::start_standby,
        process::{Process, directory, postgres_binary},
        stage::standby,
    },
    *,
};

/// Runs `pgcm proxy` with a shipped configuration and the shipped templates. All their files are in `dir`, and programs
/// in `dir` replace those of the machine. Postgres listens on `port`.
fn start(server: &EtcdServer, dir: &Path, configuration: &str, port: u16) -> Daemon {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("config/examples");
    for entry in fs::read_dir(&examples).unwrap() {
        let entry = entry.unwrap();
        if entry.path().is_dir() {
            continue;
        }
        let text = fs::read_to_string(entry.path()).unwrap();
        fs::write(dir.join(entry.file_name()), text.replace("5432", &port.to_string())).unwrap();
    }
    let mut sections = fs::read_to_string(examples.join(configuration)).unwrap();
    for place in [
        "/etc/pgsql-cluster-manager",
        "/etc/haproxy",
        "/var/lib/barman",
        "/etc/postgresql/17/main/conf.d",
    ] {
        sections = sections.replace(place, dir.to_str().unwrap());
    }
    // What commands print is only there.
    sections.push_str("\n[log]\nlevel = \"debug\"\n");
    Daemon::start("proxy", server, &sections, dir)
}

/// Puts a program into `dir`.
fn make_program(dir: &Path, name: &str, does: &str) {
    let program = dir.join(name);
    fs::write(&program, format!("#!/bin/sh\n{does}\n")).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
}

/// What a program prints that ends with success.
fn output(program: &Path, args: &[&str], variables: &[(&str, &str)]) -> String {
    let dir = directory();
    let log = dir.path().join("log");
    let process = Process::start_in(program, args, &log, false, variables);
    process.finish(&format!("{program:?}"));
    fs::read_to_string(log).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn haproxy_is_reloaded_once_for_each_primary_and_never_with_a_file_that_it_refuses() {
    let (server, dir) = (start_etcd().await, directory());
    let etcd = server.client();
    make_program(dir.path(), "systemctl", "echo \"$@\" >> \"$0.calls\"");
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap_or_default();
    set_master(&etcd, ONE).await;
    let proxy = start(&server, dir.path(), "haproxy.toml", 5432);
    let mut expected = String::new();
    for address in [ONE, TWO, ONE] {
        set_master(&etcd, address).await;
        expected.push_str("reload haproxy\n");
        eventually(address, async || equal(read("systemctl.calls"), expected.as_str())).await;
        let text = read("haproxy.cfg");
        assert!(text.says(&format!("server primary {address}:5432 ")), "{text}");
    }
    proxy.answers("/health", 200, "healthy").await;

    let (good, template) = (read("haproxy.cfg"), read("haproxy.cfg.template"));
    // The proxy must not read a part of it.
    let replace = |text: &str| {
        fs::write(dir.path().join("new"), text).unwrap();
        fs::rename(dir.path().join("new"), dir.path().join("haproxy.cfg.template")).unwrap();
    };
    replace(&format!("{template}    nonsense\n"));
    proxy.answers("/health", 503, "haproxy.cfg did not pass its test, so the old one stays").await;
    eventually("HAProxy's reason is in the log", async || proxy.log().contains("nonsense")).await;
    proxy.metric_is("pgcm_proxy_install_failures_total", |failures| failures > 0.5).await;
    assert_eq!(read("haproxy.cfg"), good);
    replace(&template);
    proxy.answers("/health", 200, "healthy").await;
    assert_eq!(read("systemctl.calls"), expected);
}

/// Proxies do not follow while etcd is down, so an operator may have to correct the file.
#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_was_corrected_by_hand_stays_until_etcd_names_a_primary_again() {
    let (mut server, dir) = (start_etcd().await, directory());
    make_program(dir.path(), "systemctl", "true");
    let file = dir.path().join("haproxy.cfg");
    let read = || fs::read_to_string(&file).unwrap_or_default();
    set_master(&server.client(), ONE).await;
    let proxy = start(&server, dir.path(), "haproxy.toml", 5432);
    eventually("it follows", async || read().contains(ONE)).await;
    server.stop();
    proxy.answers("/health", 503, "etcd").await;
    let corrected = read().replace(ONE, TWO);
    fs::write(&file, &corrected).unwrap();
    // The proxy compares the file every five seconds.
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert_eq!(read(), corrected);
    server.start().await;
    eventually("etcd counts again", async || read().contains(ONE)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_server_reaches_each_primary_by_ssh_and_psql() {
    let (server, postgres, dir) = (start_etcd().await, start_postgres().await, directory());
    let sql = connect(postgres.port, "postgres").await.unwrap();
    sql.simple_query("CREATE ROLE barman LOGIN PASSWORD 'PASSWORD'").await.unwrap();
    let rules = "local all all trust\nhost all all 127.0.0.0/8 scram-sha-256\n";
    fs::write(postgres.socket_dir().join("data/pg_hba.conf"), rules).unwrap();
    sql.simple_query("SELECT pg_reload_conf()").await.unwrap();

    fs::create_dir(dir.path().join(".ssh")).unwrap();
    let files = [".ssh/config", ".pg_service.conf", ".pgpass"].map(|name| dir.path().join(name));
    let [ssh, service, passwords] = files.each_ref().map(|file| file.to_str().unwrap());
    let (etcd, psql) = (server.client(), postgres_binary("psql"));
    let _proxy = start(&server, dir.path(), "barman.toml", postgres.port);
    for address in ["127.0.0.1", "127.0.0.2"] {
        set_master(&etcd, address).await;
        let names = |file: &PathBuf| fs::read_to_string(file).is_ok_and(|it| it.contains(address));
        eventually(address, async || files.iter().all(names)).await;
        let shown = output(Path::new("/usr/bin/ssh"), &["-G", "-F", ssh, "primary"], &[]);
        assert!(shown.lines().any(|line| line == format!("hostname {address}")), "{shown}");
        let variables = [("PGSERVICEFILE", service), ("PGPASSFILE", passwords)];
        let query = "SELECT host(inet_server_addr())";
        let answer = output(&psql, &["-XAt", "-c", query, "service=primary"], &variables);
        assert_eq!(answer, format!("{address}\n"));
    }
    let mode = fs::metadata(&files[2]).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

/// The primary listens at two addresses, and one of them passes for that of pg02.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_outside_the_cluster_changes_its_upstream_without_a_restart() {
    let (server, primary, dir) = (start_etcd().await, start_postgres().await, directory());
    let sql = connect(primary.port, "postgres").await.unwrap();
    sql.simple_query("CREATE ROLE replication LOGIN REPLICATION").await.unwrap();
    let outside = start_standby(&primary, "dr01").await;
    let there = connect(outside.port, "postgres").await.unwrap();
    let (file, main) =
        (dir.path().join("upstream.conf"), outside.socket_dir().join("data/postgresql.conf"));
    // It keeps its mode, so Postgres can read it although pgcm has another user here.
    fs::write(&file, "").unwrap();
    let text = fs::read_to_string(&main).unwrap();
    fs::write(&main, format!("{text}\ninclude '{}'\n", file.display())).unwrap();
    there.simple_query("ALTER SYSTEM RESET primary_conninfo").await.unwrap();
    let (psql, sockets) = (postgres_binary("psql"), outside.socket_dir());
    let does = format!("exec {psql:?} -h {sockets:?} -p {} -U postgres \"$@\"", outside.port);
    make_program(dir.path(), "psql", &does);

    let (etcd, one, two) = (server.client(), "127.0.0.1", "127.0.0.2");
    let _proxy = start(&server, dir.path(), "standby.toml", primary.port);
    for (host, other, keeps_up) in [(one, two, true), (one, two, false), (two, one, false)] {
        let standby = Standby { address: other.parse().ok(), ..standby("pg02", "sync") };
        let primary =
            Primary { name: "pg01".to_owned(), address: host.parse().unwrap(), timeline: 1 };
        let readers = if keeps_up { vec![standby.name.clone()] } else { Vec::new() };
        let view = ClusterView { readers, ..ClusterView::new(primary, vec![standby]) };
        put(&etcd, CLUSTER, &serde_json::to_string(&view).unwrap()).await;
        set_master(&etcd, host).await;
        let upstream = if keeps_up { other } else { host };
        let query = format!(
            "SELECT count(*) FROM pg_stat_wal_receiver
              WHERE status = 'streaming' AND sender_host = '{upstream}'"
        );
        eventually(upstream, async || value(&there, &query).await == "1").await;
    }
}
