//! Several PgBouncer processes that share the port on app01.

mod update;

use pgcm_testing::{Says, eventually, goal};

use crate::{
    CLIENTS,
    docker::{
        cluster::{Cluster, added_by_patroni},
        load::{Load, connect_to_database},
        sessions::Frozen,
    },
    flowing_load,
    planned::{LONGEST_WAIT, move_under_load},
    rounds,
};

/// Failovers of each setup, at most.
pub(crate) const MOVES: usize = 2;
const PROCESSES: [&str; 3] = ["1", "2", "3"];

/// Keeps what app01 was booted with.
const KEEP: &str = "set -e
    [ ! -d /var/tmp/shipped ] || exit 0
    mkdir -p /var/tmp/shipped.new
    cp -p /etc/pgbouncer/pgbouncer.ini.template /etc/pgsql-cluster-manager/config.toml /var/tmp/shipped.new
    mv /var/tmp/shipped.new /var/tmp/shipped";
/// Gives it back.
const PUT_BACK: &str = "
    systemctl kill --signal=KILL 'pgbouncer@*.service'
    systemctl stop pgcm-proxy pgbouncer 'pgbouncer@*.service'
    rm -rf /etc/systemd/system/pgbouncer{@.service,.service.d} /etc/pgbouncer/pgbouncer-*.ini
    if [ -d /var/tmp/shipped ]; then
        cp -p /var/tmp/shipped/pgbouncer.ini.template /etc/pgbouncer
        cp -p /var/tmp/shipped/config.toml /etc/pgsql-cluster-manager
    fi
    systemctl daemon-reload
    systemctl start pgbouncer pgcm-proxy";
/// Instead of the one PgBouncer of app01, three, as docs/guides/maintenance.md says.
const THREE: &str = "set -e
    cd /etc/pgbouncer
    for n in 2 3; do sed \"s/pgbouncer-1/pgbouncer-$n/\" pgbouncer-1.ini > pgbouncer-$n.ini; done
    systemctl daemon-reload
    systemctl stop pgbouncer
    systemctl start pgbouncer@1 pgbouncer@2 pgbouncer@3";

/// app01 set up in another way, until this is dropped.
pub(crate) struct Changed {
    pub(crate) cluster: Cluster,
}

impl Changed {
    /// app01 as it was booted, ready to be changed. The cluster is whole.
    pub(crate) async fn start() -> Self {
        let cluster = Cluster::named();
        cluster.shell("app01", KEEP).await;
        // A run before may have been cut off.
        let changed = Self { cluster };
        changed.cluster.shell("app01", PUT_BACK).await;
        changed.cluster.becomes_whole().await;
        changed
    }

    async fn processes(sockets: &[&str]) -> Self {
        let changed = Self::start().await;
        let cluster = &changed.cluster;
        cluster.install("app01", "config/pgbouncer@.service", "/etc/systemd/system/").await;
        cluster.install("app01", "config/pgbouncer-1.ini", "/etc/pgbouncer/").await;
        cluster.shell("app01", THREE).await;
        let sockets: Vec<String> =
            sockets.iter().map(|n| format!("\"/run/pgbouncer-{n}/.s.PGSQL.6432\"")).collect();
        let section = format!("[pgbouncer]\nadmin-sockets = [{}]", sockets.join(", "));
        let config = "/etc/pgsql-cluster-manager/config.toml";
        cluster.shell("app01", &format!("printf '\\n%s\\n' '{section}' >> {config}")).await;
        cluster.shell("app01", "systemctl restart pgcm-proxy").await;
        changed
    }
}

impl Drop for Changed {
    fn drop(&mut self) {
        let ended = self.cluster.exec_now("app01", &["bash", "-c", PUT_BACK]);
        if ended.status != 0 {
            println!("app01 was not put back: {ended}");
        }
    }
}

/// What a console of app01 says to `command`; `dir` has its socket.
pub(crate) async fn console(cluster: &Cluster, dir: &str, command: &str) -> String {
    let asked = format!(
        "runuser -u postgres -- psql -h {dir} -p 6432 -U pgbouncer -Atc '{command}' pgbouncer 2>&1"
    );
    cluster.shell("app01", &asked).await
}

#[tokio::test]
async fn each_of_three_processes_that_share_a_port_is_paused_and_follows() {
    let changed = Changed::processes(&PROCESSES).await;
    let cluster = &changed.cluster;
    cluster.becomes_whole().await;
    println!("{}", console(cluster, "/run/pgbouncer-1", "SHOW VERSION").await.trim());
    for round in 1..=rounds().min(MOVES) {
        let wait = move_under_load(cluster, &format!("three processes, round {round}")).await;
        let what = "longest wait in a planned failover with three PgBouncer processes";
        goal(what, wait, LONGEST_WAIT + added_by_patroni());
    }
    let primary = cluster.published_primary().await;
    let load = Load::start(cluster, CLIENTS).await;
    for n in PROCESSES {
        let dir = format!("/run/pgbouncer-{n}");
        let shown = console(cluster, &dir, "SHOW DATABASES").await;
        assert!(shown.contains(&format!("app|{primary}|5432|")), "{n}: {primary} in {shown}");
        // The kernel chooses the process for each new client.
        eventually(&format!("process {n} has served a client"), || async {
            let served = console(cluster, &dir, "SHOW STATS").await;
            let queries = served.lines().find_map(|line| line.strip_prefix("app|"));
            queries.is_some_and(|row| !row.starts_with("0|")).then_some(()).ok_or(served)
        })
        .await;
    }
    load.stop_without_errors("three processes").await;
}

#[tokio::test]
async fn while_the_primary_moves_each_of_three_processes_says_that_it_is_paused() {
    let changed = Changed::processes(&PROCESSES).await;
    let cluster = &changed.cluster;
    cluster.becomes_whole().await;
    let load = flowing_load(cluster).await;
    let frozen = Frozen::on_the_primary(cluster).await;
    let ask = async move {
        cluster.fails_over_at("migrate").await;
        let paused = cluster.paused_processes("app01").await;
        drop(frozen);
        paused
    };
    let (_, paused) = tokio::join!(cluster.fails_over(&[]), ask);
    let seen = load.stop_and_print("stood still for a moment").await;
    assert_eq!(paused, PROCESSES.len());
    assert!(seen.errors.is_empty(), "{:?}", seen.errors);
    assert_eq!(seen.lost(cluster).await, 0, "{seen}");
    cluster.nothing_paused().await;
}

#[tokio::test]
async fn a_process_whose_console_pgcm_does_not_know_refuses_the_failover() {
    let changed = Changed::processes(&PROCESSES[..2]).await;
    let cluster = &changed.cluster;
    cluster.becomes_whole().await;
    let refused = cluster.exec("app01", &["pgcm", "failover", "--dry-run"]).await;
    assert_eq!(refused.status, 4, "{refused}");
    for words in
        ["pgbouncer-processes", "3 processes listen on port 6432", "pgbouncer.admin-sockets"]
    {
        assert!(refused.text().says(words), "{words} in: {refused}");
    }
}
