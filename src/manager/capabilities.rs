//! What a cluster manager may be able to do besides being observed. Each call has a time limit.

use std::time::Duration;

use pgcm_postgres::standby::Standby;

use crate::manager::{ManagerError, MoveRequest};

/// What one cluster manager can do. The default is a manager that can only be observed.
#[derive(Clone, Copy, Default)]
pub struct Capabilities<'a> {
    pub move_primary: Option<&'a dyn MovePrimary>,
    pub restart_postgres: Option<&'a dyn RestartPostgres>,
    /// `None` if a new primary has its synchronous standby from its first commit.
    pub late_sync_standby: Option<&'a dyn LateSyncStandby>,
    /// `None` if the manager drops no replication slots that it does not know.
    pub keep_slots: Option<&'a dyn KeepSlots>,
    /// It promotes a standby only after a proof that this has all WAL of the old primary. If not, pgcm must make sure of that.
    pub proves_target: bool,
    /// Its obstacles name the nodes whose Postgres needs a restart.
    pub reports_restarts: bool,
}

impl<'a> Capabilities<'a> {
    /// # Errors
    /// If the manager cannot move the primary.
    pub fn moves(self) -> Result<&'a dyn MovePrimary, ManagerError> {
        self.move_primary.ok_or_else(|| "this cluster manager cannot move the primary".into())
    }

    /// # Errors
    /// If the manager cannot restart Postgres.
    pub fn restarts(self) -> Result<&'a dyn RestartPostgres, ManagerError> {
        self.restart_postgres.ok_or_else(|| "this cluster manager cannot restart Postgres".into())
    }

    /// pgcm's request to move the primary, if the manager has one.
    pub async fn requested_move(self) -> Result<Option<MoveRequest>, ManagerError> {
        let Some(moves) = self.move_primary else { return Ok(None) };
        moves.requested_move().await
    }
}

/// A cluster manager that moves the primary on request.
#[tonic::async_trait]
pub trait MovePrimary: Send + Sync {
    /// Asks the cluster manager to move the primary. Returns before the move. A new request replaces an earlier one.
    async fn request_move(&self, request: &MoveRequest) -> Result<(), ManagerError>;

    /// Waits until the cluster manager would begin a move at once, at most `limit`.
    ///
    /// # Errors
    /// What it is busy with.
    async fn wait_until_idle(&self, limit: Duration) -> Result<(), ManagerError>;

    /// Asks for the target to become the synchronous standby. Returns before that. The request expires. `standbys` are
    /// those that are connected to the primary.
    async fn request_synchronous(
        &self,
        request: &MoveRequest,
        standbys: &[Standby],
    ) -> Result<(), ManagerError>;

    /// Returns why the target of [`Self::request_synchronous`] will not be synchronous after all, if that is known.
    fn why_never_synchronous(&self, _request: &MoveRequest) -> Option<&'static str> {
        None
    }

    /// Waits until it is clear that the cluster manager does not carry out `request`, and returns the reason. While a
    /// move is still possible, this does not return.
    async fn dropped(&self, request: &MoveRequest) -> ManagerError;

    /// Returns why the old primary became the primary again within the last `age`, if that is known.
    async fn why_reversed(&self, age: Duration) -> Option<String>;

    /// Returns what may keep the target from being promoted after the old primary has stopped, if something is known.
    fn why_no_primary(&self) -> Option<String> {
        None
    }

    /// For how long the cluster manager would do nothing while clients wait for a move to `target`, and why.
    async fn idle_time(&self, _target: &str) -> Option<(Duration, &'static str)> {
        None
    }

    /// Returns pgcm's request, if the cluster manager still has one.
    async fn requested_move(&self) -> Result<Option<MoveRequest>, ManagerError>;

    /// Withdraws pgcm's request. Returns whether there was one. A move that has begun may continue.
    async fn withdraw_move(&self) -> Result<bool, ManagerError>;
}

/// A cluster manager that restarts Postgres on request.
#[tonic::async_trait]
pub trait RestartPostgres: Send + Sync {
    /// Has the Postgres of this node restarted, in the role that it has. Returns when the cluster manager has done its part,
    /// at most after `limit`. A standby first stops being the synchronous one.
    async fn restart(&self, is_primary: bool, limit: Duration) -> Result<(), ManagerError>;
}

/// A cluster manager whose new primary accepts commits before it has its synchronous standbys, and its own settings.
#[tonic::async_trait]
pub trait LateSyncStandby: Send + Sync {
    /// Makes the next move give the new primary a synchronous standby sooner: the one to `target`, or one that the manager has
    /// begun by itself. Only if it `hastens` may it change a setting, which a supervise of this version restores.
    async fn prepare_sync_standby(
        &self,
        target: Option<&str>,
        hastens: bool,
    ) -> Result<(), ManagerError>;

    /// Whether a primary gets settings that a standby lacks. Asks nobody.
    fn settings_differ_by_role(&self) -> bool;

    /// Waits until this new primary has the settings that only a primary gets. False after `limit`.
    async fn await_settings(&self, limit: Duration) -> bool;

    /// For how many standbys commits are meant to wait.
    fn standbys_to_await(&self) -> usize;

    /// Whether commits go on waiting for a standby that does not come. Otherwise the manager may let them end alone.
    fn is_strict(&self) -> bool;

    /// Whether commits wait for a standby only until this move has ended.
    fn is_synchronous_for_now(&self) -> bool;
}

/// A cluster manager that drops replication slots which it does not know.
#[tonic::async_trait]
pub trait KeepSlots: Send + Sync {
    /// Makes the manager leave the logical slots with these `names` alone, and no others.
    async fn keep_slots(&self, names: &[String]) -> Result<(), ManagerError>;
}
