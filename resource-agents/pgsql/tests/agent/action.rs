//! Runs the agent's actions as Pacemaker does, and keeps what they print.

use std::{
    fs,
    io::Write,
    path::PathBuf,
    process::Stdio,
    sync::mpsc::{Receiver, channel},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_testing::{Says, blocking::eventually, hang_limit, slow};

use super::cluster::{Cluster, command};

/// The timeout of an action that waits for something that never happens. It waits for a part of its timeout.
pub(crate) const SHORT: Duration = Duration::from_secs(10);

/// The same for an action that has much to do in the rest of its time.
pub(crate) const LONGER: Duration = Duration::from_secs(20);

/// With this, a monitor is not a probe.
pub(crate) const REGULAR: (&str, &str) = ("OCF_RESKEY_CRM_meta_interval", "3000");

/// How an action ended.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    pub(crate) took: Duration,
}

impl Ended {
    /// Asserts the code. On failure shows what the agent printed.
    #[track_caller]
    pub(crate) fn with(self, code: i32) -> Self {
        assert_eq!(self.code, code, "{}", self.stderr);
        self
    }

    /// Asserts that the log has `event`.
    #[track_caller]
    pub(crate) fn logged(&self, event: &str) -> &Self {
        assert!(self.stderr.contains(event), "{event} is missing: {}", self.stderr);
        self
    }

    /// Asserts that the log does not have `event`.
    #[track_caller]
    pub(crate) fn never_logged(&self, event: &str) -> &Self {
        assert!(!self.stderr.contains(event), "{event} is there: {}", self.stderr);
        self
    }

    /// Asserts that the exit reason has `part`, such as a name or a value.
    #[track_caller]
    pub(crate) fn reason_has(&self, part: &str) -> &Self {
        assert!(self.reason().contains(part), "{part} is missing: {}", self.reason());
        self
    }

    /// The same for a phrase that may get better words. See [`Says`].
    #[track_caller]
    pub(crate) fn reason_says(&self, phrase: &str) {
        assert!(self.reason().says(phrase), "{}", self.reason());
    }

    /// For a wait that ends with the first action that fails.
    pub(crate) fn failure(self) -> Result<Self, String> {
        if [0, 8].contains(&self.code) { Err(format!("code {}", self.code)) } else { Ok(self) }
    }

    /// The commands that the log suggests.
    pub(crate) fn commands(&self) -> &str {
        let line = self.stderr.lines().find(|line| line.contains("agent.action.fail"));
        line.unwrap_or_default()
    }

    pub(crate) fn reason(&self) -> String {
        let mark = "ocf-exit-reason:";
        let line = self.stderr.lines().find_map(|line| line.strip_prefix(mark));
        line.unwrap_or_default().to_owned()
    }
}

/// An action that has begun. It is killed if nobody waits for its end.
pub(crate) struct Running {
    what: String,
    pid: Option<Pid>,
    log: PathBuf,
    ended: Receiver<(std::process::Output, Duration)>,
}

impl Running {
    fn said(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).expect("a log")).into_owned()
    }

    /// Waits until the log has `event`.
    #[track_caller]
    pub(crate) fn logs(&self, event: &str) {
        eventually(&format!("{} logs {event}", self.what), || {
            let said = self.said();
            if said.contains(event) { Ok(()) } else { Err(said) }
        });
    }

    /// Waits for the end of the action.
    #[track_caller]
    pub(crate) fn end(mut self) -> Ended {
        let Ok((output, took)) = self.ended.recv_timeout(hang_limit()) else {
            panic!("{} did not end within {:?}: {}", self.what, hang_limit(), self.said());
        };
        self.pid = None;
        let (code, stderr) = (output.status.code().unwrap_or(-1), self.said());
        let mut log = fs::File::options().append(true).open(&self.log).expect("a log");
        writeln!(log, "ended with {code} after {took:.1?}").expect("written");
        Ended { code, stdout: String::from_utf8_lossy(&output.stdout).into_owned(), stderr, took }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(pid) = self.pid
            && self.ended.try_recv().is_err()
        {
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
}

/// The value of `OCF_RESKEY_CRM_meta_timeout` for `timeout`. A slow machine gets more.
pub(crate) fn timeout_ms(timeout: Duration) -> String {
    slow(timeout).as_millis().to_string()
}

impl Cluster {
    /// Runs one action of the agent on `node`. Its timeout is the limit for hangs.
    #[track_caller]
    pub(crate) fn act(&self, node: &str, action: &str) -> Ended {
        self.act_with(node, action, &[REGULAR])
    }

    /// The same with another timeout.
    #[track_caller]
    pub(crate) fn act_within(&self, node: &str, action: &str, timeout: Duration) -> Ended {
        let timeout = ("OCF_RESKEY_CRM_meta_timeout", &*timeout_ms(timeout));
        self.act_with(node, action, &[REGULAR, timeout])
    }

    #[track_caller]
    pub(crate) fn act_with(&self, node: &str, action: &str, env: &[(&str, &str)]) -> Ended {
        self.begin(node, action, env).end()
    }

    pub(crate) fn begin(&self, node: &str, action: &str, env: &[(&str, &str)]) -> Running {
        let what = format!("{action} on {node}");
        let log = self.path("actions").join(format!("{:05} {what}", self.action_logs().len()));
        fs::create_dir_all(self.path("actions")).expect("created");
        // Pacemaker sets this umask, so files of root cannot be read by the user of Postgres.
        let mut command = command("/bin/sh");
        let script = "umask 027; exec \"$0\" \"$1\"";
        command.args(["-c", script, env!("CARGO_BIN_EXE_pgcm-pgsql"), action]);
        self.as_pacemaker(&mut command, node);
        command.envs(env.iter().copied()).stdin(Stdio::null()).stdout(Stdio::piped());
        command.stderr(fs::File::create(&log).expect("created"));
        let begun = Instant::now();
        let agent = command.spawn().expect("pgcm runs");
        let pid = Pid::from_raw(i32::try_from(agent.id()).expect("a pid"));
        let (tell, ended) = channel();
        std::thread::spawn(move || {
            let output = agent.wait_with_output().expect("pgcm ends");
            let _ = tell.send((output, begun.elapsed()));
        });
        Running { what, pid: Some(pid), log, ended }
    }

    /// The log of each action so far, the oldest first.
    pub(crate) fn action_logs(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path("actions")).into_iter().flatten().flatten();
        let mut logs: Vec<_> = entries.map(|entry| entry.path()).collect();
        logs.sort();
        logs
    }
}
