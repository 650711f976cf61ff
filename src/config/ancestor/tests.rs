use std::path::Path;

use pgcm_testing::Says;

use crate::config::{
    Config,
    ancestor::{
        given::{Given, find},
        keys::{KEYS, Meaning},
    },
    load::parse,
    new_form,
    source::Source,
};

const PLAYGROUND: &str = include_str!("../../../tests/data/ancestor/config.toml");

/// No value is a default of either program.
const CHANGED: &str = r#"
    etcd-endpoints = ["one:2379", "http://two:2379"]
    etcd-namespace = "/shop"
    etcd-postgres-master-key = "/leader"
    etcd-timeout = "1500ms"
    log-level = "warn"
    bind-address = "10.0.0.4:7000"
    postgres-master-crm-xpath = "//node/*/nvpair[@name='shop-data-status'][@value='LATEST']/../.."
    pacemaker-poll-interval = ".5s"
    pacemaker-get-timeout = "7s"
    pgbouncer-user = "admin"
    pgbouncer-socket-dir = "/run/pool"
    pgbouncer-port = 7432
    pgbouncer-config-template-file = "/srv/pool.in"
    pgbouncer-config-file = "/srv/pool.ini"
    pgbouncer-timeout = 4_000_000_000
    etcd-stream-poll-interval = "250000µs"
    health-check-timeout = "8s"
    lock-timeout = "1m0s"
    pause-timeout = "2s"
    Pause-Expiry = "0.5m"
    resume-timeout = "6s"
    pacemaker-timeout = "1m30s"
"#;

fn try_load(text: Option<&str>, outside: &[Given]) -> Result<Config, String> {
    parse(Path::new("config.toml"), text, outside).map_err(|error| error.to_string())
}

fn load(text: &str) -> Config {
    try_load(Some(text), &[]).expect("must load")
}

fn refused(text: &str) -> String {
    try_load(Some(text), &[]).expect_err("must be refused")
}

fn flag(name: &str, value: &str) -> Given {
    let (key, name) = find(name).expect("a key");
    Given::flag(key, name, value.to_owned())
}

fn settings(config: Config) -> Config {
    Config { source: Source::default(), ..config }
}

fn warnings(config: &Config) -> String {
    config.source.warnings().cloned().collect::<Vec<_>>().join("\n")
}

/// The key in etcd that has the primary's address.
fn primary_key(config: &Config) -> String {
    match config.etcd.primary_key.as_str() {
        "" => format!("{}/master", config.etcd.namespace),
        key => key.to_owned(),
    }
}

#[test]
fn each_value_arrives_at_its_setting() {
    let ours = r#"
        log.level = "warning"
        api.supervise-listen = "10.0.0.4:7000"
        proxy.poll-interval = "250ms"
        proxy.templates = [{ source = "/srv/pool.in", target = "/srv/pool.ini" }]
        [etcd]
        endpoints = ["http://one:2379", "http://two:2379"]
        namespace = "/pgcm/shop/leader"
        primary-key = "/shop/leader"
        call-timeout = "1.5s"
        [pacemaker]
        resource = "shop"
        poll-interval = "500ms"
        command-timeout = "7s"
        constraint-lifetime = "130s"
        [pgbouncer]
        admin-user = "admin"
        admin-sockets = ["/run/pool/.s.PGSQL.7432"]
        query-timeout = "4s"
        [failover]
        health-check-timeout = "8s"
        lock-timeout = "60s"
        pause-timeout = "2s"
        pause-expiry = "30s"
        resume-timeout = "6s"
        pacemaker-timeout = "90s"
    "#;
    assert_eq!(settings(load(CHANGED)), settings(load(ours)));
}

#[test]
fn each_key_has_a_setting_that_exists_or_is_ignored_with_a_reason() {
    let ours = toml::Table::try_from(Config::default()).expect("a table");
    for key in KEYS {
        if let Meaning::Ignored(why) = key.meaning {
            for name in key.names {
                let config = load(&format!("etcd-namespace = \"/a\"\n{name} = [1.5]"));
                assert_eq!(warnings(&config), format!("line 2: {name} is ignored, because {why}"));
            }
        } else {
            let (section, name) = key.setting.split_once('.').expect("a setting");
            assert!(ours[section].get(name).is_some(), "{}", key.setting);
        }
    }
}

#[test]
fn the_new_form_loads_to_the_same_settings_alone_and_below_the_old_form() {
    let playground = PLAYGROUND.split("\n[api]").next().expect("its own keys");
    for old in [
        playground,
        CHANGED,
        "etcd-endpoints = \"https://a:2379 https://b:2379\"",
        "pause-expiry = \"4s\"\npacemaker-timeout = \"1h\"\nbind-address = \":8081\"",
    ] {
        let config = load(old);
        let new = new_form::changed(&config);
        assert_eq!(warnings(&load(&new)), "", "{new}");
        assert_eq!(settings(load(&new)), settings(config.clone()), "{new}");
        assert_eq!(settings(load(&new_form::all(&config))), settings(config), "{old}");
    }
    for old in [playground, CHANGED] {
        let both = format!("{old}\n{}", new_form::changed(&load(old)));
        assert_eq!(settings(load(&both)), settings(load(old)), "{both}");
    }
}

#[test]
fn the_primary_stays_in_the_same_key_and_clusters_stay_apart() {
    for (text, key, namespace) in [
        ("etcd-namespace = \"/postgres\"", "/postgres/master", "/postgres"),
        ("etcd-namespace = \"/a/\"\netcd-postgres-master-key = \"master\"", "/a/master", "/a"),
        ("postgres-master-etcd-key = \"/a/b/master\"", "/a/b/master", "/a/b"),
        ("bind-address = \":8080\"", "/master", "/pgcm/master"),
        ("etcd-namespace = \"\"", "/master", "/pgcm/master"),
        ("etcd-namespace = \"a\"", "a/master", "/pgcm/a/master"),
        ("etcd-namespace = \"/a/\"", "/a//master", "/pgcm/a//master"),
        ("etcd-namespace = \"/a\"\netcd-postgres-master-key = \"/one\"", "/a/one", "/pgcm/a/one"),
        ("etcd-namespace = \"/a\"\netcd-postgres-master-key = \"/two\"", "/a/two", "/pgcm/a/two"),
        ("etcd-postgres-master-key = \"/one\"\netcd.namespace = \"/a\"", "/a/one", "/a"),
        ("bind-address = \":8080\"\netcd.namespace = \"/a\"", "/a/master", "/a"),
    ] {
        let config = load(text);
        assert_eq!((&*primary_key(&config), &*config.etcd.namespace), (key, namespace), "{text}");
    }
    let error = refused("etcd.primary-key = \"/postgres/agents/x\"");
    assert!(error.says("other values in /postgres/agents"), "{error}");
}

#[test]
fn its_defaults_count_only_in_its_file_or_without_a_file() {
    let flags = [flag("log-level", "debug")];
    for (file, key, lock_timeout) in [
        (Some("pause-timeout = \"5s\""), "/master", "5s"),
        (None, "/master", "5s"),
        (Some("etcd-timeout = \"5s\"\nfailover.lock-timeout = \"1s\""), "/master", "1s"),
        (Some("failover.pause-timeout = \"5s\""), "/postgres/master", "0s"),
    ] {
        let config = try_load(file, &flags).expect("must load");
        let found = (primary_key(&config), config.failover.lock_timeout.to_string());
        assert_eq!(found, (key.to_owned(), lock_timeout.to_owned()), "{file:?}");
    }
    let error = refused("log-level = \"info\"\n[etcd]\nendpoints = [\"http://a:2379\"]");
    assert!(error.contains("line 3") && error.says("different default namespaces"), "{error}");
}

#[test]
fn a_flag_replaces_a_variable_and_a_variable_replaces_both_forms_in_the_file() {
    let variables = Given::variables(|name| match name {
        "PGCM_ETCD_NAMESPACE" | "PGCM_PGBOUNCER_USER" => Some("/variable".to_owned()),
        "PGCM_PGBOUNCER_PORT" => Some(String::new()),
        _ => None,
    });
    let outside = [variables, vec![flag("pgbouncer-user", "flag")]].concat();
    for file in [
        "etcd-namespace = \"/file\"\npgbouncer-user = \"file\"",
        "etcd.namespace = \"/file\"\npgbouncer.admin-user = \"file\"",
    ] {
        let config = try_load(Some(file), &outside).expect("must load");
        assert_eq!((&*config.etcd.namespace, &*config.pgbouncer.admin_user), ("/variable", "flag"));
    }
}

#[test]
fn forms_that_contradict_each_other_are_refused_with_both_lines() {
    for (old, section, new) in [
        ("pause-timeout = \"3s\"", "failover", "pause-timeout = \"4s\""),
        ("etcd-namespace = \"/a\"", "etcd", "namespace = \"/b\""),
        ("etcd-postgres-master-key = \"/a\"", "etcd", "primary-key = \"/b\""),
        ("etcd-endpoints = [\"a:1\"]", "etcd", "endpoints = [\"http://b:1\"]"),
        ("bind-address = \":7000\"", "api", "supervise-listen = \"0.0.0.0:8080\""),
        ("pgbouncer-port = \"7432\"", "pgbouncer", "admin-sockets = [\"/run/.s.PGSQL.6432\"]"),
        ("pgbouncer-password = \"a\"", "pgbouncer", "password-file = \"/b\""),
        ("pgbouncer-config-file = \"/a\"", "proxy", "templates = [{ target = \"/b\" }]"),
    ] {
        let name = |line: &'static str| line.split(' ').next().expect("a key");
        let words = format!("line 1: {} contradicts {section}.{} in line 3", name(old), name(new));
        let error = refused(&format!("{old}\n[{section}]\n{new}"));
        assert!(error.contains(&words), "{error}");
    }
    let error = refused("etcd-postgres-master-key = \"/a\"\npostgres-master-etcd-key = \"/b\"");
    assert!(error.contains("line 1") && error.contains("line 2"), "{error}");
    let same = load(
        "etcd-namespace = \"/a\"\nhealth-check-timeout = \"2s\"\nfailover.health-check-timeout = \"2000ms\"",
    );
    assert_eq!(same.failover.health_check_timeout.to_string(), "2s");
}

#[test]
fn times_that_would_break_our_rules_are_changed_with_a_warning() {
    for (text, words) in [
        ("pacemaker-get-timeout = \"500ms\"", "is 500ms, but pacemaker.command-timeout is 5s"),
        ("health-check-timeout = \"2s\"", "failover.health-check-timeout is 5s"),
        ("pacemaker-timeout = \"2s\"", "failover.move-timeout is 20s"),
        ("pacemaker-timeout = \"10m\"", "failover.move-timeout is 9m 20s"),
        ("etcd-stream-poll-interval = \"1m0s\"", "proxy.poll-interval is 1s"),
        ("lock-timeout = \"1h0m0s\"", "failover.lock-timeout is 10m"),
        ("pause-timeout = \"30s\"", "failover.pause-timeout is 12s 500ms"),
        ("pause-expiry = \"4s\"", "failover.pause-timeout is 2s"),
    ] {
        let said = warnings(&load(text));
        assert!(said.says(words), "{said}");
    }
}

#[test]
fn an_address_to_bind_may_be_a_port_or_a_name() {
    for (text, listen) in [
        ("bind-address = \":7000\"", "0.0.0.0:7000"),
        (
            "etcd-namespace = \"/a\"\nbind-address = \":7000\"\nnode.address = \"fd00::4\"",
            "[::]:7000",
        ),
        ("bind-address = \"localhost:7000\"", "127.0.0.1:7000"),
    ] {
        assert_eq!(load(text).api.supervise_listen, listen);
    }
    assert_eq!(load("bind-address = \":8081\"").api.proxy_listen, "0.0.0.0:8082");
}

#[test]
fn mistakes_are_named_with_their_line() {
    for (text, words) in [
        ("pause-timeout = 5", "line 1: pause-timeout: 5 means nanoseconds"),
        ("\npause-timeout = \"soon\"", "line 2: pause-timeout: `soon` is not a duration"),
        ("pause-timeout = \"0s\"", "more than zero (see line 1: pause-timeout)"),
        ("pgbouncer-port = 70000", "line 1: pgbouncer-port: `70000` is not a port"),
        ("pgbouncer-user = [\"a\"]", "line 1: pgbouncer-user needs a value in quotes"),
        ("bind-address = \"8080\"", "line 1: bind-address: `8080` is not an address"),
        ("etcd-endpoints = []", "etcd.endpoints is empty"),
        ("[api]\netcd-namespace = \"/a\"", "line 2: etcd-namespace does not belong in [api]"),
        ("log-level = \"info\"\n[apii]\n", "line 2: unknown field `apii`"),
        ("ca-file = \"/ca\"", "line 1: unknown field `ca-file`"),
    ] {
        let error = refused(text);
        assert!(error.says(words), "{error}");
    }
    let said = warnings(&load("manager = \"patroni\"\netcd-namespace = \"/a\"\nteam = \"db\""));
    assert!(said.starts_with("line 3: team is ignored") && !said.contains('\n'), "{said}");
}

#[test]
fn secrets_are_used_but_never_shown() {
    let config = load(
        "pgbouncer-password = \"hunter2\"\netcd-endpoints = [\"root:hunter2@a:2379\"]\n\
         [[events]]\ncommand = [\"notify\", \"--token=hunter2\"]",
    );
    let password = config.console_password().expect("a password");
    assert_eq!(password.read().expect("no file is read"), "hunter2");
    let new = new_form::changed(&config);
    assert!(new.contains("password-file = ") && new.contains("[[events]]"), "{new}");
    let wrong =
        refused("pgbouncer-password = [\"hunter2\"]") + &refused("pgbouncer-password = hunter2");
    for shown in [new, new_form::all(&config), format!("{:?}", config.source), wrong] {
        assert!(!shown.contains("hunter2"), "{shown}");
    }
}

#[test]
fn the_namespace_never_changes_by_accident() {
    let flags = [flag("etcd-endpoints", "a:2379")];
    for file in [None, Some(""), Some("api.ca-file = \"/ca\"\nnode.address = \"10.0.0.4\"")] {
        assert_eq!(primary_key(&try_load(file, &flags).expect("must load")), "/master", "{file:?}");
    }
    let error = refused("log-level = \"debug\"\n[node]\naddress = \"10.0.0.4\"");
    assert!(error.contains("line 3") && error.contains("etcd-namespace = \"\""), "{error}");
    let advised = "etcd-namespace = \"\"\nlog-level = \"debug\"\n[node]\naddress = \"10.0.0.4\"";
    assert_eq!(primary_key(&try_load(Some(advised), &[]).expect("must load")), "/master");
    let only = |wanted: &str| Given::variables(|name| (name == wanted).then(|| "/a".to_owned()));
    assert!(!only("PGCM_LOG_LEVEL")[0].replaces_a_file());
    let config = try_load(Some("etcd.namespace = \"/b\""), &only("PGCM_ETCD_NAMESPACE"));
    let said = warnings(&config.expect("must load"));
    assert_eq!(said, "PGCM_ETCD_NAMESPACE replaces etcd.namespace of the file");
}

#[test]
fn a_login_that_cannot_be_told_from_the_members_is_refused_and_not_shown() {
    for text in [
        "etcd-endpoints = [\"http://root:hun,ter2@a:2379\"]",
        "etcd.endpoints = [\"http://a:2379,http://root:hunter2@b:2379\"]",
    ] {
        let error = refused(text);
        assert!(error.contains("etcd.password-file") && !error.contains("hun"), "{error}");
    }
}
