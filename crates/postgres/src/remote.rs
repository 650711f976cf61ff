//! Queries other nodes with `psql`, which connects in the same way as a standby.

use std::{future::Future, time::Duration};

use pgcm_system::{
    command::{CommandError, Output},
    user::Identity,
};

use crate::{conninfo, local::SqlError, lsn::Position, session};

/// Turns a libpq connection into a replication connection.
pub const REPLICATION: &str = "replication=true";

/// The shortest time limit for a statement on the server.
const LEAST: Duration = Duration::from_secs(1);

/// Returns the system identifier of a server, and how far it has written or received WAL.
const IDENTIFY: &str = "IDENTIFY_SYSTEM";

/// Queries other nodes over replication connections. This needs only the rights that every standby has anyway.
#[derive(Debug, Clone)]
pub struct Remote {
    pub psql: String,
    pub user: Identity,
    /// Like `primary_conninfo`, for the node that is queried.
    pub conninfo: String,
    /// The address of the node, for messages.
    pub address: String,
    /// Time limit for each query.
    pub limit: Duration,
}

impl Remote {
    /// The system identifier, and the timeline and position up to which the node has written or received WAL.
    pub async fn identify(&self) -> Result<(String, Position), SqlError> {
        let answer = self.ask(IDENTIFY).await?;
        self.identity(&answer)
    }

    /// Like [`Self::identify`], but connects in advance. The query is sent when `go` returns the time limit for the
    /// answer.
    pub async fn identify_when(
        &self,
        go: impl Future<Output = Duration> + Send,
    ) -> Result<(String, Position), SqlError> {
        let input = async { (format!("{IDENTIFY};\n"), go.await) };
        let conninfo = self.conninfo_with(REPLICATION);
        // psql stops on a failed command in its arguments, but on one from its input only with ON_ERROR_STOP.
        let args = ["-XAtqw", "-F|", "-v", "ON_ERROR_STOP=1", &conninfo];
        let output = self.user.run_fed(&self.psql, &args, input).await;
        let answer = self.answered(REPLICATION, output)?;
        self.identity(&answer)
    }

    fn identity(&self, answer: &str) -> Result<(String, Position), SqlError> {
        let mut fields = answer.trim().split('|');
        let mut read = || {
            let system = fields.next()?.to_owned();
            let timeline = fields.next()?.parse().ok()?;
            Some((system, Position { timeline, lsn: fields.next()?.parse().ok()? }))
        };
        read().ok_or_else(|| self.strange(answer))
    }

    pub async fn ask(&self, command: &str) -> Result<String, SqlError> {
        self.ask_through(REPLICATION, "default", command).await
    }

    /// Runs `sql` over a normal connection to the database `postgres`.
    pub async fn query(&self, sql: &str) -> Result<String, SqlError> {
        self.ask_through("dbname=postgres", "default", sql).await
    }

    /// Like [`Self::ask`], with additional libpq options. Errors have psql's `verbosity`.
    pub async fn ask_through(
        &self,
        options: &str,
        verbosity: &str,
        command: &str,
    ) -> Result<String, SqlError> {
        let conninfo = self.conninfo_with(options);
        let verbosity = format!("VERBOSITY={verbosity}");
        let args = ["-XAtqw", "-F|", "-v", &verbosity, "-c", command, &conninfo];
        let output = self.user.run(&self.psql, &args, self.limit).await;
        self.answered(options, output)
    }

    fn conninfo_with(&self, options: &str) -> String {
        let seconds = self.limit.as_secs().max(2);
        // If a key occurs more than once, libpq uses the last value.
        let theirs = conninfo::get(&self.conninfo, "options").unwrap_or_default();
        let session = format!("{theirs} {}", session::options(self.limit.max(LEAST)));
        let session = conninfo::quoted(session.trim());
        format!("{} {options} connect_timeout={seconds} options={session}", self.conninfo)
    }

    fn answered(
        &self,
        options: &str,
        output: Result<Output, CommandError>,
    ) -> Result<String, SqlError> {
        let output =
            output.map_err(|source| SqlError::Command { address: self.address.clone(), source })?;
        if !output.success() {
            // Details follow, and so may the error of a second try without TLS.
            let line_with = |words| output.stderr.lines().rfind(|it| it.contains(words));
            let reason = line_with("password authentication failed").or_else(|| line_with("FATAL"));
            // libpq indents a guess under the cause, such as "Is the server running on that host?".
            let cause =
                output.stderr.lines().rfind(|it| it.starts_with(|c: char| !c.is_whitespace()));
            let reason = reason.or(cause).unwrap_or(output.last_words()).to_owned();
            let kind = if options == REPLICATION { "replication" } else { "normal" };
            return Err(SqlError::Unreachable { address: self.address.clone(), kind, reason });
        }
        Ok(output.stdout)
    }

    pub fn strange(&self, answer: &str) -> SqlError {
        SqlError::Strange { address: self.address.clone(), answer: answer.trim().to_owned() }
    }
}
