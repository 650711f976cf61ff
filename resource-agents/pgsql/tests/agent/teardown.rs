//! The end of a test: no server is left, and a failure shows the logs.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_system::proc;
use pgcm_testing::hang_limit;

use super::cluster::Cluster;

const NODES: [&str; 3] = ["pg01", "pg02", "pg03"];

impl Drop for Cluster {
    fn drop(&mut self) {
        if thread::panicking() {
            for node in NODES {
                show_tail(&self.path(&format!("{node}.log")), 20);
            }
            let actions = self.action_logs();
            last(&actions, 8).iter().for_each(|log| show_tail(log, 8));
        }
        // The next test gets the same port. A standby that is left would connect to its primary.
        let begun = Instant::now();
        while self.end_servers() && begun.elapsed() < hang_limit() {
            thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Cluster {
    /// Tells every process that works in a data directory to end. Returns whether there was one.
    fn end_servers(&self) -> bool {
        // A data directory can be a link, or can have been moved or removed.
        let linked = NODES.iter().filter_map(|node| fs::read_link(self.data(node)).ok());
        let places: Vec<_> = linked.chain([self.path("")]).collect();
        let is_ours = |pid: &u32| {
            let place = fs::read_link(format!("/proc/{pid}/cwd"));
            place.is_ok_and(|place| places.iter().any(|ours| place.starts_with(ours)))
        };
        let pids: Vec<_> = proc::pids().filter(is_ours).collect();
        for pid in &pids {
            for signal in [Signal::SIGQUIT, Signal::SIGCONT] {
                let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
            }
        }
        !pids.is_empty()
    }
}

fn last<T>(all: &[T], count: usize) -> &[T] {
    &all[all.len().saturating_sub(count)..]
}

/// This prints to stdout, so that the panic is the last thing in the test's output.
fn show_tail(log: &Path, count: usize) {
    let Ok(bytes) = fs::read(log) else { return };
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let name = log.file_name().unwrap_or_default().display();
    println!("--- the end of the log of {name}\n{}", last(&lines, count).join("\n"));
}
