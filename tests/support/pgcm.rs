//! The program itself, as a user runs it.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_testing::{blocking::eventually, hang_limit};

use super::{certificates, config::patient, etcd::EtcdServer};

/// A configuration for `server`, with long limits.
pub struct Pgcm {
    dir: tempfile::TempDir,
}

impl Pgcm {
    pub fn new(server: &EtcdServer) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let text = format!(
            "[node]\nname = \"pg01\"\n[etcd]\nendpoints = [\"{}\"]\n[failover]\n\
             expected-agents = [\"pg01/supervise\", \"app01/proxy\"]\n[api]\n{}",
            server.url(),
            certificates::settings(dir.path(), "pg01")
        );
        fs::write(dir.path().join("config.toml"), patient(&[&text])).expect("writable");
        Self { dir }
    }

    /// From now on it shows etcd this name and password.
    pub fn log_in(&self, name: &str, password: &str) {
        let file = self.path("password");
        fs::write(&file, password).expect("writable");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).expect("chmod");
        self.etcd_setting(&format!("username = {name:?}\npassword-file = {file:?}"));
    }

    /// From now on its section `[etcd]` contains this line too.
    pub fn etcd_setting(&self, line: &str) {
        self.set(&format!("[etcd]\n{line}"));
    }

    /// From now on its configuration contains `sections` too. They replace keys of the same name.
    pub fn set(&self, sections: &str) {
        let config = self.path("config.toml");
        let text = fs::read_to_string(&config).expect("readable");
        fs::write(config, patient(&[&text, sections])).expect("writable");
    }

    /// From now on it knows another member of etcd, and asks that first.
    pub fn knows_member(&self, url: &str) {
        let config = self.path("config.toml");
        let text = fs::read_to_string(&config).expect("readable");
        let more = text.replace("endpoints = [", &format!("endpoints = [{url:?}, "));
        fs::write(config, more).expect("writable");
    }

    /// A file of the test's own.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    #[expect(clippy::disallowed_methods, reason = "the test runs the program as a user would")]
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(Path::new(env!("CARGO_BIN_EXE_pgcm")));
        command.arg("--config-file").arg(self.path("config.toml")).args(args);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub fn start(&self, args: &[&str]) -> Child {
        self.command(args).spawn().expect("pgcm starts")
    }

    /// Runs it to its end: status, stdout, stderr.
    pub fn run(&self, args: &[&str]) -> (i32, String, String) {
        end(self.start(args))
    }

    /// The same where nobody hangs. pgcm waits only seconds for an agent's health and for a member of etcd, whatever
    /// its configuration says. If it says that one was late, it is asked again.
    pub fn ask(&self, args: &[&str]) -> (i32, String, String) {
        const LATE: [&str; 3] = ["its health within", "no answer within", "operation timed out"];
        eventually("all answer in time", || {
            let answer = self.run(args);
            let words = answer.1.split_whitespace().collect::<Vec<_>>().join(" ");
            if LATE.iter().any(|late| words.contains(late)) { Err(answer) } else { Ok(answer) }
        })
    }
}

/// Which build the program is.
#[expect(clippy::disallowed_methods, reason = "the test runs the program as a user would")]
pub fn version() -> String {
    let output =
        Command::new(env!("CARGO_BIN_EXE_pgcm")).arg("--version").output().expect("pgcm runs");
    String::from_utf8_lossy(&output.stdout).trim_start_matches("pgcm ").trim_end().to_owned()
}

/// Waits for the end: status, stdout, stderr.
pub fn end(child: Child) -> (i32, String, String) {
    let pid = Pid::from_raw(i32::try_from(child.id()).expect("a PID"));
    let (sender, ended) = mpsc::channel();
    thread::spawn(move || sender.send(child.wait_with_output()));
    let Ok(output) = ended.recv_timeout(hang_limit()) else {
        let _ = kill(pid, Signal::SIGKILL);
        let printed = ended.recv_timeout(Duration::from_secs(1));
        panic!("waited in vain for: pgcm ends, and its output is closed\nlast seen: {printed:?}");
    };
    let output = output.expect("pgcm ends");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().unwrap_or(-1), text(&output.stdout), text(&output.stderr))
}
