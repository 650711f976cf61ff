//! The failover that is interrupted: its process, its log and its exit.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::ExitStatus,
    time::{Duration, Instant},
};

use nix::{sys::signal::Signal, unistd::Pid};
use pgcm_system::clock;
use pgcm_testing::ends;
use serde_json::Value;
use tokio::process::{Child, Command};

use crate::support::process::send;

const LOOK: Duration = Duration::from_millis(10);

/// A running `pgcm failover`.
pub(crate) struct Coordinator {
    pub(crate) pid: u32,
    pub(crate) log: Log,
    child: Child,
    report: PathBuf,
}

impl Coordinator {
    /// Starts `command`, which writes its log to the file `log`.
    pub(crate) fn start(mut command: Command, log: PathBuf) -> Self {
        let report = log.with_extension("json");
        command.stdout(File::create(&report).unwrap()).stderr(File::create(&log).unwrap());
        let child = command.spawn().unwrap();
        Self { pid: child.id().unwrap_or_default(), log: Log(log), child, report }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(pid) = self.child.id() {
            send(Pid::from_raw(i32::try_from(pid).unwrap()), signal);
        }
    }

    /// Returns when it has ended, however long that takes.
    pub(crate) async fn exits(&mut self) -> ExitStatus {
        self.child.wait().await.unwrap()
    }

    /// Waits until it ends. Returns the exit code, or -1 for a signal, and what it printed.
    pub(crate) async fn ends(&mut self) -> (i32, String) {
        let status = ends("the failover ends", self.exits()).await;
        (status.code().unwrap_or(-1), fs::read_to_string(&self.report).unwrap())
    }
}

/// The file with the log of a failover.
#[derive(Clone)]
pub(crate) struct Log(PathBuf);

impl Log {
    /// Returns once it has `event`, of `step` if one is given, however long that takes.
    pub(crate) async fn shows(&self, event: &str, step: Option<&str>) {
        while self.first(event, step).is_none() {
            tokio::time::sleep(LOOK).await;
        }
    }

    /// When `event` was first logged, of `step` if one is given.
    pub(crate) fn time_of(&self, event: &str, step: Option<&str>) -> Option<Instant> {
        let line = self.first(event, step)?;
        Instant::now().checked_sub(clock::age(line["ts"].as_str()?)?)
    }

    /// Which step failed, and why. If none did, the last line.
    pub(crate) fn why_stopped(&self) -> String {
        match self.first("failover.step.fail", None) {
            Some(line) => format!("step {} failed: {}", line["step"], line["reason"]),
            None => self.text().lines().last().unwrap_or_default().to_owned(),
        }
    }

    fn first(&self, event: &str, step: Option<&str>) -> Option<Value> {
        let text = self.text();
        let lines = text.lines().filter(|line| line.contains(event));
        let mut lines = lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines.find(|line| line["event"] == event && step.is_none_or(|step| line["step"] == step))
    }

    fn text(&self) -> String {
        fs::read_to_string(&self.0).unwrap_or_default()
    }
}
