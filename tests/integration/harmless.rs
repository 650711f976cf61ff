//! `pgcm proxy` does not stop the clients of a real PgBouncer, whatever people do to it and to its files.

use crate::support;

use std::{fs, path::Path};

use nix::sys::signal::Signal;
use pgcm::rpc::pb;
use pgcm_testing::{equal, hang_limit};
use support::{
    daemon::{Daemon, start_proxy},
    etcd::{EtcdServer, put, start_etcd},
    eventually, free_port,
    pgbouncer::{Pgbouncer, settings, start_unrouted},
    postgres::{Postgres, connect, login, start_postgres, value},
    process::{Process, postgres_binary},
    silence::silence,
};

use crate::logins::{admit, findings, publish};

struct Site {
    proxy: Daemon,
    pgbouncer: Pgbouncer,
    postgres: Postgres,
    etcd: EtcdServer,
    /// The template with which clients work.
    good: String,
}

impl Site {
    /// `extra` are more settings of PgBouncer.
    async fn start(extra: &str) -> Self {
        Self::with(extra, "", async |_| {}).await
    }

    /// `of_proxy` are more settings of the section `[proxy]`. `first` runs before the proxy starts.
    async fn with(extra: &str, of_proxy: &str, first: impl AsyncFnOnce(&EtcdServer)) -> Self {
        let (etcd, postgres) = tokio::join!(start_etcd(), start_postgres());
        publish(&etcd, &postgres, &postgres).await;
        first(&etcd).await;
        let pgbouncer = start_unrouted(extra).await;
        let place = format!("host={{{{.Host}}}} port={}", postgres.port);
        let own = settings(pgbouncer.dir(), pgbouncer.port, extra);
        let good = format!("[databases]\napp = {place} dbname=postgres\n* = {place}\n{own}");
        let proxy = start_proxy(&etcd, &pgbouncer, &good, of_proxy).await;
        let site = Self { proxy, pgbouncer, postgres, etcd, good };
        site.has("dbname=postgres").await;
        site
    }

    fn change(&self, template: &str) {
        let new = self.pgbouncer.dir().join("new");
        fs::write(&new, template).expect("writable");
        fs::rename(new, self.pgbouncer.dir().join("template")).expect("renamed");
    }

    fn file(&self) -> String {
        fs::read_to_string(&self.pgbouncer.file).expect("readable")
    }

    async fn has(&self, words: &str) {
        eventually(words, async || Some(self.file()).filter(|file| file.contains(words))).await;
    }

    async fn finds(&self, check: &str, words: &str) -> String {
        eventually(words, async || {
            let all = findings(&self.proxy).await;
            let found = all.iter().find(|it| it.check == check && it.message.contains(words));
            found.map(|found| found.message.clone()).ok_or(all.clone())
        })
        .await
    }

    async fn serves(&self) {
        let client = eventually("a client logs in", || connect(self.pgbouncer.port, "app")).await;
        assert_eq!(value(&client, "SELECT 1").await, "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_template_with_which_clients_could_not_work_never_replaces_a_working_one() {
    let site = Site::start("").await;
    site.serves().await;
    let client = connect(site.pgbouncer.port, "app").await.expect("connected");
    let (before, port, closed) = (site.file(), format!("port={}", site.postgres.port), free_port());
    let doubling = format!("{{% set a = 'ab' %}}{}[databases]", "{% set a = a ~ a %}".repeat(40));
    // A long template may take more steps, which are enough to fill the memory.
    let long = format!("{{#{}#}}{doubling}", " ".repeat(20 << 20));
    for (right, wrong, words) in [
        (
            &*port,
            &*format!("port={closed}"),
            &*format!("nothing answers at host 127.0.0.1, port {closed}"),
        ),
        ("}} port", "}}:5432 port", "`127.0.0.1:5432` is no host"),
        (
            "}} port",
            "}}\u{a0}port",
            "line 2: PgBouncer cannot use it: the line has a no-break space",
        ),
        ("dbname=postgres", "dbname=postgers", "database app, user postgres: "),
        ("/users", "/missing", "authentication failed"),
        (
            "[pgbouncer]",
            "[pgbouncer]\nserver_tls_sslmode = require",
            "database app, user postgres: ",
        ),
        ("auth_type = trust", "auth_type = hba", "there is no auth_hba_file"),
        ("pool_mode =", "max_client_conn = 0\npool_mode =", "max_client_conn is 0"),
        (
            "listen_addr = 127.0.0.1",
            "listen_addr = 192.0.2.7",
            "does not have listen_addr 192.0.2.7",
        ),
        (
            "app = host={{.Host}}",
            "app = host=127.0.0.2",
            "database app is in use, and would have the address of a standby",
        ),
        ("[databases]", &doubling, "within 1000000 steps"),
        ("[databases]", &long, "more than 512 MiB"),
    ] {
        assert!(site.good.contains(right), "{right} in {}", site.good);
        site.change(&site.good.replace(right, wrong));
        site.finds("pgbouncer-follows", words).await;
        assert_eq!(site.file(), before, "{wrong}");
        assert_eq!(value(&client, "SELECT 1").await, "1");
    }
    site.change(&format!(
        "\u{feff}{}",
        site.good.replace("dbname=postgres", "dbname=postgres pool_size=7")
    ));
    site.has("pool_size=7").await;
    site.proxy.answers("/health", 200, "healthy").await;
    site.serves().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_playbook_that_knows_nothing_of_pgcm_adds_a_database() {
    let site = Site::with("", "former-places = [\"host=127.0.0.9 port=1\"]", async |_| {}).await;
    let client = connect(site.pgbouncer.port, "app").await.expect("connected");
    let old_way = site
        .good
        .replace(&format!("{{{{.Host}}}} port={}", site.postgres.port), "127.0.0.9 port=1");
    let more = "shop = host=127.0.0.9 port=1 dbname=postgres\n* =";
    fs::write(&site.pgbouncer.file, old_way.replace("* =", more)).expect("writable");
    site.has("shop = host=127.0.0.1").await;
    site.pgbouncer.signal(Signal::SIGHUP);
    let new = eventually("a client logs in", || connect(site.pgbouncer.port, "shop")).await;
    assert_eq!([value(&client, "SELECT 1").await, value(&new, "SELECT 1").await], ["1", "1"]);
    let template = fs::read_to_string(site.pgbouncer.dir().join("template")).expect("readable");
    assert!(template.contains("shop = host={{.Host}}"), "{template}");
    assert!(findings(&site.proxy).await.iter().all(|it| it.check != "edited-file"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_leads_to_the_primary_also_while_etcd_names_none() {
    let site = Site::with("", "former-places = [\"host=127.0.0.9 port=1\"]", async |_| {}).await;
    site.serves().await;
    put(&site.etcd.client(), "/master", "nobody").await;
    site.proxy.answers("/health", 503, "not an IP address").await;
    let more = "shop = host=127.0.0.9 port=1 dbname=postgres\n* =";
    fs::write(&site.pgbouncer.file, site.file().replace("* =", more)).expect("writable");
    site.has("shop = host=127.0.0.1").await;
    site.serves().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_the_written_file_removes_a_database_when_its_clients_have_left() {
    let site = Site::start("").await;
    let client = connect(site.pgbouncer.port, "app").await.expect("connected");
    let with_other = site.good.replace("* =", "other =");
    site.change(&with_other);
    // An edit between pgcm's write and its reload would be loaded.
    let is_loaded = async || site.pgbouncer.databases().await.iter().any(|it| it.name == "other");
    eventually("PgBouncer has loaded the template", is_loaded).await;
    fs::write(&site.pgbouncer.file, site.file().replace("app =", "shop =")).expect("writable");
    site.finds("pgbouncer-follows", "database app is in use, and would be gone").await;
    assert_eq!(value(&client, "SELECT 1").await, "1");
    drop(client);
    site.has("shop =").await;
    site.proxy.answers("/health", 200, "healthy").await;
    let template = fs::read_to_string(site.pgbouncer.dir().join("template")).expect("readable");
    assert_eq!(template, with_other.replace("app =", "shop ="));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_the_written_file_that_cannot_work_is_kept_and_reported() {
    let site = Site::start("").await;
    let written = site.file();
    assert!(written.starts_with("; pgcm writes this file"), "{written}");
    let edited = format!("{written}default_pool_size = many\n");
    fs::write(site.pgbouncer.dir().join("new"), &edited).expect("writable");
    fs::rename(site.pgbouncer.dir().join("new"), &site.pgbouncer.file).expect("renamed");
    let told = site.finds("edited-file", "is kept as ").await;
    let (_, copy) = told.rsplit_once(' ').expect("a path");
    assert_eq!((fs::read_to_string(copy).expect("kept"), site.file()), (edited, written));
    assert!(site.proxy.log().contains("proxy.file.edit"));
    site.proxy.answers("/health", 200, "healthy").await;
    fs::remove_file(copy).expect("removed");
    let is_quiet = async || findings(&site.proxy).await.iter().all(|it| it.check != "edited-file");
    eventually("the warning ends", is_quiet).await;
}

/// The registered supervise is behind a firewall, and then killed. The Postgres answers at each address.
#[tokio::test(flavor = "multi_thread")]
async fn without_supervise_clients_use_the_floating_address_until_a_newer_primary_is_published() {
    let web_port = free_port();
    let firewall = silence("127.0.0.1", web_port).await;
    let register = async |server: &EtcdServer| {
        let etcd = server.client();
        let view = etcd.get("/cluster").await.expect("read").expect("there").value;
        put(&etcd, "/cluster", &view.replacen('{', &format!("{{\"web_port\":{web_port},"), 1))
            .await;
        put(&etcd, "/agents/pg01/supervise", "{}").await;
    };
    let site = Site::with("", "floating-address = \"127.0.0.2\"", register).await;
    let client = connect(site.pgbouncer.port, "app").await.expect("connected");
    client.simple_query("BEGIN").await.expect("begun");
    // Time in which the detour would begin.
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    assert!(!site.file().contains("host=127.0.0.2"), "{}", site.proxy.log());
    drop(firewall);
    site.has("host=127.0.0.2").await;
    site.proxy.answers("/health", 503, "uses the floating address").await;
    // Time in which the clients of an old primary would be disconnected.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    client.simple_query("COMMIT").await.expect("the transaction has survived");
    let etcd = site.etcd.client();
    let view = etcd.get("/cluster").await.expect("read").expect("there").value;
    put(&etcd, "/cluster", &view.replace("\"timeline\":1", "\"timeline\":2")).await;
    eventually("the detour ends", async || site.proxy.log().contains("proxy.nodes.end")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pgbouncer_ends_after_sigterm_while_the_proxy_runs() {
    let site = Site::start("").await;
    site.pgbouncer.signal(Signal::SIGTERM);
    let has_ended = async || Some(site.pgbouncer.log()).filter(|log| log.contains("exit"));
    eventually("PgBouncer ends", has_ended).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_is_not_utf_8_stops_nothing() {
    let site = Site::start("").await;
    let log = site.pgbouncer.dir().join("psql");
    let script = format!(
        "\"$0\" -w -h 127.0.0.1 -p {} -U postgres -d \"$(printf 'b\\374cher')\"",
        site.pgbouncer.port
    );
    let psql = postgres_binary("psql");
    Process::start(
        Path::new("/bin/sh"),
        &["-c", &script, psql.to_str().expect("UTF-8")],
        &log,
        false,
    )
    .ends();
    let session = site.pgbouncer.session().await;
    assert!(session.pools().await.expect("pools").iter().any(|pool| pool.database == "\u{fffd}"));
    let found = findings(&site.proxy).await;
    assert!(!found.iter().any(|it| it.check.starts_with("pgbouncer-")), "{found:?}");
    site.serves().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_auth_user_that_cannot_log_in_is_not_healthy() {
    // As the usual function does, it returns a row of nulls for an unknown user.
    let site = Site::start("auth_user = gate\nauth_query = SELECT * FROM secret_of($1)\n").await;
    let sql = connect(site.postgres.port, "postgres").await.expect("connected");
    sql.batch_execute("CREATE ROLE gate SUPERUSER LOGIN PASSWORD 'x'").await.expect("made");
    admit(&site.postgres, &sql, "trust").await;
    let hba = site.postgres.socket_dir().join("data/pg_hba.conf");
    let rules = fs::read_to_string(&hba).expect("readable");
    fs::write(&hba, format!("host all gate 127.0.0.0/8 scram-sha-256\n{rules}")).expect("writable");
    sql.batch_execute("SELECT pg_reload_conf()").await.expect("reloaded");
    let config = login("127.0.0.1", site.pgbouncer.port, "shop", "app");
    // The client gets an error, or waits.
    tokio::spawn(async move { config.connect(tokio_postgres::NoTls).await.map(drop) });
    site.proxy.answers("/health", 503, "database app, auth_user and auth_query: ").await;
    admit(&site.postgres, &sql, "trust").await;
    let function = "CREATE FUNCTION secret_of(name, OUT name, OUT text) LANGUAGE sql \
                    AS 'SELECT usename, passwd FROM pg_shadow WHERE usename = $1'";
    let has_failed =
        async || site.proxy.get("/health").await.1.contains("password authentication failed");
    eventually("only the function is missing", async || !has_failed().await).await;
    site.proxy.answers("/health", 503, "auth_user and auth_query: ").await;
    sql.batch_execute(function).await.expect("made");
    site.proxy.answers("/health", 200, "healthy").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_is_removed_only_when_it_is_no_longer_in_use() {
    let site = Site::start("").await;
    site.serves().await;
    site.change(&site.good.replace("app =", "shop =").replace("* =", "other ="));
    site.finds("pgbouncer-follows", "database app is in use, and would be gone").await;
    site.serves().await;
    site.pgbouncer.command("RECONNECT app").await;
    site.has("shop =").await;
}

/// `pgcm status` compares them with those that the primary bars.
#[tokio::test(flavor = "multi_thread")]
async fn the_logins_that_clients_need_are_listed_with_the_names_of_postgres() {
    let site = Site::start("").await;
    site.serves().await;
    let login = pb::Login { user: "postgres".to_owned(), database: "postgres".to_owned() };
    eventually("the proxy lists the login", async || {
        let health = site.proxy.peer().health(hang_limit()).await.expect("an answer");
        equal(health.needed_logins, vec![login.clone()])
    })
    .await;
}
