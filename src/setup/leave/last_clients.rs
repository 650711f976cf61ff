//! Watches the writers that are connected to a node's PgBouncer when pgcm leaves.
//!
//! HAProxy would not disconnect them when the primary moves: they have connected before its last reload, or to a node that is
//! a standby now. So a process stays behind that does it. On a standby it also lets PgBouncer lead to the primary until they
//! are gone, by putting off the RELOAD.

use std::{
    collections::BTreeSet,
    env,
    path::PathBuf,
    time::{Duration, Instant},
};

use pgcm_system::{command::Call, user::Identity};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    config::Config,
    machine::{MachineError, place::Place, systemd},
    manager::{LockProbe, ManagerError},
    model::LeaderLock,
    pgbouncer::{Console, all, by_name},
    setup::units::LAST_CLIENTS,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The primary counts as replaced if its cluster manager has been silent for this long.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);
/// PgBouncer is asked in one of so many polls.
const CLIENTS_EVERY: u32 = 10;
/// On the primary, more writers may come through the HAProxy of a machine that leaves later.
const SHORTEST: Duration = Duration::from_secs(600);
const LONGEST: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LastClients {
    pub(super) primary: String,
    pub(super) lock: LeaderLock,
    /// PgBouncer leads to the primary on another node.
    pub(in crate::setup) is_forwarding: bool,
    pub(super) sockets: Vec<PathBuf>,
    pub(super) admin_user: String,
}

impl LastClients {
    pub(super) fn note(&self, place: &Place) -> String {
        let (primary, unit) = (&self.primary, place.unit(LAST_CLIENTS));
        let until = if self.is_forwarding {
            format!("; until then PgBouncer leads to {primary}")
        } else {
            String::new()
        };
        format!(
            "clients that came here to write may be connected, and a load balancer would not disconnect them when the primary \
             moves; the unit {unit} does that. It ends when they have left, and after a day at the latest{until}"
        )
    }

    pub(in crate::setup) async fn start(
        &self,
        place: &Place,
        user: &Identity,
    ) -> Result<(), MachineError> {
        let (unit, program) =
            (place.unit(LAST_CLIENTS), env::current_exe().unwrap_or_else(|_| "pgcm".into()));
        let _ = systemd::systemctl(&["stop", &unit]).await;
        // systemd would replace variables.
        let watch = serde_json::to_string(self).unwrap_or_default().replace('$', "\\u0024");
        let options = [
            "--quiet",
            "--collect",
            "--unit",
            &unit,
            "--uid",
            &user.name,
            "--property=NoNewPrivileges=yes",
        ];
        let command = [&*program.to_string_lossy(), "last-clients", &watch];
        let args = [&options[..], &command].concat();
        let call = Call::new("systemd-run", &args, Duration::from_secs(60));
        systemd::run(call, format!("start {unit}")).await
    }

    /// Returns when no client needs it any more.
    pub(crate) async fn watch(&self) -> Result<(), ManagerError> {
        let usual = Config::default();
        let console = |socket: &PathBuf| {
            Console::new(
                socket.clone(),
                self.admin_user.clone(),
                5 * usual.pgbouncer.query_timeout.get(),
            )
        };
        let consoles = Vec::from_iter(self.sockets.iter().map(console));
        let must_leave = self.until_end(&LockProbe::new(&usual)?, &consoles).await;
        all::each(&consoles, |console| async move {
            if self.is_forwarding {
                console.connect().await?.reload().await?;
            }
            if must_leave { by_name::disconnect_all(&console).await } else { Ok(()) }
        })
        .await;
        Ok(())
    }

    /// Returns whether clients are left that cannot write here any more.
    async fn until_end(&self, managers: &LockProbe, consoles: &[Console]) -> bool {
        let hosts = async || {
            BTreeSet::from_iter(all::databases(consoles).await.into_iter().map(|it| it.host))
        };
        let (begun, first_hosts) = (Instant::now(), hosts().await);
        let (mut writers, mut confirmed) = (all::clients(consoles).await, None::<Instant>);
        for poll in (0..).take_while(|_| begun.elapsed() < LONGEST) {
            match (managers.has_lock(&self.lock, &self.primary).await, confirmed) {
                (Some(true), _) => confirmed = Some(Instant::now()),
                // A firewall or an allowlist may be in the way.
                (_, None) => {}
                (None, Some(at)) if at.elapsed() < SILENCE_LIMIT => {}
                _ => return true,
            }
            if poll % CLIENTS_EVERY == 0
                && let Some(clients) = all::clients(consoles).await
            {
                let may_arrive = !self.is_forwarding && begun.elapsed() < SHORTEST;
                writers = writers.filter(|_| !may_arrive);
                let writers = writers.get_or_insert_with(|| clients.clone());
                writers.retain(|it| clients.contains(it));
                if writers.is_empty() && !may_arrive {
                    return false;
                }
                // Somebody else has reloaded PgBouncer.
                if self.is_forwarding && !hosts().await.is_subset(&first_hosts) {
                    break;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        self.is_forwarding
    }
}
