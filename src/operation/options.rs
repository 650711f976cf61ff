//! The flags and limits that all operations share.

use std::time::Duration;

use crate::config::{Config, Manager};

/// The flags and limits that all operations share. The configuration's section `failover` explains the limits.
#[derive(Debug, Clone)]
pub struct OperationOptions {
    /// Host and process, shown to others that find the lock taken. Unique among running processes.
    pub holder: String,
    /// Agents to ask, as `host:port`. Empty: those registered in etcd.
    pub endpoints: Vec<String>,
    /// The configured cluster manager. It is used only for advice, while no agent says which one runs.
    pub manager: Manager,
    /// The attempt that may lend its lock to this operation.
    pub lender: Option<String>,
    /// The new primary, if a standby is promoted. None: the synchronous standby.
    pub target: Option<String>,
    /// Run only the checks and show the plan. Nothing is changed.
    pub dry_run: bool,
    /// Names of checks to override. Only some checks can be overridden.
    pub overrides: Vec<String>,
    /// Agents that must be registered, see [`crate::model::expected`].
    pub expected_agents: Vec<String>,
    /// How many times to try if only open transactions prevent the operation. At least 1.
    pub attempts: u32,
    /// Wait before the second attempt. It doubles each time.
    pub attempt_backoff: Duration,
    /// Terminate the transactions that block the pause once it has lasted this long. None: never.
    pub terminate_after: Option<Duration>,
    /// Refuse a move if clients would probably wait longer. None: never.
    pub max_wait: Option<Duration>,
    pub drain_timeout: Duration,
    /// How long one try to pause may hold clients. `None` if the operator has set no budget.
    pub drain_budget: Option<Duration>,
    pub disconnect_sessions: Vec<String>,
    pub health_check_timeout: Duration,
    pub lock_timeout: Duration,
    pub lock_lease: Duration,
    pub prepare_timeout: Duration,
    pub warm_timeout: Duration,
    pub pause_timeout: Duration,
    pub pause_expiry: Duration,
    pub synchronous_wait: Duration,
    pub resume_timeout: Duration,
    pub move_timeout: Duration,
    pub verify_timeout: Duration,
    pub watch_interval: Duration,
    /// The request to move expires after this long, even if pgcm dies.
    pub constraint_lifetime: Duration,
}

impl OperationOptions {
    /// The options that `config` gives an operation on the machine `host`, without any command-line flags.
    pub fn new(config: &Config, host: &str) -> Self {
        let section = &config.failover;
        Self {
            holder: format!("{host}, process {}", std::process::id()),
            endpoints: section.endpoints.clone(),
            manager: config.manager,
            lender: None,
            target: None,
            dry_run: false,
            overrides: Vec::new(),
            expected_agents: section.expected_agents.clone(),
            attempts: 1,
            attempt_backoff: section.attempt_backoff.get(),
            terminate_after: None,
            max_wait: None,
            drain_timeout: section.drain_timeout.get(),
            drain_budget: Some(section.drain_budget.get()).filter(|it| !it.is_zero()),
            disconnect_sessions: section.disconnect_sessions.clone(),
            health_check_timeout: section.health_check_timeout.get(),
            lock_timeout: section.lock_timeout.get(),
            lock_lease: section.lock_lease.get(),
            prepare_timeout: section.prepare_timeout.get(),
            warm_timeout: section.warm_timeout.get(),
            pause_timeout: section.pause_timeout.get(),
            pause_expiry: section.pause_expiry.get(),
            synchronous_wait: section.synchronous_wait.get(),
            resume_timeout: section.resume_timeout.get(),
            move_timeout: section.move_timeout.get(),
            verify_timeout: section.verify_timeout.get(),
            watch_interval: section.watch_interval.get(),
            constraint_lifetime: config.request_lifetime(),
        }
    }
}
