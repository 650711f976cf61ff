//! Programs that tests start.

use std::{
    os::unix::process::CommandExt,
    process::{Child, ChildStdout, Command},
};

use super::cluster::{command, postgres_user, run};

/// A program that ends with its test.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn start(command: &mut Command) -> Self {
        Self(command.spawn().expect("started"))
    }

    /// A process of the user of Postgres that is no server.
    pub(crate) fn stranger() -> Self {
        Self::start(command("sleep").arg("infinity").uid(postgres_user().uid.as_raw()))
    }

    pub(crate) fn stdout(&mut self) -> &mut ChildStdout {
        self.0.stdout.as_mut().expect("a pipe")
    }

    pub(crate) fn id(&self) -> i32 {
        i32::try_from(self.0.id()).expect("a pid")
    }

    pub(crate) fn runs(&mut self) -> bool {
        self.0.try_wait().expect("asked").is_none()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a shell script as the user of Postgres.
pub(crate) fn as_postgres(script: &str) {
    let mut shell = command("runuser");
    shell.args(["-u", "postgres", "--", "sh", "-euc", script]).current_dir("/");
    run(shell);
}
