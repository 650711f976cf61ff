//! A major upgrade under a real cluster manager. `make upgrade` follows the guide until both clusters replicate, and then
//! runs the tests whose names begin with the words in `WHAT`.

mod faults;

use pgcm_testing::{equal, eventually, eventually_within, hang_limit};

use crate::{
    applications::programs::Program,
    docker::cluster::{Cluster, NODES, has_patroni, run},
    switch::{Load, Written},
};

const NEW_NODES: [&str; 3] = ["pg11", "pg12", "pg13"];
const BYPASSED: &str = "--override direct-sessions";

fn has_new_machines() -> bool {
    std::env::var("MACHINES").is_ok_and(|it| it == "new")
}

/// The nodes and the port of the cluster `old` or `new`.
fn place(side: &str) -> ([&'static str; 3], u16) {
    match side {
        "old" => (NODES, 5432),
        _ if has_new_machines() => (NEW_NODES, 5432),
        _ => (NODES, 5433),
    }
}

impl Cluster {
    /// What `jq` finds in `pgcm upgrade status`, once there is something.
    async fn upgrade(&self, filter: &str) -> String {
        let script = format!("pgcm upgrade status --output json | jq -er '{filter}'");
        let ask = async || self.try_shell("app01", &script).await.result();
        eventually(filter, ask).await.trim().to_owned()
    }

    async fn primary_of(&self, side: &str) -> String {
        self.upgrade(&format!(".{side}.cluster.primary.name")).await
    }

    /// The command that leaves the active cluster.
    async fn switch_command(&self, options: &str) -> String {
        let back = if self.upgrade(".active").await == "old" { "" } else { "--back" };
        format!("pgcm upgrade switch {back} {options}")
    }

    async fn switches_to(&self, side: &str, options: &str) {
        if self.upgrade(".active").await != side {
            let command = self.switch_command(&format!("--attempts 10 {options}")).await;
            println!("{}", self.shell("app01", &command).await);
        }
    }

    /// Clients of PgBouncer, and one that tries each cluster directly.
    async fn upgrade_load(&self) -> Load {
        let pooler = format!("host={} port=6432", self.address("app01").await);
        let mut load = Load::through(&pooler, &["app"]).await;
        for (nodes, port) in ["old", "new"].map(place) {
            let hosts =
                futures_util::future::join_all(nodes.map(|it| self.address(it))).await.join(",");
            let options = "target_session_attrs=read-write connect_timeout=2";
            load.bypass(&format!("host={hosts} port={port} {options}"));
        }
        load
    }

    /// The answer of the active cluster to a superuser.
    async fn ask_active(&self, database: &str, sql: &str) -> String {
        let side = self.upgrade(".active").await;
        let psql = format!("runuser -u postgres -- psql -XAtp {} {database}", place(&side).1);
        self.shell(&self.primary_of(&side).await, &format!("{psql} -c \"{sql}\"")).await
    }

    /// Asserts that the active cluster has every acknowledged commit, and that clients have changed clusters `moves` times.
    async fn judge(&self, load: Load, moves: usize) -> Written {
        load.goes_on(2).await;
        let written = load.stop().await;
        written.is_all_at(async |database, sql| self.ask_active(database, sql).await).await;
        assert_eq!(written.changes_of_side(), moves);
        written
    }

    /// Waits until a switch could begin, or the upgrade is broken. After a failover the rows must be compared again, which
    /// clients that bypass PgBouncer would spoil.
    async fn is_ready_or_broken(&self, load: &mut Load) {
        let is_whole = r#".state == "broken" or [.old, .new | .cluster.standbys | length] == [2, 2] | tostring"#;
        eventually_within(4, "both are whole", async || self.upgrade(is_whole).await == "true")
            .await;
        load.end_bypass().await;
        let script = format!(
            "has() {{ pgcm upgrade status --output json | jq -e \"$1\"; }}
            has '.state == \"broken\"' && exit
            has .verified_at || pgcm upgrade verify --attempts 10
            {}",
            self.switch_command(&format!("--dry-run {BYPASSED}")).await
        );
        let look = async || self.try_shell("app01", &script).await.result();
        eventually_within(4, "the upgrade is ready or broken", look).await;
    }

    /// Runs `abort` or `finish`.
    async fn end_upgrade(&self, command: &str) -> Result<String, String> {
        let node = self.primary_of(if has_new_machines() { "new" } else { "old" }).await;
        self.exec(&node, &["pgcm", "upgrade", command, "--yes"]).await.result()
    }

    /// Waits until no node of either cluster has anything of the upgrade.
    async fn has_no_leftovers(&self) {
        const LEFTOVERS: &str = r#"for port in 5432 5433; do
            pg_isready --quiet --port $port || continue
            for database in postgres app app2 app3; do
                runuser -u postgres -- psql -XAt -p $port $database 2>&1 -c "
                    SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical'
                    UNION SELECT pubname FROM pg_publication UNION SELECT subname FROM pg_subscription
                    UNION SELECT evtname FROM pg_event_trigger UNION SELECT nspname FROM pg_namespace WHERE nspname ~ 'pgcm'"
            done
        done
        for file in /etc/patroni/config.yml /etc/patroni/[0-9]*.yml; do
            [ ! -f $file ] || { patronictl -c $file show-config || echo "cannot look for upgrade_pgcm"; } | grep upgrade_pgcm
        done; true"#;
        for node in std::collections::BTreeSet::from_iter([NODES, place("new").0].concat()) {
            let is_clean = async || equal(self.shell(node, LEFTOVERS).await, "");
            eventually(&format!("nothing is left on {node}"), is_clean).await;
        }
    }

    /// pgcm holds clients only in a planned change, and records each one.
    async fn planned_changes(&self) -> usize {
        self.history().await.iter().filter(|it| it["change"]["kind"] == "planned").count()
    }

    async fn synchronous_of_new(&self) -> String {
        self.upgrade(r#"first(.new.cluster.standbys[] | select(.sync_state == "sync")).name"#).await
    }
}

#[tokio::test]
#[ignore = "`make upgrade` runs it"]
async fn end_keeps_the_active_cluster_and_leaves_nothing() {
    let cluster = Cluster::named();
    let is_old = cluster.upgrade(".active").await == "old";
    cluster.end_upgrade(if is_old { "abort" } else { "finish" }).await.unwrap();
    cluster.has_no_leftovers().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make upgrade` runs it"]
async fn drivers_with_types_of_their_own_stay_connected_through_both_directions() {
    let (cluster, mut programs) = (Cluster::named(), Vec::new());
    for (command, name) in [
        ("python3 own_types.py psycopg", "psycopg"),
        ("python3 own_types.py asyncpg", "asyncpg"),
        ("java OwnTypes.java", "pgjdbc"),
    ] {
        programs.push(Program::launch(&cluster, command, name).await);
    }
    let is_old = cluster.upgrade(".active").await == "old";
    for side in if is_old { ["old", "new", "old"] } else { ["new", "old", "new"] } {
        cluster.switches_to(side, "").await;
        let version = cluster.upgrade(&format!(".{side}.version")).await;
        for program in &programs {
            program.commits().await;
            assert_eq!(program.said("ok ").last(), Some(&version));
            assert_eq!(program.said("error "), [""; 0]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make upgrade` runs it"]
async fn again_after_an_abort_the_guide_makes_a_new_cluster_without_an_error() {
    let cluster = Cluster::named();
    cluster.switches_to("new", "").await;
    let names = cluster.upgrade(".old.cluster.primary.name, .old.version, .new.version").await;
    let mut load = cluster.upgrade_load().await;
    load.goes_on(1).await;
    load.end_bypass().await;
    eventually_within(2, "it aborts", || cluster.end_upgrade("abort")).await;
    cluster.has_no_leftovers().await;
    let args = ["--follow"].into_iter().chain(names.lines()).chain(["5", "2"]);
    run("docker/upgrade", args.map(str::to_owned).collect(), 20 * hang_limit()).await.done();
    cluster.switches_to("new", "").await;
    assert_eq!(cluster.judge(load, 2).await.errors, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make upgrade` runs it"]
async fn maintenance_of_the_passive_and_of_the_active_cluster_gives_no_error() {
    let cluster = Cluster::named();
    cluster.switches_to("old", "").await;
    let (mut load, planned) = (cluster.upgrade_load().await, cluster.planned_changes().await);
    let (node, version) =
        (cluster.synchronous_of_new().await, cluster.upgrade(".new.version").await);
    let clone = format!("crm_resource --resource msPostgresql-{version}");
    let switchover = match has_patroni() {
        true => format!("patronictl -c /etc/patroni/{version}.yml switchover --force --candidate"),
        false => format!("{clone} --move --promoted --node"),
    };
    cluster.shell(&node, &format!("{switchover} {node}")).await;
    eventually("the passive primary moves", async || cluster.primary_of("new").await == node).await;
    if !has_patroni() {
        cluster.shell(&node, &format!("{clone} --clear")).await;
    }
    cluster.is_ready_or_broken(&mut load).await;
    assert_eq!(cluster.planned_changes().await, planned, "the passive cluster has held clients");
    assert_eq!(cluster.judge(load, 0).await.errors, [""; 0]);

    let mut load = cluster.upgrade_load().await;
    cluster.switches_to("new", BYPASSED).await;
    cluster.synchronous_of_new().await;
    cluster.exec(&node, &["systemctl", "poweroff"]).await;
    eventually_within(3, "the primary is off", async || cluster.off_for(&node).await).await;
    load.goes_on(2).await;
    cluster.start(&node).await;
    let standbys = "[.old, .new | .cluster.standbys | length] | add";
    eventually_within(4, "it is back", async || equal(cluster.upgrade(standbys).await, "4")).await;
    assert!(cluster.planned_changes().await > planned, "the history lacks the hand-over");
    cluster.is_ready_or_broken(&mut load).await;
    assert_eq!(cluster.judge(load, 1).await.errors, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make upgrade MACHINES=new` runs it"]
async fn retire_the_old_machines_and_move_the_new_primary_without_an_error() {
    assert!(has_new_machines(), "this needs MACHINES=new");
    let cluster = Cluster::named();
    cluster.switches_to("old", "").await;
    let mut load = cluster.upgrade_load().await;
    for side in ["old", "new"] {
        cluster.switches_to(side, BYPASSED).await;
        let version = cluster.upgrade(&format!(".{side}.version")).await.parse().unwrap();
        eventually("a direct client commits", async || load.has_bypassed_to(version)).await;
    }
    load.end_bypass().await;
    cluster.end_upgrade("finish").await.unwrap();
    cluster.has_no_leftovers().await;
    let manager = if has_patroni() { "patroni" } else { "pacemaker corosync" };
    let units = format!("pgcm-proxy pgbouncer {manager} pgcm-supervise");
    for node in NODES {
        cluster
            .shell(
                node,
                &format!("for it in {units}; do systemctl disable --now $it || exit; done"),
            )
            .await;
    }
    for node in NODES {
        let leave = async || cluster.exec("pg11", &["pgcm", "leave", node, "--yes"]).await.result();
        eventually("the cluster forgets an old machine", leave).await;
    }
    eventually("all is well", async || cluster.exec("app01", &["pgcm", "status"]).await.result())
        .await;
    let before = cluster.primary_of("new").await;
    cluster.shell("app01", "pgcm failover --attempts 10").await;
    assert_ne!(cluster.primary_of("new").await, before);
    assert_eq!(cluster.judge(load, 1).await.errors, [""; 0]);
}
