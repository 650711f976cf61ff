//! Reads and writes node attributes and promotion scores with Pacemaker's own tools.

use std::{path::PathBuf, time::Duration};

use pgcm_system::{
    command::{Call, CommandError, Output, Processes, Run},
    poll::Poller,
};
use tokio::time::Instant;

use crate::{
    cib::{
        Cib, Names,
        claim::{DataStatus, Score},
        durability::Unconfirmed,
        xml::CibError,
    },
    postgres::{quorum::QuorumClaim, timeline},
};

#[derive(Debug, thiserror::Error)]
pub(crate) enum AttributeError {
    #[error("cannot ask Pacemaker")]
    Command(#[source] CommandError),
    #[error("`{program}` ended with {status}: {reason}")]
    Exit { program: &'static str, status: i32, reason: String },
    #[error("cannot read the CIB")]
    Cib(#[source] CibError),
    #[error("the CIB still allows the promotion of {nodes} after {limit:?}")]
    StillPromotable { nodes: String, limit: Duration },
    #[error("the CIB does not show the new promotion score of {node} after {limit:?}")]
    NoScore { node: String, limit: Duration },
    #[error(transparent)]
    Unconfirmed(Unconfirmed),
}

/// The attributes of one resource on all nodes.
#[derive(Debug, Clone)]
pub(crate) struct Attributes<R = Processes> {
    pub(crate) run: R,
    pub(crate) names: Names,
    /// The name of this node, and its data directory.
    pub(crate) own: (String, PathBuf),
    /// Limits each single call of a tool.
    pub(crate) limit: Duration,
    /// The end of the action's time. No call lasts longer.
    pub(crate) deadline: Instant,
}

impl<R: Run> Attributes<R> {
    /// Reads nodes and attributes as this node's CIB holds them.
    pub(crate) async fn query(&self) -> Result<Cib, AttributeError> {
        let output = self.call("cibadmin", &["--query"]).await?;
        self.read(&output)
    }

    pub(super) fn read(&self, output: &Output) -> Result<Cib, AttributeError> {
        let mut cib = Cib::parse(&output.stdout).map_err(AttributeError::Cib)?;
        let (own, pgdata) = &self.own;
        cib.hide_early_claim(own, &self.names, || timeline::newest(pgdata));
        Ok(cib)
    }

    /// Whether this node's partition has quorum, as the membership layer reports it now. The value in the CIB
    /// is older, because the controller writes it.
    pub(crate) async fn has_quorum(&self) -> Result<bool, AttributeError> {
        Ok(self.call("crm_node", &["--quorum"]).await?.stdout.trim() == "1")
    }

    /// Sets a transient attribute. The CIB shows it a little later.
    pub(crate) async fn set(
        &self,
        node: &str,
        name: &str,
        value: &str,
    ) -> Result<(), AttributeError> {
        // Joined by `=`, because a value such as -INFINITY would be read as an option.
        let update = format!("--update={value}");
        self.call("attrd_updater", &["--name", name, &update, "--node", node]).await.map(|_| ())
    }

    /// Deletes a transient attribute. It is not an error if there is none.
    pub(crate) async fn delete(&self, node: &str, name: &str) -> Result<(), AttributeError> {
        self.call("attrd_updater", &["--name", name, "--delete", "--node", node]).await.map(|_| ())
    }

    /// Makes the attribute daemon write all its values to the CIB again.
    ///
    /// If a controller dies, the CIB loses the attributes of its node. The daemon still has them, and ignores
    /// an update with the same value (ClusterLabs/pacemaker, pull requests 1693 and 3321).
    pub(crate) async fn resend(&self) -> Result<(), AttributeError> {
        self.call("attrd_updater", &["--refresh"]).await.map(|_| ())
    }

    pub(crate) async fn set_score(&self, node: &str, score: Score) -> Result<(), AttributeError> {
        self.set(node, &self.names.score, &score.to_string()).await
    }

    /// Writes a node's data status to the CIB. It is there when this returns.
    ///
    /// Uses crm_attribute, because a change of the nodes with cibadmin starts an election of the cluster's
    /// controllers, which takes about a second.
    pub(crate) async fn set_data_status(
        &self,
        node: &str,
        status: DataStatus,
    ) -> Result<(), AttributeError> {
        self.set_forever(node, &self.names.data_status, status.name()).await
    }

    /// Writes or removes a node's quorum claim. The CIB has the change when this returns.
    pub(crate) async fn set_quorum_claim(
        &self,
        node: &str,
        claim: Option<&QuorumClaim>,
    ) -> Result<(), AttributeError> {
        let name = self.names.quorum.as_str();
        match claim {
            Some(claim) => self.set_forever(node, name, &claim.to_string()).await,
            None => self.delete_forever(node, name).await,
        }
    }

    pub(crate) async fn delete_forever(
        &self,
        node: &str,
        name: &str,
    ) -> Result<(), AttributeError> {
        let args = ["--node", node, "--name", name, "--delete", "--lifetime", "forever"];
        self.call("crm_attribute", &args).await.map(|_| ())
    }

    pub(crate) async fn set_forever(
        &self,
        node: &str,
        name: &str,
        value: &str,
    ) -> Result<(), AttributeError> {
        let update = format!("--update={value}");
        let args = ["--node", node, "--name", name, &update, "--lifetime", "forever"];
        self.call("crm_attribute", &args).await.map(|_| ())
    }

    /// Writes data statuses one after the other. All are in the CIB when this returns.
    pub(crate) async fn set_data_statuses(
        &self,
        values: &[(String, DataStatus)],
    ) -> Result<(), AttributeError> {
        for (node, status) in values {
            self.set_data_status(node, *status).await?;
        }
        Ok(())
    }

    /// Waits until the CIB shows that none of `nodes` may be promoted.
    pub(crate) async fn confirm_unpromotable(
        &self,
        nodes: &[String],
        limit: Duration,
    ) -> Result<(), AttributeError> {
        let may = |cib: &Cib, name: &str| {
            cib.node(name).is_some_and(|it| it.may_be_promoted(&self.names))
        };
        let cib = self.query_until(limit, |cib| !nodes.iter().any(|name| may(cib, name))).await?;
        let left: Vec<_> = nodes.iter().filter(|name| may(&cib, name)).cloned().collect();
        if left.is_empty() {
            return Ok(());
        }
        Err(AttributeError::StillPromotable { nodes: left.join(", "), limit })
    }

    /// Waits at most `limit` until the CIB shows that `node` has the promotion `score`.
    pub(crate) async fn confirm_score(
        &self,
        node: &str,
        score: Score,
        limit: Duration,
    ) -> Result<(), AttributeError> {
        let has =
            |cib: &Cib| cib.node(node).and_then(|node| node.score(&self.names)) == Some(score);
        let cib = self.query_until(limit, has).await?;
        has(&cib).then_some(()).ok_or(AttributeError::NoScore { node: node.to_owned(), limit })
    }

    /// Reads the CIB until `shows` is true, for at most `limit`. Returns the last CIB that it read.
    pub(crate) async fn query_until(
        &self,
        limit: Duration,
        shows: impl Fn(&Cib) -> bool,
    ) -> Result<Cib, AttributeError> {
        let poller = Poller::new(limit, Duration::from_millis(10));
        loop {
            let cib = self.query().await?;
            if shows(&cib) || !poller.again().await {
                return Ok(cib);
            }
        }
    }

    pub(super) async fn call(
        &self,
        program: &'static str,
        args: &[&str],
    ) -> Result<Output, AttributeError> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let call = Call::new(program, args, self.limit.min(left));
        let output = self.run.run(call).await.map_err(AttributeError::Command)?;
        output.or_error(|status, reason| AttributeError::Exit { program, status, reason })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// Records calls and answers each with the same output.
    struct Recorded {
        calls: Mutex<Vec<String>>,
        output: Output,
    }

    impl Run for &Recorded {
        async fn run(&self, call: Call) -> Result<Output, CommandError> {
            let line = format!("{} {}", call.program, call.args.join(" "));
            self.calls.lock().expect("not poisoned").push(line);
            Ok(self.output.clone())
        }
    }

    fn answering(status: i32, stdout: &str, stderr: &str) -> Recorded {
        let output = Output { status, stdout: stdout.to_owned(), stderr: stderr.to_owned() };
        Recorded { calls: Mutex::default(), output }
    }

    fn attributes(run: &Recorded) -> Attributes<&Recorded> {
        Attributes {
            run,
            names: Names::of("Postgresql"),
            own: ("pg01".to_owned(), PathBuf::new()),
            limit: Duration::from_secs(1),
            deadline: Instant::now() + Duration::from_secs(60),
        }
    }

    const CIB: &str = r#"<cib><configuration><nodes><node id="1" uname="pg01"/></nodes>
        </configuration><status><node_state id="1" uname="pg01"><transient_attributes id="1">
        <instance_attributes id="s"><nvpair id="a" name="master-Postgresql" value="100"/>
        </instance_attributes></transient_attributes></node_state></status></cib>"#;

    #[tokio::test]
    async fn a_negative_score_is_no_option() {
        let run = answering(0, "", "");
        attributes(&run).set_score("pg02", Score::NEVER).await.expect("set");
        assert_eq!(
            *run.calls.lock().expect("not poisoned"),
            ["attrd_updater --name master-Postgresql --update=-INFINITY --node pg02"]
        );
    }

    #[tokio::test]
    async fn a_data_status_is_permanent() {
        let run = answering(0, "", "");
        let values = [("pg01".to_owned(), DataStatus::Latest)];
        attributes(&run).set_data_statuses(&values).await.expect("written");
        assert_eq!(
            *run.calls.lock().expect("not poisoned"),
            ["crm_attribute --node pg01 --name Postgresql-data-status --update=LATEST \
              --lifetime forever"]
        );
    }

    #[tokio::test]
    async fn a_score_that_stays_is_an_error() {
        let run = answering(0, CIB, "");
        let nodes = ["pg01".to_owned()];
        let limit = Duration::from_millis(30);
        let error = attributes(&run).confirm_unpromotable(&nodes, limit).await;
        assert!(matches!(error, Err(AttributeError::StillPromotable { .. })), "{error:?}");
    }

    #[tokio::test]
    async fn a_failing_tool_is_quoted() {
        let run = answering(102, "", "Transport endpoint is not connected\n");
        let error = attributes(&run).query().await.expect_err("no cluster").to_string();
        assert_eq!(error, "`cibadmin` ended with 102: Transport endpoint is not connected");
    }
}
