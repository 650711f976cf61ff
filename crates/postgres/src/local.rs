//! Runs SQL as text on the Postgres of this node.

use std::{str::FromStr, time::Duration};

use pgcm_system::command::CommandError;
use tokio::time::timeout;
use tokio_postgres::{Client, SimpleQueryMessage, SimpleQueryRow, error::SqlState};

use crate::session::SessionError;

#[derive(Debug, thiserror::Error)]
pub enum SqlError {
    #[error("cannot connect to the Postgres of this node")]
    Session(#[source] SessionError),
    #[error("Postgres did not answer within {0:?}")]
    TimedOut(Duration),
    #[error("Postgres refused")]
    Refused(#[source] tokio_postgres::Error),
    #[error("Postgres did not return {0}")]
    Incomplete(&'static str),
    #[error("cannot query {address}")]
    Command { address: String, source: CommandError },
    #[error("{address} did not answer a {kind} connection: {reason}")]
    Unreachable { address: String, kind: &'static str, reason: String },
    #[error("{address} gave an unexpected answer: {answer}")]
    Strange { address: String, answer: String },
}

impl SqlError {
    /// Whether the server was only too slow.
    pub fn is_late(&self) -> bool {
        match self {
            Self::Refused(error) => error.code() == Some(&SqlState::QUERY_CANCELED),
            Self::TimedOut(_)
            | Self::Session(SessionError::TimedOut { .. })
            | Self::Command { source: CommandError::TimedOut { .. }, .. } => true,
            _ => false,
        }
    }

    /// Whether the server accepts nobody now, because it starts, stops, or recovers from a crash.
    pub fn accepts_nobody(&self) -> bool {
        matches!(self, Self::Session(error) if error.accepts_nobody())
    }
}

/// A session on the Postgres of this node.
pub struct Connection {
    pub client: Client,
    /// Time limit for each query.
    pub limit: Duration,
    /// Whether the server runs on this machine, so that its processes and files are here.
    pub is_here: bool,
}

impl Connection {
    /// Returns the rows of all statements in `sql`.
    pub async fn ask(&self, sql: &str) -> Result<Vec<SimpleQueryRow>, SqlError> {
        let messages = timeout(self.limit, self.client.simple_query(sql))
            .await
            .map_err(|_| SqlError::TimedOut(self.limit))?
            .map_err(SqlError::Refused)?;
        Ok(rows_of(messages).collect())
    }
}

/// The rows of an answer, without its other messages.
pub fn rows_of(messages: Vec<SimpleQueryMessage>) -> impl Iterator<Item = SimpleQueryRow> {
    messages.into_iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    })
}

/// The value in `column`. `None` if it is null, or not a `T`.
pub fn parsed<T: FromStr>(row: &SimpleQueryRow, column: usize) -> Option<T> {
    row.get(column)?.parse().ok()
}
