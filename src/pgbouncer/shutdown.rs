//! Finds out whether PgBouncer waits for its clients to leave, as it does after SIGTERM.
//!
//! From 1.25 on its console works as usual then. It accepts PAUSE, but refuses RESUME, so its clients would wait for ever.

use pgcm_system::listening;

use crate::pgbouncer::{ConsoleError, Session, shown::Flow, version::Version};

impl Session {
    async fn hides_shutdown(&self) -> Result<bool, ConsoleError> {
        Ok(Version::parse(&self.version().await?) >= Version(1, 25))
    }

    /// Fails with [`ConsoleError::ShuttingDown`] if PgBouncer has closed its TCP port. Changes nothing.
    pub async fn check_listens(&self) -> Result<(), ConsoleError> {
        let (Some(pid), true) = (self.pid, self.hides_shutdown().await?) else { return Ok(()) };
        let Some(&(_, port)) = self.tcp_addresses().await?.first() else { return Ok(()) };
        match listening::sharing(port, Some(pid)).await {
            Ok(0) => Err(ConsoleError::ShuttingDown),
            // A table that cannot be read proves nothing.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Fails with [`ConsoleError::ShuttingDown`] if PgBouncer would refuse RESUME, also if other processes share its port.
    /// Only for a caller that is about to pause: it could end a pause that has just begun.
    pub(super) async fn check_resumes(&self) -> Result<(), ConsoleError> {
        if !self.hides_shutdown().await? || self.flow().await? == Flow::Held {
            return Ok(());
        }
        match self.resume().await {
            Err(ConsoleError::NotPaused) => Ok(()),
            answer => answer,
        }
    }
}
