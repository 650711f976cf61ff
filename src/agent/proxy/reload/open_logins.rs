//! Keeps a RELOAD from ending PgBouncer's logins to Postgres, after which their pools would refuse queries.

use std::{net::IpAddr, time::Instant};

use crate::{
    agent::{
        pause::Pauser,
        proxy::reload::{
            Change, FileState, Process,
            postponement::{Effect, Postponement},
        },
    },
    pgbouncer::{ConsoleError, Session},
};

impl Process {
    /// Before a RELOAD: gives the databases that the `files` move a moment to finish their logins, or else lets their pools try
    /// the next one soon. Returns whether the RELOAD is to be sent now.
    pub(super) async fn spare_logins(
        &mut self,
        session: &Session,
        files: &FileState<'_>,
        primary: Option<IpAddr>,
    ) -> Result<bool, ConsoleError> {
        // Clients may be waiting for a new primary, and logins to the old one are of no use.
        let mut may_end_one = self.pending == Change::Primary;
        let holds = |it: &Pauser| {
            let status = it.status().borrow().clone();
            status.paused || status.in_outage
        };
        if may_end_one && self.pauser.as_ref().is_some_and(|it| !holds(it)) {
            // Readers have gone on during the move, and their logins to standbys succeed.
            session.await_logins_briefly().await?;
        }
        if !may_end_one {
            let effect = match files {
                FileState::Good(wanted) => Effect::of(wanted, &session.databases().await?, primary),
                _ => Effect::default(),
            };
            if self.postpones(session, &effect).await? {
                return Ok(false);
            }
            let is_known = self.has_primary && matches!(files, FileState::Good(_));
            may_end_one = !session
                .await_logins(|it| !is_known || effect.moving.contains(&it.database))
                .await?;
            if self.postpones(session, &effect).await? {
                return Ok(false);
            }
        }
        may_end_one |= self.postponement.take().is_some_and(|it| it.has_logins());
        if let Some(pauser) = self.pauser.as_ref().filter(|_| may_end_one) {
            // The RELOAD is needed also if this fails.
            let _ = pauser.before_ending_login(session).await;
        }
        Ok(true)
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
