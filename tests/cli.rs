//! The command line: exit codes and messages that scripts and people rely on.

#![expect(clippy::disallowed_methods, reason = "the test runs the program as a user would")]

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Output},
};

use pgcm_testing::Says;
fn pgcm(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_pgcm")).args(args).output().expect("pgcm runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn help_shows_the_exit_codes() {
    let output = pgcm(&["--help"]);
    assert_eq!(output.status.code(), Some(0));
    assert!(text(&output.stdout).contains(pgcm::exit::Exit::TABLE));
}

#[test]
fn a_check_is_explained_without_a_configuration() {
    let output = pgcm(&["--config-file", "/no/such/file", "explain", "archive"]);
    let page = text(&output.stdout);
    assert_eq!(output.status.code(), Some(0));
    assert!(page.contains("--override archive") && page.contains("pg_stat_archiver"), "{page}");
    assert!(!page.contains("backups\n"), "the next section is not printed: {page}");
    let mistyped = pgcm(&["explain", "archives"]);
    assert_eq!(mistyped.status.code(), Some(2));
    assert!(text(&mistyped.stderr).contains("'archive'"), "{}", text(&mistyped.stderr));
}

#[test]
fn help_of_failover_says_what_happens_to_clients() {
    let help = text(&pgcm(&["failover", "--help"]).stdout);
    for flag in [
        "--target",
        "--dry-run",
        "--output",
        "--health-check-timeout",
        "--lock-timeout",
        "--pause-timeout",
        "--pause-expiry",
        "--resume-timeout",
        "--move-timeout",
        "--override",
        "--attempts",
        "--terminate-blockers-after",
    ] {
        assert!(help.contains(flag), "{flag} is missing from:\n{help}");
    }
    assert!(help.says("without dropping clients"), "{help}");
    assert_eq!(text(&pgcm(&["switchover", "--help"]).stdout), help);
    let commands = text(&pgcm(&["--help"]).stdout);
    assert!(commands.says("alias: switchover"), "{commands}");
}

#[test]
fn help_of_with_lock_and_status_says_what_scripts_rely_on() {
    let help = text(&pgcm(&["with-lock", "--help"]).stdout);
    for words in ["--lock-timeout", "--kill-after", "1 error; 5 lock held", "PGCM_FENCING_TOKEN"] {
        assert!(help.says(words), "{words} is missing from:\n{help}");
    }
    let help = text(&pgcm(&["status", "--help"]).stdout);
    for words in ["--watch", "--check <WHAT>", "--node", "0 yes, 4 no, 3 unknown", "- standby:"] {
        assert!(help.says(words), "{words} is missing from:\n{help}");
    }
    assert_eq!(pgcm(&["with-lock", "true"]).status.code(), Some(2), "the -- is not optional");
    let both = pgcm(&["status", "--watch", "--check", "cluster"]);
    assert_eq!(both.status.code(), Some(2));
}

#[test]
fn history_without_etcd_ends_with_3() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("config.toml");
    fs::write(&path, "[etcd]\nendpoints = [\"http://127.0.0.1:1\"]\n").expect("writable");
    let output = pgcm(&["--config-file", &path.to_string_lossy(), "history"]);
    assert_eq!(output.status.code(), Some(3), "{}", text(&output.stderr));
}

#[test]
fn a_daemon_whose_port_is_taken_ends_with_3_and_names_it() {
    let holder = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let taken = holder.local_addr().expect("bound").to_string();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("config.toml");
    for (web, api) in [(taken.as_str(), "127.0.0.1:0"), ("", &taken)] {
        let config = format!(
            "[node]\nname = \"pg01\"\naddress = \"127.0.0.1\"\n\
             [etcd]\nendpoints = [\"http://127.0.0.1:1\"]\ncall-timeout = \"100ms\"\n\
             [web]\nproxy-listen = \"{web}\"\n[api]\nproxy-listen = \"{api}\"\n\
             [failover]\nresume-timeout = \"100ms\"\n"
        );
        fs::write(&path, config).expect("writable");
        let output = pgcm(&["--config-file", &path.to_string_lossy(), "proxy"]);
        let words = text(&output.stderr);
        assert_eq!(output.status.code(), Some(3), "{words}");
        assert!(words.says(&format!("on {taken}; is another pgcm running")), "{words}");
    }
}

#[test]
fn what_cannot_be_overridden_or_waited_for_is_refused_before_anything_is_asked() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("config.toml");
    let certificates = certified(dir.path());
    fs::write(&path, format!("{certificates}[etcd]\nendpoints = [\"http://127.0.0.1:1\"]\n"))
        .expect("writable");
    let failover = |args: &[&str]| {
        let path = path.to_string_lossy();
        let output = pgcm(&[&["--config-file", &path, "failover"], args].concat());
        (output.status.code(), text(&output.stderr))
    };
    let (code, words) = failover(&["--override", "delay", "--override", "quorum"]);
    assert_eq!(code, Some(2), "{words}");
    assert!(words.says("`quorum` cannot be overridden; these can: agent-expected"), "{words}");
    let (code, words) = failover(&["--terminate-blockers-after", "5s"]);
    assert_eq!(code, Some(2), "{words}");
    assert!(words.says("must be less than the pause timeout (5s)"), "{words}");
    assert_eq!(failover(&["--attempts", "0"]).0, Some(2));
    assert_eq!(failover(&["--override", "delay"]).0, Some(3), "allowed, but nobody answers");
}

#[test]
fn the_help_names_every_check_that_can_be_overridden() {
    let help = text(&pgcm(&["failover", "--help"]).stdout);
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    let names = pgcm::model::check::Check::overridable().join(", ");
    assert!(help.contains(&names), "{names} is not in:\n{help}");
}

#[test]
fn wrong_usage_ends_with_2() {
    assert_eq!(pgcm(&["failover", "--pause-expiry", "soon"]).status.code(), Some(2));
    assert_eq!(pgcm(&["no-such-command"]).status.code(), Some(2));
}

#[test]
fn a_missing_configuration_is_named_with_its_remedy() {
    let output = pgcm(&["--config-file", "/no/such/file", "status"]);
    assert_eq!(output.status.code(), Some(2));
    let words = text(&output.stderr);
    assert!(words.contains("/no/such/file") && words.says("pgcm show-config"), "{words}");
}

#[test]
fn an_unknown_key_is_refused_with_file_and_line() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("config.toml");
    fs::write(&path, "[etcd]\nendpoint = \"http://127.0.0.1:2379\"\n").expect("writable");
    let output = pgcm(&["--config-file", &path.to_string_lossy(), "check-config"]);
    assert_eq!(output.status.code(), Some(2));
    let words = text(&output.stderr);
    assert!(words.contains("config.toml") && words.contains("line 2"), "{words}");
}

/// Makes a CA in `dir` and a certificate for pg01; returns the configuration that names them.
fn certified(dir: &Path) -> String {
    let ca = dir.join("ca");
    let place = ca.to_string_lossy();
    for args in [&["create-ca"][..], &["create-certificate", "pg01", "--address", "10.0.0.1"]] {
        let output = pgcm(&[args, &["--directory", &place]].concat());
        assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    }
    format!(
        "[node]\nname = \"pg01\"\naddress = \"10.0.0.1\"\n[api]\nca-file = \"{place}/pg01/ca.pem\"\n\
         certificate-file = \"{place}/pg01/host.pem\"\nkey-file = \"{place}/pg01/host.key\"\n"
    )
}

#[test]
fn certificates_that_pgcm_makes_are_fine_and_are_told_where_to_copy() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (path, ca) = (dir.path().join("config.toml"), dir.path().join("ca"));
    fs::write(&path, certified(dir.path())).expect("writable");
    let check = || pgcm(&["--config-file", &path.to_string_lossy(), "check-config"]);
    let output = check();
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    for (file, mode) in [("ca.key", 0o600), ("pg01/host.key", 0o600), ("pg01/host.pem", 0o644)] {
        let found = fs::metadata(ca.join(file)).expect("there").permissions().mode() & 0o777;
        assert_eq!(found, mode, "{file}");
    }
    let create = |args: &[&str]| {
        let output = pgcm(&[args, &["--directory", &ca.to_string_lossy()]].concat());
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    };
    let (status, said) = create(&["create-ca"]);
    assert!(status == Some(2) && said.contains("there is a CA in"), "{said}");
    let (status, said) = create(&["create-certificate", "../pg01"]);
    assert!(status == Some(2) && said.contains("not a host name"), "{said}");
    // Members of Patroni can have such names.
    assert_eq!(create(&["create-certificate", "10.0.0.1"]).0, Some(0));
    let named = dir.path().join("named.toml");
    let config = fs::read_to_string(&path).expect("readable");
    fs::write(&named, config.replace("pg01", "10.0.0.1")).expect("writable");
    let output = pgcm(&["--config-file", &named.to_string_lossy(), "check-config"]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let (status, said) = create(&["create-certificate", "app01", "--server-only"]);
    let copy = "app01/* to /etc/pgsql-cluster-manager/tls on app01, and make postgres the owner";
    assert!(status == Some(0) && said.contains(copy) && said.lines().count() == 1, "{said}");

    let (status, _) = create(&["create-certificate", "pg01", "--days", "20"]);
    assert_eq!((status, check().status.code()), (Some(0), Some(0)));
    let said = text(&check().stderr);
    assert!(said.says("it expires on") && said.says("pgcm create-certificate pg01"), "{said}");
    let key = ca.join("pg01/host.key");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).expect("chmod");
    let said = text(&check().stderr);
    assert!(check().status.code() == Some(2) && said.contains("chmod 600"), "{said}");
    fs::remove_file(&key).expect("removed");
    let said = text(&check().stderr);
    assert!(check().status.code() == Some(2) && said.contains("pgcm create-ca"), "{said}");
}

#[test]
fn templates_are_tried_and_those_that_are_not_there_are_told() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (path, first, second) =
        (dir.path().join("config.toml"), dir.path().join("ini"), dir.path().join("list"));
    let targets = ["rendered", "other"].map(|name| dir.path().join(name));
    let templates: Vec<_> = [&first, &second]
        .iter()
        .zip(&targets)
        .map(|(file, target)| format!("{{ source = {file:?}, target = {target:?} }}"))
        .collect();
    let certificates = certified(dir.path());
    let config = format!("{certificates}[proxy]\ntemplates = [{}]\n", templates.join(", "));
    fs::write(&path, &config).expect("writable");
    let check = || pgcm(&["--config-file", &path.to_string_lossy(), "check-config"]);

    let output = check();
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    for file in [&first, &second] {
        let told = format!("{} does not exist", file.display());
        assert!(text(&output.stderr).contains(&told), "{}", text(&output.stderr));
    }

    fs::write(&second, "{% for s in standbys %}{{ s.name }} {{ s.address }}{% endfor %}\n")
        .expect("writable");
    for (bad, words) in [
        ("[databases]\na = host={{.Hots}}\n", "line 2"),
        ("[databases]\na = host=10.0.0.1\n", "write host={{.Host}}"),
        ("[databases]\na = host={{.Host}}\nro = host={{ standbys[0].address }}\n", "line 3"),
    ] {
        fs::write(&first, bad).expect("writable");
        let output = check();
        assert_eq!(output.status.code(), Some(2), "{}", text(&output.stdout));
        let said = text(&output.stderr);
        assert!(said.says(words) && said.contains(&first.display().to_string()), "{said}");
    }

    fs::write(&first, "[databases]\na = host={{.Host}} port=5432\n").expect("writable");
    let output = check();
    assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(0), ""));
    assert!(!targets.iter().any(|target| target.exists()), "nothing is written");

    // Whoever runs this test may write everywhere, but not there.
    fs::create_dir(&targets[0]).expect("created");
    let output = check();
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    let words = format!("could not write {}", targets[0].display());
    assert!(said.contains(&words) && said.says("it is a directory"), "{said}");
    fs::remove_dir(&targets[0]).expect("removed");

    for file in [&path, &first] {
        fs::remove_file(file).expect("removed");
        nix::unistd::mkfifo(file, nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
        let output = check();
        let said = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{said}");
        assert!(said.says(&format!("{} is a pipe", file.display())), "{said}");
        assert!(!said.contains("show-config"), "its remedy would replace the file: {said}");
        fs::remove_file(file).expect("removed");
        fs::write(file, &config).expect("written");
    }
    fs::remove_file(&path).expect("removed");
    let said = text(&check().stderr);
    assert!(said.says("create it with: pgcm show-config >"), "{said}");
}

/// Debian's installer maps the machine's name to 127.0.1.1.
#[test]
fn a_name_that_leads_to_loopback_is_refused_with_its_remedy() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("config.toml");
    let certified = certified(dir.path()).replace("address = \"10.0.0.1\"\n", "");
    fs::write(&path, certified.replace("name = \"pg01\"", "name = \"localhost\""))
        .expect("writable");
    let output = pgcm(&["--config-file", &path.to_string_lossy(), "check-config"]);
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert!(said.says("set node.address") && said.says("other than loopback"), "{said}");
}

#[test]
fn certificates_that_cannot_be_used_are_named() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (ca, key) = (dir.path().join("ca.pem"), dir.path().join("own.key"));
    let path = dir.path().join("config.toml");
    let files = format!("ca-file = {ca:?}\ncert-file = {ca:?}\nkey-file = {key:?}\n");
    fs::write(&path, format!("[etcd]\nendpoints = [\"https://a:2379\"]\n{files}"))
        .expect("writable");
    let refused = |words: &[&str]| {
        let output = pgcm(&["--config-file", &path.to_string_lossy(), "check-config"]);
        assert_eq!(output.status.code(), Some(2));
        let said = text(&output.stderr);
        assert!(words.iter().all(|word| said.contains(word)), "{words:?} in {said}");
    };
    refused(&["cannot read", "ca.pem"]);
    fs::write(&ca, "no certificate").expect("writable");
    refused(&["ca.pem contains no certificate"]);
    fs::write(&ca, include_str!("data/ca.pem")).expect("writable");
    fs::write(&key, "no key").expect("writable");
    refused(&["own.key can be read by other users", "chmod 600"]);
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("chmod");
    refused(&["ca.pem and", "own.key are not a certificate and its key"]);
}

#[test]
fn status_without_etcd_ends_with_3_and_names_the_member() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("config.toml");
    // Port 1 of loopback: nobody listens there.
    fs::write(&path, "[etcd]\nendpoints = [\"http://127.0.0.1:1\"]\n").expect("writable");
    let output = pgcm(&["--config-file", &path.to_string_lossy(), "status"]);
    assert_eq!(output.status.code(), Some(3));
    assert!(text(&output.stderr).contains("http://127.0.0.1:1"), "{}", text(&output.stderr));
}

#[test]
fn the_doctor_says_how_to_go_on_where_there_is_no_etcd_yet() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("config.toml");
    let doctor = |config: &str, expected: i32| {
        let etcd = "[etcd]\nendpoints = [\"http://127.0.0.1:1\"]\n";
        fs::write(&path, format!("{config}{etcd}")).expect("writable");
        let output = pgcm(&["--config-file", &path.to_string_lossy(), "doctor"]);
        let said = text(&output.stdout);
        assert_eq!(output.status.code(), Some(expected), "{said}{}", text(&output.stderr));
        said.lines()
            .filter(|line| !line.starts_with("  hint: "))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let node = "[node]\nname = \"pg01\"\naddress = \"10.0.0.1\"\n";
    let said = doctor(&format!("{node}[api]\nca-file = \"/no/such/file\"\n"), 2);
    let [certificate, etcd, next] = &said[..] else { panic!("{said:?}") };
    assert!(certificate.says("pgcm create-ca"), "{certificate}");
    assert!(etcd.contains("http://127.0.0.1:1") && etcd.ends_with("[etcd]"), "{etcd}");
    assert!(next.starts_with("not checked: the agents and the cluster. Go on in this"), "{next}");
    let later = doctor(&certified(dir.path()), 3);
    assert_eq!((later.len(), later.last()), (2, said.last()), "{later:?}");
}

#[test]
fn shown_configuration_passes_its_own_check() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("config.toml");
    certified(dir.path());
    // As on a machine that is called pg01 and has its certificate.
    let place = dir.path().join("ca/pg01");
    let shown = text(&pgcm(&["show-config"]).stdout)
        .replacen("name = \"\"", "name = \"pg01\"", 1)
        .replacen("address = \"\"", "address = \"10.0.0.1\"", 1)
        .replace("/etc/pgsql-cluster-manager/tls", &place.to_string_lossy());
    fs::write(&path, shown).expect("writable");
    let output = pgcm(&["--config-file", &path.to_string_lossy(), "check-config"]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
}

#[test]
fn the_alert_wakes_supervise_for_promotions_and_for_what_happens_to_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let poked = dir.path().join("poked");
    let stand_in = dir.path().join("pgcm");
    fs::write(&stand_in, format!("#!/bin/sh\necho \"$1\" > {}\n", poked.display())).unwrap();
    fs::set_permissions(&stand_in, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let alert = concat!(env!("CARGO_MANIFEST_DIR"), "/resource-agents/alert");
    for (kind, task, wakes) in [
        ("resource", "promote", true),
        ("resource", "demote", false),
        ("resource", "monitor", false),
        ("node", "", true),
        ("fencing", "", true),
    ] {
        let _ = fs::remove_file(&poked);
        let mut call = Command::new("sh");
        call.arg(alert).env("PATH", &path);
        let status = call.env("CRM_alert_kind", kind).env("CRM_alert_task", task).status();
        assert!(status.unwrap().success(), "{kind} {task}");
        assert_eq!(poked.exists(), wakes, "{kind} {task}");
    }
}

#[test]
fn what_cannot_be_printed_ends_nothing() {
    let full = || fs::OpenOptions::new().write(true).open("/dev/full").expect("Linux");
    let run = |args: &[&str], command: &mut dyn FnMut(&mut Command)| {
        let mut pgcm = Command::new(env!("CARGO_BIN_EXE_pgcm"));
        command(pgcm.args(args));
        pgcm.output().expect("pgcm runs")
    };
    // The answer is not there, and nobody may take it for one.
    let output = run(&["show-config"], &mut |pgcm| {
        pgcm.stdout(full());
    });
    assert_eq!(output.status.code(), Some(3), "{}", text(&output.stderr));
    assert!(text(&output.stderr).says("cannot write to stdout"), "{}", text(&output.stderr));
    // Whoever asked for the first lines only has them.
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut writer = Some(writer);
    let output = run(&["show-config"], &mut |pgcm| {
        pgcm.stdout(writer.take().expect("once"));
    });
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), String::new()));
}
