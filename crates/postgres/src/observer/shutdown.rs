//! Keeps pgcm from delaying a shutdown, whoever has asked for it.
//!
//! A smart shutdown waits for the sessions of supervise, and for the connections with which proxies watch the primary.
//! These stay while supervise sees another session. Clients still work then, and the end of either would make a proxy hold them.

use std::time::Duration;

use pgcm_system::proc;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

use crate::{
    observer::Postgres,
    pid_file::{Phase, PidFile},
    session, silent_clients,
};

/// How often `postmaster.pid` is read.
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// How often the server is asked for that file, if it cannot be read here.
const ASK_INTERVAL: Duration = Duration::from_secs(5);

/// The file names directories, and their encoding may not be that of the database.
const PID_FILE: &str = "SELECT encode(pg_read_binary_file('postmaster.pid'), 'escape') AS text";

const OTHER_SESSIONS: &str = "
    SELECT EXISTS (SELECT FROM pg_stat_activity
                    WHERE backend_type = 'client backend'
                      AND application_name <> current_setting('application_name')) AS exist";

/// The postmaster, as this machine shows it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Postmaster {
    file: PidFile,
    /// False in a container that does not share its processes with Postgres, and if a killed server has left the file.
    is_visible: bool,
}

impl Postgres {
    /// Closes our own sessions and disconnects the [silent clients](silent_clients), whenever a shutdown waits for nobody
    /// else. `report` gets the process ID of each such client.
    pub async fn make_way_for_shutdowns(self, report: impl Fn(u32)) -> ! {
        // Near the end of a shutdown, no process with a title is left to prove that titles show.
        let (mut shows_titles, mut asked) = (false, Instant::now());
        loop {
            if let Some(postmaster @ Postmaster { file, is_visible }) = self.postmaster().await {
                shows_titles = is_visible && (shows_titles || proc::has_titled_child(file.pid));
                if is_stopping(file) && !self.has_other_sessions().await {
                    let shutdown = self.close_sessions_during(postmaster);
                    match shows_titles {
                        true => {
                            silent_clients::disconnect_during(file.pid, shutdown, &report).await
                        }
                        false => shutdown.await,
                    }
                }
            } else if asked.elapsed() >= ASK_INTERVAL && self.pool.has_idle() {
                asked = Instant::now();
                if self.ask_for_pid_file().await.is_some_and(is_stopping)
                    && !self.has_other_sessions().await
                {
                    self.pool.close_for_shutdown();
                }
            }
            sleep(READ_INTERVAL).await;
        }
    }

    /// Whether a shutdown was seen since the last session was opened. Whoever keeps a session of their own must then close it.
    pub fn has_seen_shutdown(&self) -> bool {
        self.pool.has_seen_shutdown()
    }

    /// Whether the shutdown may be waiting for the sessions of others. False once we have no session to ask with, as in a
    /// fast shutdown.
    async fn has_other_sessions(&self) -> bool {
        if self.pool.has_idle()
            && let Ok(exist) = self.one("list its sessions", OTHER_SESSIONS).await
        {
            return exist;
        }
        // If another query uses the session, the next look asks.
        self.pool.has_session()
    }

    /// Closes each session once its query has ended, for as long as the `postmaster` stays as it is.
    async fn close_sessions_during(&self, postmaster: Postmaster) {
        while self.postmaster().await == Some(postmaster) {
            self.pool.close_for_shutdown();
            sleep(READ_INTERVAL).await;
        }
    }

    /// Needs no session, because none can be opened during a shutdown.
    async fn postmaster(&self) -> Option<Postmaster> {
        let socket = self.is_here().then(|| self.socket())?;
        let read = move || {
            let data = session::data_directory(&socket)?;
            let file = PidFile::read(&data)?;
            Some(Postmaster { file, is_visible: proc::works_in(file.pid, &data) })
        };
        // With a time limit, each look at a disk that hangs would leave one more thread behind.
        spawn_blocking(read).await.ok()?
    }

    async fn ask_for_pid_file(&self) -> Option<PidFile> {
        let text: String = self.one("report whether it is stopping", PID_FILE).await.ok()?;
        PidFile::parse(&text)
    }
}

fn is_stopping(file: PidFile) -> bool {
    file.phase == Some(Phase::Stopping)
}
