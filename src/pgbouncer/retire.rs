//! Ends one of several PgBouncer processes that share a port, after its clients have left for the others.

use std::{fs::File, path::PathBuf, time::Duration};

use nix::fcntl::{Flock, FlockArg};
use pgcm_system::{files, poll::Poller, span::millis};
use slog::{Logger, info, warn};
use tokio_postgres::SimpleQueryRow;

use crate::pgbouncer::{
    Console, ConsoleError, Session,
    columns::Columns,
    shown::{CONSOLE, Flow},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A process that has just been stopped for a restart listens again within this time.
const STARTS_WITHIN: Duration = Duration::from_secs(3);
/// Open transactions may take this long after the limit.
const LAST: Duration = Duration::from_secs(5);

pub struct Retirement {
    pub own: Console,
    pub others: Vec<Console>,
    /// The file that `pgcm proxy` renders for all of them.
    pub file: PathBuf,
    /// How long clients may stay. A pause may delay the beginning by as much.
    pub limit: Duration,
    pub log: Logger,
}

impl Retirement {
    /// Returns when the process has no clients left, or at once if they have nowhere to go.
    ///
    /// # Errors
    /// If the process does not answer before its shutdown has begun.
    pub async fn run(&self) -> Result<(), ConsoleError> {
        let _turn = self.turn().await;
        if !self.has_successor().await {
            info!(self.log, "no other PgBouncer process would take the clients, so they are not waited for";
                "event" => "pgbouncer.retire.alone");
            return Ok(());
        }
        let session = self.own.connect().await?;
        self.until_flowing(&session).await?;
        // No new session is possible after this command.
        match session.run("SHUTDOWN WAIT_FOR_CLIENTS").await {
            Err(ConsoleError::Refused { .. } | ConsoleError::Unknown { .. }) => {
                warn!(self.log, "before version 1.23, PgBouncer cannot wait for its clients";
                    "event" => "pgbouncer.retire.old");
                return Ok(());
            }
            answer => drop(answer?),
        }
        info!(self.log, "PgBouncer takes no new clients, and waits for the others"; "event" => "pgbouncer.retire.begin",
            "limit_ms" => millis(self.limit));
        // An error means that it has ended.
        let left = self.until_empty(&session).await.unwrap_or_default();
        for client in &left {
            let text = |column| client.text(column).unwrap_or_default();
            warn!(self.log, "DISCONNECTED: a client that did not connect again in time";
                "event" => "pgbouncer.retire.disconnect", "client" => text("addr"), "user" => text("user"),
                "database" => text("database"), "application" => text("application_name"));
        }
        if !left.is_empty() && session.run("SHUTDOWN WAIT_FOR_SERVERS").await.is_ok() {
            let poller = Poller::new(LAST, POLL_INTERVAL);
            while session.version().await.is_ok() && poller.again().await {}
        }
        Ok(())
    }

    /// systemd restarts all processes at once, so they take turns. The directory of the file is their lock.
    async fn turn(&self) -> Option<Flock<File>> {
        let each = self.limit * 2 + LAST + STARTS_WITHIN;
        let poller = Poller::new(each * u32::try_from(self.others.len()).ok()?, POLL_INTERVAL);
        let mut directory = File::open(self.file.parent()?).ok()?;
        while !poller.is_over() {
            match Flock::lock(directory, FlockArg::LockExclusiveNonblock) {
                Ok(turn) => return Some(turn),
                Err((again, _)) => directory = again,
            }
            poller.again().await;
        }
        None
    }

    /// Nobody could end a pause once the shutdown has begun.
    async fn until_flowing(&self, session: &Session) -> Result<(), ConsoleError> {
        let poller = Poller::new(self.limit, POLL_INTERVAL);
        while !poller.is_over()
            && (session.flow().await? == Flow::Held
                || session.databases().await?.iter().any(|it| it.paused))
        {
            poller.again().await;
        }
        Ok(())
    }

    async fn has_successor(&self) -> bool {
        let poller = Poller::new(STARTS_WITHIN, POLL_INTERVAL);
        while !poller.is_over() && !self.others.is_empty() {
            for other in &self.others {
                if other.connect().await.is_ok() {
                    return true;
                }
            }
            poller.again().await;
        }
        false
    }

    /// Returns the clients that are left at the limit.
    async fn until_empty(&self, session: &Session) -> Result<Vec<SimpleQueryRow>, ConsoleError> {
        let (poller, mut text) =
            (Poller::new(self.limit, POLL_INTERVAL), files::read(&self.file).ok());
        loop {
            let mut clients = session.run("SHOW CLIENTS").await?;
            clients.retain(|it| it.text("database") != Some(CONSOLE));
            // `pgcm proxy` cannot reach this process any more. Its clients must not stay with an old primary.
            let now = files::read(&self.file).ok();
            let is_stale =
                now != std::mem::replace(&mut text, now.clone()) && session.reload().await.is_err();
            if clients.is_empty() || is_stale || !poller.again().await {
                return Ok(clients);
            }
        }
    }
}
