//! Command lines of earlier versions of pgcm still work.

#![expect(clippy::disallowed_methods, reason = "the test runs the program as a user would")]

use std::{
    fs,
    io::Write,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Stdio},
};

use pgcm_testing::Says;
const PGCM: &str = env!("CARGO_BIN_EXE_pgcm");

/// Runs `command` with `input` in a pipe as its stdin. Returns the exit code, and stdout followed by stderr.
fn run(command: &mut Command, input: &str) -> (Option<i32>, String) {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    writer.write_all(input.as_bytes()).expect("written");
    drop(writer);
    let output = command.stdin(Stdio::from(reader)).output().expect("it runs");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code(), said)
}

fn with_config(config: &str, args: &[&str]) -> (Option<i32>, String) {
    // Nobody listens there.
    let config = format!("[etcd]\nendpoints = [\"http://127.0.0.1:1\"]\n{config}");
    run(Command::new(PGCM).args(["--config-file", "/dev/stdin"]).args(args), &config)
}

#[test]
fn the_configuration_may_come_through_a_pipe() {
    let (code, said) = with_config("", &["history"]);
    assert!(code == Some(3) && said.contains("127.0.0.1:1"), "{said}");
}

#[test]
fn only_a_token_file_that_is_set_is_logged() {
    for (file, is_logged) in [("", false), ("/no/such/token", true)] {
        let config = format!("[api]\ntoken-file = {file:?}\n");
        let (code, said) = with_config(&config, &["history"]);
        assert_eq!((code, said.contains("api.token-file")), (Some(3), is_logged), "{said}");
        let (_, said) =
            with_config(&format!("{config}[node]\naddress = \"127.0.0.1\""), &["check-config"]);
        assert!(said.says("line 4: api.token-file is ignored"), "{said}");
    }
}

#[test]
fn a_check_that_only_warns_now_may_still_be_overridden() {
    let config = "[api]\nca-file = \"/no/such/ca\"\n";
    let (_, said) = with_config(config, &["failover", "--override", "lag"]);
    assert!(said.contains("/no/such/ca"), "it gets as far as the certificates: {said}");
    let (_, said) = with_config(config, &["failover", "--override", "lags"]);
    assert!(said.says("`lags` cannot be overridden"), "{said}");
}

fn script(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("a directory")).expect("created");
    fs::write(path, format!("#!/bin/sh\n{text}\n")).expect("writable");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("chmod");
}

#[test]
fn the_old_agent_script_reaches_the_resource_agent_or_says_that_it_is_missing() {
    // On the same file system as pgcm, so that it need not be copied.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let root = dir.path();
    let packaged = root.join("resource.d/pgcm/pgsql");
    script(&packaged, "exec pgcm resource-agent \"${1:-}\"");
    fs::hard_link(PGCM, root.join("pgcm")).expect("linked");
    let monitor = |program: &Path, args: &[&str]| {
        let mut command = Command::new(program);
        command.args(args).arg("monitor").env("OCF_ROOT", root).env("OCF_RESKEY_pgdata", "/data");
        run(command.env("PATH", format!("{0}:{0}/other", root.display())), "")
    };
    let old_script = || monitor(Path::new("/bin/sh"), &[&packaged.to_string_lossy()]);
    let (code, said) = old_script();
    assert!(code == Some(5) && said.starts_with("ocf-exit-reason:"), "{said}");
    assert!(said.says(&format!("install it as {}", packaged.display())), "{said}");

    let agent = |code: i32| format!("echo \"$* $OCF_RESKEY_pgdata\"; exit {code}");
    script(&root.join("other/pgcm-pgsql"), &agent(7));
    assert_eq!(old_script(), (Some(7), "monitor /data\n".to_owned()), "in PATH");
    script(&root.join("pgcm-pgsql"), &agent(8));
    assert_eq!(old_script().0, Some(8), "next to pgcm");
    fs::remove_file(root.join("pgcm-pgsql")).expect("removed");
    script(&packaged, &agent(0));
    assert_eq!(monitor(&root.join("pgcm"), &["resource-agent"]).0, Some(0), "as in the packages");
}
