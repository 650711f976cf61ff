//! The columns of an answer of the console.

use std::net::IpAddr;

use tokio_postgres::SimpleQueryRow;

use crate::pgbouncer::{ConsoleError, shown::NOT_TEXT};

/// Reads a column by its name. A missing column is the same as NULL.
pub(super) trait Columns {
    fn text(&self, column: &str) -> Option<&str>;

    fn number(&self, column: &str) -> Option<u64> {
        self.text(column)?.parse().ok()
    }

    fn required(
        &self,
        command: &'static str,
        column: &'static str,
    ) -> Result<String, ConsoleError> {
        Ok(self.text(column).ok_or(ConsoleError::Column { command, column })?.to_owned())
    }
}

impl Columns for SimpleQueryRow {
    fn text(&self, column: &str) -> Option<&str> {
        // PgBouncer shows names as the bytes that a client has sent, also if its login failed.
        let index = self.columns().iter().position(|it| it.name() == column)?;
        self.try_get(index).unwrap_or(Some(NOT_TEXT))
    }
}

/// The address of the other end of a connection. `None` for a Unix socket.
pub(super) fn address(row: &SimpleQueryRow) -> Option<IpAddr> {
    row.text("addr")?.parse().ok()
}
