//! Keeps a RELOAD from ending PgBouncer's logins to Postgres, after which their pools would refuse queries.

use std::{collections::HashSet, net::IpAddr, time::Instant};

use crate::{
    agent::{
        pause::Pauser,
        proxy::reload::{
            Change, FileState, Process,
            postponement::{Effect, Postponement},
        },
    },
    pgbouncer::{ConsoleError, Session, lull::HANDSHAKE},
};

/// The databases whose logins a RELOAD would end.
pub(super) enum AtRisk {
    Named(HashSet<String>),
    All,
}

impl AtRisk {
    fn has(&self, database: &str) -> bool {
        match self {
            Self::Named(names) => names.contains(database),
            Self::All => true,
        }
    }
}

impl Process {
    /// Before a RELOAD: gives the databases that the `files` move a moment to finish their logins, or else lets their pools try
    /// the next one soon. Returns those databases, or `None` if the RELOAD is postponed.
    pub(super) async fn spare_logins(
        &mut self,
        session: &Session,
        files: &FileState<'_>,
        primary: Option<IpAddr>,
    ) -> Result<Option<AtRisk>, ConsoleError> {
        // Clients may be waiting for a new primary, and logins to the old one are of no use.
        let (mut may_end_one, mut at_risk) = (self.pending == Change::Primary, AtRisk::All);
        if !may_end_one {
            let effect = match files {
                FileState::Good(wanted) => Effect::of(wanted, &session.databases().await?, primary),
                _ => Effect::default(),
            };
            if self.postpones(session, &effect).await? {
                return Ok(None);
            }
            if self.has_primary && matches!(files, FileState::Good(_)) {
                at_risk = AtRisk::Named(effect.moving.clone());
            }
            may_end_one = !session.await_logins(|it| at_risk.has(&it.database)).await?;
            if self.postpones(session, &effect).await? {
                return Ok(None);
            }
        }
        may_end_one |= self.postponement.take().is_some_and(|it| it.has_logins());
        if let Some(pauser) = self.pauser.as_ref().filter(|_| may_end_one) {
            // The RELOAD is needed also if this fails.
            let _ = pauser.before_ending_login(session).await;
        }
        Ok(Some(at_risk))
    }

    /// Sends RELOAD, and keeps the databases `at_risk` from logging in just then.
    pub(super) async fn send_reload(
        &self,
        session: &Session,
        at_risk: &AtRisk,
    ) -> Result<(), ConsoleError> {
        // Readers go on during a move, unless all of PgBouncer is paused. After a crash, logins to the old primary hang.
        let may_log_in = |it: &Pauser| {
            let status = it.status().borrow().clone();
            !status.paused && !status.in_outage
        };
        let moves_none = matches!(at_risk, AtRisk::Named(names) if names.is_empty());
        match !moves_none && self.pauser.as_ref().is_some_and(may_log_in) {
            true => session.reload_between_logins(|it| at_risk.has(it), HANDSHAKE).await,
            false => session.reload().await,
        }
    }

    /// Whether a RELOAD with this `effect` waits for the logins of other databases.
    async fn postpones(
        &mut self,
        session: &Session,
        effect: &Effect,
    ) -> Result<bool, ConsoleError> {
        if !self.has_primary || !self.may_postpone {
            self.postponement = None;
            return Ok(false);
        }
        let (requests, now) = (session.requests().await?, Instant::now());
        Ok(self
            .postponement
            .get_or_insert_with(|| Postponement::new(now))
            .goes_on(effect, requests, now))
    }
}
