//! Switches a machine off within milliseconds, while Docker needs a tenth of a second.

use std::{
    io::Write,
    process::{Child, Command, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_testing::blocking::eventually;

use super::cluster::Cluster;

/// Ends all traffic of the machine at a word, so that the others hear nothing of its end.
const SILENCE: &str = "read -r now && iptables -w 5 -I OUTPUT -j DROP";

pub(crate) struct Fuse {
    silencer: Child,
    /// The first process in the container. Without it, all others end at once.
    main: Pid,
}

impl Fuse {
    #[expect(clippy::disallowed_methods, reason = "the tests drive Docker as a person would")]
    pub(crate) async fn of(cluster: &Cluster, machine: &str) -> Self {
        let pid = cluster.inspect(machine, "{{.State.Pid}}").await;
        let mut docker = Command::new("docker");
        docker.args(["exec", "-i", &cluster.container(machine), "sh", "-c", SILENCE]);
        let silencer = docker.stdin(Stdio::piped()).spawn().unwrap();
        Self { silencer, main: Pid::from_raw(pid.parse().unwrap()) }
    }

    /// Switches the machine off as a loss of power does. Returns when all its processes have ended.
    pub(crate) async fn blow(mut self) {
        let blow = move || {
            self.silencer.stdin.take().unwrap().write_all(b"now\n").unwrap();
            assert!(self.silencer.wait().unwrap().success(), "the machine is not silent");
            eventually("the machine ends", || kill(self.main, Signal::SIGKILL).is_err());
        };
        tokio::task::spawn_blocking(blow).await.unwrap();
    }
}
