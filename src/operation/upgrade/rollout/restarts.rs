//! The rolling restarts of an upgrade: for new settings, and to give each node the usual port back.

use std::{sync::Arc, time::Duration};

use crate::{
    exit::Exit,
    model::{
        Check,
        rollout::{Rollout, Task},
    },
    operation::{
        driver::pipeline::{StepError, StepErrorKind},
        options::OperationOptions,
        progress::Progress,
        restart::{self, RestartOptions, Watcher, health::ClusterStatus, report::Halt},
        upgrade::rollout::Coordinator,
    },
    store::StoreError,
};

/// Time limit for each restart, and for each wait until the cluster is healthy.
const LIMIT: Duration = Duration::from_secs(900);
const CANNOT_GO_ON: &str = "a rolling restart cannot go on";

/// Sees the cluster without the problems of the upgrade itself.
struct Watching<'a> {
    coordinator: &'a Coordinator<'a>,
    /// With this, a standby restarts by the task that changes its port.
    returning: Option<&'a Rollout>,
}

#[tonic::async_trait]
impl Watcher for Watching<'_> {
    async fn look(&self) -> Result<ClusterStatus, StoreError> {
        let mut seen = self.coordinator.watcher.look().await?;
        seen.problems
            .retain(|it| ![Check::UpgradeState, Check::UpgradeReplication].contains(&it.check));
        Ok(seen)
    }

    fn tell(&self, line: &str) {
        self.coordinator.watcher.tell(line);
    }

    fn progress(&self) -> Arc<dyn Progress> {
        self.coordinator.watcher.progress()
    }

    async fn restart(&self, node: &str, seen: &ClusterStatus) -> Option<Result<(), Halt>> {
        let rollout = self.returning?;
        seen.view.as_ref()?.ports.get(node).filter(|it| **it == rollout.interim_port)?;
        Some(
            self.coordinator
                .each(rollout, &[node.to_owned()], Task::Return)
                .await
                .map_err(Halt::from),
        )
    }
}

impl Coordinator<'_> {
    fn restart_options(&self) -> RestartOptions {
        RestartOptions {
            own_node: self.node.clone(),
            only_pending: false,
            command: Vec::new(),
            typed: Vec::new(),
            moves_back: false,
            begins_anew: false,
            may_lack_synchronous: self.may_lack_synchronous,
            timeout: LIMIT,
        }
    }

    fn pending_options(&self) -> RestartOptions {
        RestartOptions { only_pending: true, ..self.restart_options() }
    }

    /// Runs a rolling restart. If that refuses, so does `check`.
    async fn roll(
        &self,
        options: RestartOptions,
        usual: OperationOptions,
        returning: Option<&Rollout>,
        check: Check,
    ) -> Result<(), StepError> {
        let report =
            restart::run(options, &self.with(usual), &Watching { coordinator: self, returning })
                .await;
        for ms in report.steps.iter().filter_map(|it| it.clients_held_ms) {
            (self.tell)(&format!("the rolling restart has held clients for {ms} ms"));
        }
        let Some(Halt { reason, remedy, failover, .. }) = report.stopped else { return Ok(()) };
        if !self.overrides(&check) {
            self.findings.lock().extend(
                failover.iter().flat_map(|it| &it.findings).filter(|it| it.refuses()).cloned(),
            );
        }
        let cause = failover.and_then(|it| it.stopped).filter(|_| report.exit != Exit::Refused);
        let words = format!(
            "{CANNOT_GO_ON}: {reason}{}",
            cause.map(|it| format!(": {}", it.reason)).unwrap_or_default()
        );
        if report.exit != Exit::Refused {
            return Err(StepError::failed(words));
        }
        let remedy =
            if remedy.is_empty() { "remove the cause, or try again".to_owned() } else { remedy };
        self.add([check.refuse(words, remedy)]);
        self.passed()
    }

    /// Refuses with `check` if a rolling restart of all nodes would not begin.
    pub(super) async fn try_restart(&self, check: Check) -> Result<(), StepError> {
        // The slots of the upgrade are gone by then.
        let overrides =
            [self.options.overrides.clone(), vec![Check::LogicalSlots.name().to_owned()]].concat();
        let dry = OperationOptions { dry_run: true, overrides, ..self.options.clone() };
        self.roll(RestartOptions { begins_anew: true, ..self.restart_options() }, dry, None, check)
            .await
    }

    /// Restarts the nodes whose settings need that.
    pub(super) async fn restart_pending(&self) -> Result<(), StepError> {
        self.roll(self.pending_options(), self.options.clone(), None, Check::UpgradeState).await
    }

    /// Waits for the node that [`Self::restart_pending`] was restarting when its command died.
    pub(super) async fn await_pending(&self) -> Result<(), StepError> {
        let watcher = Watching { coordinator: self, returning: None };
        let context = self.with(self.options.clone());
        let waited = restart::await_interrupted(self.pending_options(), &context, &watcher).await;
        waited.map_err(|Halt { reason, exit, .. }| {
            let words = format!("{CANNOT_GO_ON}: {reason}");
            match exit {
                Exit::Refused => self.refuse(words, "remove the cause, and run this again"),
                Exit::Unreachable => StepError::new(StepErrorKind::Unanswered, words),
                _ => StepError::failed(words),
            }
        })
    }

    /// Restarts each node at the usual port.
    pub(super) async fn return_ports(&self, rollout: &Rollout) -> Result<(), StepError> {
        let typed = vec![format!("port {} for Postgres {}", rollout.usual_port, rollout.version)];
        let options = RestartOptions { typed, ..self.restart_options() };
        self.roll(options, self.options.clone(), Some(rollout), Check::UpgradeState).await
    }
}
