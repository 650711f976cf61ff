//! Restarts the primary as a primary, when `pgcm restart` asks for that and holds the clients.
//!
//! Only such a start can lower `max_connections` and the other [`minimums`]. For Pacemaker the node stays promoted, so no
//! other node is promoted meanwhile.

use std::time::Duration;

use pgcm_postgres::pid_file::Phase;
use pgcm_system::restart_request;
use slog::info;
use tokio::time::sleep;

use crate::{
    context::Agent,
    failure::Failure,
    postgres::postmaster::Process,
    replication::minimums,
    server::{launch, shutdown},
    watch,
};

/// How long the shutdown waits for receivers of WAL.
const RECEIVERS: Duration = Duration::from_secs(1);

/// Does nothing unless the server is a running primary, and there is a request.
///
/// # Errors
/// If the server does not start again. Pacemaker then treats it as any failed primary.
pub(super) async fn if_requested(agent: &Agent) -> Result<(), Failure> {
    let (Process::Running(Some(Phase::Ready)), Some(pid)) = agent.postmaster.process() else {
        return Ok(());
    };
    if agent.postmaster.has("standby.signal")
        || !restart_request::take(&restart_request::file_of(agent.parameters.port))
    {
        return Ok(());
    }
    info!(agent.log, "restarting the primary in place"; "event" => "agent.monitor.restart");
    minimums::forget(agent)?;
    // They get the rest from the same server.
    let stragglers = async {
        loop {
            sleep(RECEIVERS).await;
            shutdown::end_walsenders(agent, &agent.postmaster.walsenders()).await;
        }
    };
    tokio::select! {
        ended = shutdown::end(agent, pid, agent.left() / 2) => ended?,
        never = stragglers => never,
    }
    let ready = async {
        launch::start(agent).await?;
        launch::ready(agent).await
    };
    let ready = ready.await;
    watch::expect_writes(agent);
    ready.map(drop)
}
