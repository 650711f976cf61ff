//! A major upgrade from the oldest Postgres of the image to the newest, with the real daemons and no cluster manager.

mod earlier;
mod faults;
mod guard;
mod losses;
mod obstacles;
mod operations;
mod rehearsal;
mod schemas;
mod security;
mod server;
mod spare;
mod stuck;
mod values;
mod world;

use pgcm::{
    model::{
        CLUSTER, ClusterView,
        format::encode,
        upgrade::{PASSIVE_CLUSTER, Side},
    },
    operation::hand_over,
    store::Put,
};
use pgcm_testing::{Says, eventually};

use self::world::{DATABASES, World};

const TYPES: &str = "
    CREATE EXTENSION hstore; CREATE TYPE mood AS ENUM ('low', 'high'); CREATE TYPE pair AS (a int, b mood);
    CREATE TABLE typed (id int PRIMARY KEY, m mood, p pair, h hstore, t text, twice int GENERATED ALWAYS AS (2 * id) STORED);
    INSERT INTO typed VALUES (1, 'high', (1, 'low'), 'k=>v', 'a column with the name of an alias');
    CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY RANGE (id);
    CREATE TABLE part PARTITION OF parted DEFAULT; INSERT INTO parted VALUES (-1); CREATE SEQUENCE uncalled; CREATE SEQUENCE reset;
    CREATE TABLE bound (id int PRIMARY KEY); ALTER TABLE bound OWNER TO app;
    ALTER TABLE bound ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
    UPDATE pg_attribute SET attoptions = '{pg_later=1,n_distinct=7}' WHERE attrelid = 'typed'::regclass AND attname = 'm';
    CREATE TABLE audit (id serial PRIMARY KEY);
    CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO audit DEFAULT VALUES; END';
    CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit();
    ALTER DATABASE app CONNECTION LIMIT 77";

#[tokio::test(flavor = "multi_thread")]
async fn clients_change_sides_twice_without_an_error_and_nothing_is_left() {
    let mut world = World::old().await;
    world.old.sql("app", TYPES).await;
    let load = world.load().await;
    world.done(&["check"]).await;
    world.prepare().await;
    assert!(world.refused(&["switch"]).await.says("[upgrade-verified]"));
    world.done(&["verify"]).await;
    let oids = "SELECT array_agg(oid ORDER BY oid) FROM pg_type WHERE typname IN ('mood', '_mood', 'pair', 'hstore')";
    assert_eq!(world.old.sql("app", oids).await, world.new().sql("app", oids).await);
    let analyzed =
        "SELECT count(DISTINCT tablename) FROM pg_stats WHERE tablename IN ('typed', 'parted')";
    assert_eq!(world.new().sql("app", analyzed).await, "2");
    let options = "SELECT string_agg(o, ' ') FROM pg_attribute, unnest(attoptions) o WHERE attname = 'm' AND o !~ '^pg_attver'";
    assert_eq!(world.new().sql("app", options).await, "n_distinct=7");

    for (round, flags) in
        [&["switch"][..], &["switch", "--back"], &["switch"]].into_iter().enumerate()
    {
        let (source, target) = world.sides(round % 2 == 1);
        let writes = format!(
            "SELECT setval('reset', {round} + 500, false);
             INSERT INTO typed (id) VALUES ({round} + 2); INSERT INTO parted VALUES ({round}); INSERT INTO bound VALUES ({round})"
        );
        source.sql("app", &writes).await;
        world.done(flags).await;
        load.goes_on(1).await;
        assert_eq!(world.version_of_clients().await, target.version);
        for (port, is_passive) in [(source.wire.port, true), (target.wire.port, false), (1, false)]
        {
            let place = ("pg01", port);
            assert_eq!(hand_over::is_passive(&world.etcd.client(), place).await, is_passive);
        }
        assert!(source.is_fenced().await && !target.is_fenced().await);
        assert_eq!(target.sql("app", "SELECT nextval('reset')").await, (round + 500).to_string());
        assert_eq!(target.sql("app", "SELECT is_called FROM uncalled").await, "f");
        assert_eq!(
            target.sql("app", "SELECT datconnlimit FROM pg_database WHERE datname = 'app'").await,
            "77"
        );
        assert!(world.refused(flags).await.says("already"));
    }
    let roles = async || {
        (world.supervise(0).get("/primary").await.0, world.supervise(1).get("/primary").await.0)
    };
    eventually("only the new cluster calls itself the primary", async || {
        roles().await == (503, 200)
    })
    .await;
    assert!(world.pgcm.run(&["status"]).1.says("clients use the new cluster; DDL is refused"));
    let history = world.pgcm.run(&["history"]).1;
    assert_eq!(history.matches("  upgrade  ").count(), 3);
    let newest = format!("from Postgres {} to {}", world.old.version, world.new().version);
    assert!(history.lines().nth(2).unwrap().ends_with(&newest), "{history}");
    world.done(&["verify"]).await;
    world.done(&["finish", "--yes"]).await;
    load.goes_on(1).await;
    for server in [&world.old, world.new()] {
        assert_eq!(server.sql("app", "SELECT count(*) FROM audit").await, "0");
        server.sql("app", "DROP EVENT TRIGGER audit").await;
    }
    world.is_clean().await;
    assert!(world.old.is_fenced().await);
    let written = load.stop().await;
    assert_eq!(written.errors, [""; 0]);
    world.new().has_all(&written).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_supervise_that_starts_without_etcd_invites_no_client_to_the_passive_cluster() {
    let mut world = World::old().await;
    world.prepare().await;
    world.new.as_mut().unwrap().stop();
    for index in [0, 1] {
        world.agents[index] = None;
        world.wires[index].cut(true);
        world.start_agent(index).await;
    }
    world.new.as_mut().unwrap().start().await;
    world.supervise(0).answers("/primary", 200, "primary").await;
    world.supervise(1).answers("/metrics", 200, "pgcm_upgrade_passive 1").await;
    assert_eq!(world.supervise(1).get("/primary").await.0, 503);
    world.wires.iter().for_each(|it| it.cut(false));
    world.are_agents_ready().await;
    world.done(&["verify"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn abort_leaves_nothing_in_any_state_and_another_upgrade_can_follow() {
    let mut world = World::old().await;
    let load = world.load().await;
    // pg_upgrade refuses this directory, after the copy.
    let wrong = world.programs_without("pg_upgrade");
    assert_eq!(world.upgrade(&["prepare", "--new-bindir", wrong.to_str().unwrap()]).await.0, 6);
    assert!(world.upgrade(&["status"]).await.1.says("preparing"));
    let slots = "SELECT array_agg(slot_name) FROM pg_replication_slots";
    let aborted = world.old.sql("app", slots).await;
    world.done(&["abort", "--yes"]).await;
    world.is_clean().await;

    assert_eq!(world.upgrade(&["prepare", "--new-bindir", wrong.to_str().unwrap()]).await.0, 6);
    assert!(!world.done(&["prepare"]).await.says("copying"), "the copy is used again");
    let shared = world.old.sql("app", &format!("SELECT ({slots}) && '{aborted}'")).await;
    assert_eq!(shared, "f", "the aborted copy could take changes away");
    // As the passive cluster of an earlier upgrade leaves it.
    let etcd = world.etcd.client();
    let earlier = ClusterView {
        system_identifier: "1".into(),
        ..etcd.upgrade().await.unwrap().active.unwrap()
    };
    etcd.put_if(&[], &[Put::new(PASSIVE_CLUSTER, encode(&earlier))]).await.unwrap();
    world.start_new().await;
    world.done(&["prepare"]).await;
    world.done(&["verify"]).await;
    assert!(world.refused(&["finish", "--yes"]).await.says("clients use the old cluster"));
    world.done(&["switch"]).await;
    load.goes_on(1).await;
    assert_eq!(world.upgrade(&["abort"]).await.0, 4, "nobody has answered");
    world.done(&["abort", "--yes"]).await;
    assert_eq!(world.version_of_clients().await, world.old.version);
    world.is_clean().await;
    // As a backup from the time of the upgrade has it.
    world.old.sql("app", earlier::GUARD).await;
    world.done(&["abort", "--yes"]).await;
    world.is_clean().await;
    let written = load.stop().await;
    assert_eq!(written.errors, [""; 0]);
    world.old.has_all(&written).await;
    for database in DATABASES {
        world.old.sql(database, "CREATE TABLE allowed_again ()").await;
    }

    // As after a new initdb.
    world.agents = [None, None, None];
    etcd.put_if(&[], &[Put::new(CLUSTER, encode(&earlier))]).await.unwrap();
    assert!(world.refused(&["abort", "--yes"]).await.says("had no part"));
    let report = etcd.upgrade().await.unwrap().report(Side::Old).unwrap();
    assert!(report.is_clean, "the next upgrade would be refused");
}
