//! The command lines of gocardless/pgsql-cluster-manager work.

#![expect(clippy::disallowed_methods, reason = "the test runs the program as a user would")]

use std::{fs, process::Command};

use pgcm::config::{Config, ancestor::keys::KEYS, load::load, source::Source};
use pgcm_testing::Says;

/// Runs pgcm with a file that contains `config`. Returns the exit code, stdout and stderr.
fn pgcm(config: &str, args: &[&str], variables: &[(&str, &str)]) -> (Option<i32>, String, String) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, config).expect("writable");
    let mut pgcm = Command::new(env!("CARGO_BIN_EXE_pgcm"));
    pgcm.args(args).arg("--config-file").arg(file.path()).envs(variables.iter().copied());
    let output = pgcm.output().expect("pgcm runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

fn settings(text: &str) -> Config {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, text).expect("writable");
    Config { source: Source::default(), ..load(file.path()).expect("valid") }
}

#[test]
fn check_config_prints_the_warnings_and_a_file_with_the_same_settings() {
    let dir = tempfile::tempdir().expect("a directory");
    let place = dir.path().to_string_lossy();
    let old = include_str!("data/ancestor/config.toml")
        .replace("/etc/pgsql-cluster-manager/tls", &format!("{place}/pg01"))
        .replace("/etc/pgbouncer", &place)
        + "[node]\nname = \"pg01\"\naddress = \"127.0.0.1\"\n";
    let (code, new, said) = pgcm(&old, &["check-config"], &[]);
    assert!(code == Some(2) && said.contains("pgcm create-ca"), "{said}");
    assert_eq!(settings(&new), settings(&old), "also before there are certificates");

    for args in [&["create-ca"][..], &["create-certificate", "pg01"]] {
        assert_eq!(pgcm("", &[args, &["--directory", &place]].concat(), &[]).0, Some(0));
    }
    let (code, new, said) = pgcm(&old, &["check-config"], &[]);
    assert!(code == Some(0) && new.contains(" is valid"), "{new}{said}");
    assert!(said.says("line 7: etcd-dial-timeout is ignored, because"), "{said}");
    assert_eq!(settings(&new), settings(&old));
    let (code, verdict, said) = pgcm(&new, &["check-config"], &[]);
    assert_eq!((code, verdict.lines().count()), (Some(0), 1), "{verdict}");
    assert!(!said.contains("ignored"), "{said}");
}

#[test]
fn each_flag_is_accepted_by_its_commands_and_is_not_offered() {
    let own = "health-check-timeout lock-timeout pause-timeout pause-expiry resume-timeout pacemaker-timeout";
    let names = KEYS.iter().flat_map(|key| key.names);
    let flags: Vec<_> =
        names.filter(|name| !own.contains(**name)).map(|name| format!("--{name}")).collect();
    let all: Vec<&str> = flags.iter().flat_map(|flag| [flag, "1"]).collect();
    for command in ["supervise", "proxy", "failover", "show-config"] {
        // A file that cannot be read ends the command as soon as it has accepted its flags.
        let (_, _, said) = pgcm("[", &[&[command], &all[..]].concat(), &[]);
        assert!(said.says("is not a valid configuration: line 1"), "{command}: {said}");
    }
    for args in
        [&["--help"][..], &["proxy", "--help"], &["failover", "-h"], &["completions", "bash"]]
    {
        let (code, help, _) = pgcm("", args, &[]);
        let offered: Vec<_> = flags.iter().filter(|flag| help.contains(*flag)).collect();
        assert!(code == Some(0) && offered.is_empty(), "{args:?}: {offered:?}");
    }
}

#[test]
fn flags_and_variables_change_the_settings_and_the_password_is_not_printed() {
    let flags = "--etcd-namespace=/flag config show --etcd-endpoints a:1,b:1 --etcd-endpoints c:1 \
                 --pgbouncer-port 1 --pgbouncer-port 7432 --pgbouncer-password -hunter2 --etcd-get-timeout 1s";
    let variables = [("PGCM_ETCD_NAMESPACE", "/variable"), ("PGCM_PAUSE_EXPIRY", "40s")];
    let args: Vec<_> = flags.split_whitespace().collect();
    let (code, shown, said) = pgcm("pgbouncer-user = \"admin\"", &args, &variables);
    assert_eq!(code, Some(0), "{said}");
    let Config { etcd, pgbouncer, failover, .. } = settings(&shown);
    assert_eq!(etcd.namespace, "/flag");
    assert_eq!(etcd.endpoints, ["http://a:1", "http://b:1", "http://c:1"]);
    assert!(
        pgbouncer.admin_sockets[0].ends_with(".s.PGSQL.7432") && pgbouncer.admin_user == "admin"
    );
    assert_eq!(failover.pause_expiry.to_string(), "40s");
    assert!(said.says("--etcd-get-timeout is ignored, because"), "{said}");
    assert!(!format!("{shown}{said}").contains("hunter2"), "{shown}{said}");
}

#[test]
fn a_failover_logs_each_warning_and_may_wait_longer_than_our_constraint_lives() {
    let old = "etcd-endpoints = [\"127.0.0.1:1\"]\netcd-namespace = \"/a\"\netcd-dial-timeout = \"1s\"\n\
               migration-api-endpoints = [\"127.0.0.1:1\"]\napi.ca-file = \"/no/such/ca\"";
    let (_, _, said) = pgcm(old, &["failover", "--pacemaker-timeout", "2m0s"], &[]);
    assert_eq!(said.matches("config.setting.outdated").count(), 2, "{said}");
    assert!(said.contains("/no/such/ca"), "it gets as far as the certificates: {said}");
}
