//! Configurations that people have, each through a change of the primary with a real PgBouncer.
//!
//! Many come from public reports. A comment names them by their number at pgbouncer/pgbouncer.

use std::cell::Cell;

use pgcm_testing::Says;

use super::{
    support::postgres::{Postgres, connect_by, login},
    *,
};

impl World {
    /// Uses `databases` as the template, once it is accepted.
    async fn use_template(&mut self, databases: &str) {
        let settled = self.state.borrow().writes + 1;
        write_template(&self.pgbouncer, databases);
        self.until("the template is used", |state| state.writes == settled && state.proven).await;
        assert_eq!(self.state.borrow().trouble(), None, "{databases}");
    }

    /// Publishes another primary, and waits until PgBouncer follows it.
    async fn move_to(&mut self, name: &str, address: &str) {
        publish(&self.etcd, name, address, 7).await;
        self.follow(address, hang_limit()).await.unwrap();
    }

    async fn host_of(&self, database: &'static str) -> String {
        // PgBouncer shows a database that only `*` stands for while a client uses it. Here it waits for a server.
        let client = tokio::spawn(connect(self.pgbouncer.port, database));
        let host = async || {
            let mut shown = self.pgbouncer.databases().await.into_iter();
            Some(shown.find(|shown| shown.name == database)?.host.unwrap_or_default())
        };
        let host = eventually(database, host).await;
        client.abort();
        // PgBouncer does not notice that a waiting client has left, and a database that is in use cannot be removed.
        self.pgbouncer.command(&format!("KILL \"{database}\"")).await;
        self.pgbouncer.command(&format!("RESUME \"{database}\"")).await;
        host
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_configurations_follow_however_they_are_written() {
    let mut world = world(POLL).await;
    write(&world.pgbouncer, "reporting.ini", "[databases]\nreports = host=127.0.0.9 port=5432\n");
    let cases: [(&str, &[(&'static str, &str)]); 11] = [
        (
            "[databases]\n* = host={{.Host}}\n%include DIR/reporting.ini\n",
            &[("any", TWO), ("reports", "127.0.0.9")],
        ),
        // 503: each node also has an entry of its own.
        (
            "[databases]\napp = host={{.Host}}\nnode1 = host=127.0.0.11\nnode2 = host=127.0.0.12\n",
            &[("app", TWO), ("node1", ONE), ("node2", TWO)],
        ),
        ("[databases]\r\n; Windows\r\napp = host={{.Host}} port=5432\r\n", &[("app", TWO)]),
        (
            "[databases]\napp = port = 5432 host = '{{.Host}}' connect_query='select ''x'''\n",
            &[("app", TWO)],
        ),
        (
            "[databases]\nlocal = dbname=app\nsocket = host=/tmp\napp = host={{.Host}}\n",
            &[("app", TWO), ("local", ""), ("socket", "/tmp")],
        ),
        (
            "[databases]\nShop.EU-1 = host={{.Host}}\nshop.eu-1 = host=127.0.0.9\n",
            &[("Shop.EU-1", TWO), ("shop.eu-1", "127.0.0.9")],
        ),
        ("\u{feff}[databases]\napp = host={{.Host}}\n", &[("app", TWO)]),
        // PgBouncer uses the last of several entries.
        ("[databases]\napp = host=127.0.0.9\napp = host={{.Host}}\n", &[("app", TWO)]),
        ("[databases]\napp = host={{.Host}},127.0.0.9\n", &[("app", "127.0.0.12,127.0.0.9")]),
        // For certificates that name the nodes.
        (
            "[databases]\napp = host={{ primary.name }}.db.example.net\n",
            &[("app", "pg02.db.example.net")],
        ),
        (
            "[databases]\n* = host=127.0.0.9\napp = host={{.Host}}\n",
            &[("app", TWO), ("any", "127.0.0.9")],
        ),
    ];
    for (databases, expected) in cases {
        world.move_to("pg01", ONE).await;
        world.use_template(databases).await;
        world.move_to("pg02", TWO).await;
        for (database, host) in expected {
            assert_eq!(world.host_of(database).await, *host, "{database} of {databases}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_pgbouncer_cannot_read_is_refused_before_anything_is_replaced() {
    let mut world = world(POLL).await;
    let good = world.file();
    for (databases, words) in [
        // 971: spaces in names.
        ("[databases]\napp = host={{.Host}}\n\"North Shop\" = host={{.Host}}\n", "line 3: "),
        // PgBouncer itself counts the empty lines too.
        ("[databases]\napp = host={{.Host}} port=walnut\n\n\n", "line 2: "),
        ("[databases]\napp = host={{.Host}} password='walnut\n", "line 2: "),
        ("[databases]\napp = host={{.Host}} password=walnut x=1\n", "connection parameter: x"),
        ("[databases]\napp = host={{.Host}}\n[user]\n", "line 3: "),
        // 584
        ("[databases]\napp = host={{.Host}}\n%include /no/such.ini\n", "\"/no/such.ini\""),
    ] {
        write_template(&world.pgbouncer, databases);
        let words = &format!(
            "{words}{}",
            if words.ends_with(": ") { "PgBouncer cannot use it: " } else { "" }
        );
        world.until(words, |state| mentions(&state.render, words)).await;
        let text = world.state.borrow().render.clone().unwrap();
        assert!(!text.contains("walnut"), "{text}");
        assert_eq!(world.file(), good, "{databases}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_included_file_that_somebody_breaks_is_named_and_not_loaded() {
    let mut world = world(POLL).await;
    write(&world.pgbouncer, "reporting.ini", "[databases]\nreports = host=127.0.0.9\n");
    world.use_template("%include DIR/reporting.ini\n[databases]\napp = host={{.Host}}\n").await;
    let reloads = world.reload_count();
    // 1482: PgBouncer would use defaults for all settings after the error.
    write(&world.pgbouncer, "reporting.ini", "[databases]\nreports = host=127.0.0.9\nbroken\n");
    world
        .until("the file is named", |state| mentions(&state.render, "reporting.ini, line 3: "))
        .await;
    assert_eq!(world.reload_count(), reloads);
    write(&world.pgbouncer, "reporting.ini", "[databases]\nreports = host=127.0.0.8\n");
    world.until("it is good again", |state| state.proven && state.trouble().is_none()).await;
    assert_eq!(world.host_of("reports").await, "127.0.0.8");
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restart_the_last_good_template_is_used_until_the_new_one_is_tested() {
    let mut world = world(POLL).await;
    world.switch.token().cancel();
    (&mut world.task).await.unwrap();
    set_master(&world.etcd, TWO).await;
    // PgBouncer needs seconds to read these files.
    let many: String = (0..10_000).map(|n| format!("t{n} = host={{{{.Host}}}}\n")).collect();
    write_template(&world.pgbouncer, &format!("{DATABASES}{many}"));
    let options = proxy_options(&world.pgbouncer, POLL);
    let running = run(options, &world.etcd);
    eventually("it follows", async || equal(world.host().await, TWO)).await;
    // On a busy machine the new template may be in use by now, as the second file that was written.
    let is_old =
        async || world.pgbouncer.databases().await.len() == 1 || running.state.borrow().writes == 2;
    eventually("the old template was used first", is_old).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_databases_follow_while_clients_are_held() {
    let mut world = world(POLL).await;
    publish_with(&world.etcd, ("pg01", ONE, 6), &[("pg02", TWO)]).await;
    let many: String = (1..10_000).map(|n| format!("t{n} = host={{{{.Host}}}}\n")).collect();
    write_template(&world.pgbouncer, &format!("{DATABASES}{many}"));
    // PgBouncer needs seconds to read so many, once for each node and then to use them.
    let is_used = world.state.wait_for(|state| state.writes == 2 && state.proven);
    drop(
        tokio::time::timeout(3 * hang_limit(), is_used)
            .await
            .expect("the template is used")
            .unwrap(),
    );
    let (reloads, begun) = (world.reload_count(), Instant::now());
    publish_with(&world.etcd, ("pg02", TWO, 7), &[("pg01", ONE)]).await;
    let held = pgcm::config::Failover::default().pause_expiry.get();
    world.follow(TWO, hang_limit()).await.unwrap();
    goal("PgBouncer follows with 10,000 databases before the pause expires", begun.elapsed(), held);
    // Another RELOAD would take as long again.
    assert_eq!(world.reload_count(), reloads + 1);
    let shown = world.pgbouncer.databases().await;
    assert_eq!(shown.len(), 10_000);
    assert!(shown.iter().all(|database| database.host.as_deref() == Some(TWO)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_alone_proves_nothing_if_the_files_can_be_tested() {
    let mut world = world(POLL).await;
    world.moves_to_where_its_file_is_wrong().await;
    let limit = Duration::from_secs(2);
    let followed = world.follow(TWO, limit).await;
    followed.expect_err("PgBouncer answers RELOAD, but does not use the file");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_catch_all_that_still_leads_to_an_old_primary_is_named() {
    let mut world = world(POLL).await;
    world.use_template("[databases]\n* = host={{.Host}}\n").await;
    assert_eq!(world.host_of("any").await, ONE);
    world.use_template("[databases]\napp = host={{.Host}}\n").await;
    assert_eq!(world.state.borrow().forgotten, None);
    // PgBouncer still lets a client in.
    let _client = tokio::spawn(connect(world.pgbouncer.port, "any"));
    world.move_to("pg02", TWO).await;
    world.until("it is named", |state| state.forgotten.is_some()).await;
    let warning = world.state.borrow().forgotten.clone().unwrap();
    assert!(warning.says(&format!("database any at {ONE}")), "{warning}");
    world.pgbouncer.stop();
    world.pgbouncer.start().await;
    world.until("a restart helps", |state| state.forgotten.is_none() && state.proven).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn while_clients_wait_pgbouncer_gets_one_reload_between_two_questions() {
    let mut world = world(Duration::from_secs(3_600)).await;
    let text = fs::read_to_string(&world.template).unwrap();
    write(&world.pgbouncer, "template", &format!("{text}verbose = 1\n"));
    publish_with(&world.etcd, ("pg01", ONE, 6), &[("pg02", TWO)]).await;
    world.until("the template is used", |state| state.writes == 2 && state.proven).await;
    let asked = |world: &World| -> Vec<String> {
        let log = world.pgbouncer.log();
        let asked = log.lines().filter_map(|line| line.split_once("got admin query: "));
        asked.map(|(_, query)| query.to_owned()).collect()
    };
    // The questions of an earlier pass may come late. Then the primary moves again.
    let (timeline, nodes) = (Cell::new(6), [("pg01", ONE), ("pg02", TWO)]);
    eventually("one look at the logins, a RELOAD and one question come first", async || {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let before = asked(&world).len();
        timeline.set(timeline.get() + 1);
        let [(name, address), old] =
            if timeline.get() % 2 == 0 { nodes } else { [nodes[1], nodes[0]] };
        publish_with(&world.etcd, (name, address, timeline.get()), &[old]).await;
        let follows = |state: &ProxyState| state.proven && state.address == address.parse().ok();
        until(&mut world.state.clone(), "it follows", follows).await;
        let asked = asked(&world).split_off(before);
        // The next pass may ask again, when clients no longer wait.
        assert_eq!(asked.iter().filter(|query| *query == "RELOAD").count(), 1, "{asked:?}");
        equal(asked[..3].to_vec(), ["SHOW SERVERS", "RELOAD", "SHOW DATABASES"])
    })
    .await;
}

async fn log_in(port: u16, user: &str, password: &str, database: &str) -> Result<String, String> {
    let mut config = login("127.0.0.1", port, user, database);
    let client =
        connect_by(config.password(password)).await.map_err(|error| format!("{error:?}"))?;
    Ok(value(&client, "SELECT host(inet_server_addr())").await)
}

/// 280, 297 and 498: PgBouncer rejected logins after a RELOAD.
#[tokio::test(flavor = "multi_thread")]
async fn new_logins_through_a_catch_all_and_auth_query_work_after_a_change() {
    let postgres: Postgres = start_postgres().await;
    let client = connect(postgres.port, "postgres").await.unwrap();
    for role in ["lookup SUPERUSER", "early", "held", "late"] {
        let name = role.split(' ').next().unwrap();
        let command = format!("CREATE ROLE {role} LOGIN PASSWORD '{name}'");
        client.simple_query(&command).await.unwrap();
    }
    client.simple_query("CREATE DATABASE other").await.unwrap();
    let mut world = world(POLL).await;
    write(
        &world.pgbouncer,
        "hba",
        "host all all 127.0.0.1/32 scram-sha-256\nlocal all all trust\n",
    );
    write(&world.pgbouncer, "auth", "\"lookup\" \"lookup\"\n\"pgbouncer\" \"\"\n");
    let databases =
        format!("[databases]\n* = host={{{{.Host}}}} port={} auth_user=lookup\n", postgres.port);
    let settings = settings(
        world.pgbouncer.dir(),
        world.pgbouncer.port,
        "auth_type = hba\n\
        auth_hba_file = DIR/hba\nauth_file = DIR/auth\n\
        auth_query = SELECT usename, passwd FROM pg_catalog.pg_shadow WHERE usename = $1",
    );
    set_master(&world.etcd, "127.0.0.1").await;
    world.follow("127.0.0.1", hang_limit()).await.unwrap();
    write(&world.pgbouncer, "template", &format!("{databases}\n{settings}"));
    world.until("the template is used", |state| state.writes == 3 && state.proven).await;
    let port = world.pgbouncer.port;
    assert_eq!(log_in(port, "early", "early", "postgres").await.as_deref(), Ok("127.0.0.1"));

    let session = world.pgbouncer.session().await;
    session.pause(hang_limit()).await.unwrap();
    set_master(&world.etcd, "127.0.0.2").await;
    world.follow("127.0.0.2", hang_limit()).await.unwrap();
    let held = [("held", "postgres"), ("early", "postgres"), ("early", "other")]
        .map(|(user, database)| tokio::spawn(log_in(port, user, user, database)));
    // PgBouncer has no command that shows logins that wait.
    tokio::time::sleep(Duration::from_millis(200)).await;
    session.resume().await.unwrap();
    for login in held {
        assert_eq!(login.await.unwrap().as_deref(), Ok("127.0.0.2"));
    }
    for (user, database) in [("late", "other"), ("late", "postgres"), ("early", "postgres")] {
        assert_eq!(log_in(port, user, user, database).await.as_deref(), Ok("127.0.0.2"));
    }
    assert!(log_in(port, "late", "wrong", "postgres").await.is_err());
}

#[tokio::test]
async fn check_config_refuses_what_pgbouncer_refuses_and_nothing_else() {
    let server = start_etcd().await;
    let pgcm = support::pgcm::Pgcm::new(&server);
    let (template, target) = (pgcm.path("t"), pgcm.path("ini"));
    pgcm.set("[node]\naddress = \"127.0.0.1\"");
    pgcm.set(&format!("[[proxy.templates]]\nsource = {template:?}\ntarget = {target:?}\n"));
    for (databases, expected, words) in [
        ("shop = host={{.Host}}\n\"North Shop\" = host={{.Host}}", 2, "line 3: PgBouncer cannot"),
        ("shop = host={{ primary.name }}.db.example.net", 0, "config.toml is valid\n"),
        ("* = host={{.Host}}\nreports = host=127.0.0.9", 0, "config.toml is valid\n"),
    ] {
        let text =
            format!("[databases]\n{databases}\n[pgbouncer]\nserver_tls_sslmode = verify-full\n");
        fs::write(&template, text).unwrap();
        let (status, stdout, stderr) = pgcm.run(&["check-config"]);
        assert_eq!(status, expected, "{databases}: {stdout}{stderr}");
        assert!((stdout + &stderr).says(words), "{databases}: {stderr}");
        assert!(!target.exists());
    }
    // After a major upgrade the primary has another port than the default.
    let primary = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = primary.local_addr().unwrap().port();
    fs::write(&target, format!("[databases]\nshop = host=127.0.0.1 port={port}\n")).unwrap();
    for (port, expected) in [("{{ port }}", 0), ("1", 2)] {
        fs::write(&template, format!("[databases]\nshop = host={{{{ host }}}} port={port}\n"))
            .unwrap();
        let (status, stdout, stderr) = pgcm.run(&["check-config"]);
        assert_eq!(status, expected, "{port}: {stdout}{stderr}");
    }
}

#[tokio::test]
async fn an_interrupted_check_leaves_no_copies_and_no_pgbouncer() {
    let server = start_etcd().await;
    let pgcm = support::pgcm::Pgcm::new(&server);
    let (template, target, copies) = (pgcm.path("t"), pgcm.path("ini"), pgcm.path("copies"));
    fs::create_dir(&copies).unwrap();
    // PgBouncer reads this for seconds.
    let many: String = (0..20_000).map(|n| format!("t{n} = host={{{{.Host}}}}\n")).collect();
    fs::write(&template, format!("[databases]\n{many}")).unwrap();
    pgcm.set(&format!("[[proxy.templates]]\nsource = {template:?}\ntarget = {target:?}\n"));
    let child = pgcm.command(&["check-config"]).env("TMPDIR", &copies).spawn().unwrap();
    let has_copies = || fs::read_dir(&copies).unwrap().count() > 0;
    eventually("PgBouncer is asked", async || has_copies()).await;
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
    let (status, _, words) = support::pgcm::end(child);
    assert_eq!(status, 6, "{words}");
    assert!(!has_copies());
}
