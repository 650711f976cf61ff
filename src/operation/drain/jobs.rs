//! Decides which databases are held ahead of all others, because they have only long transactions. No IO.

use std::{collections::BTreeMap, time::Duration};

use pgcm_postgres::observer::Session;

use crate::operation::drain::activity::{ClientActivity, age};

/// A database has only long transactions if none has ended for this long.
const QUIET: Duration = Duration::from_secs(1);

/// Finds the databases with only long transactions, to hold them first. Times count from the start of the drain.
#[derive(Debug, Default)]
pub(super) struct Jobs(BTreeMap<String, Watched>);

/// What the drain has seen of one database, and whether it holds that database.
#[derive(Debug, Default)]
struct Watched {
    transactions: u64,
    /// The time from which the database counts as quiet, and may be held.
    quiet_at: Duration,
    /// Set while the database is held: its long transactions that ended since, and when. Only their clients may wait.
    ended: Option<Vec<(Session, Duration)>>,
    /// How often the database was held in vain.
    mistakes: u32,
}

impl Jobs {
    /// Updates which databases to hold. The `long` transactions are open `now`; the `ended` ones were at the last poll.
    /// A client that waits now may wait for `pause_expiry` more.
    pub(super) fn see(
        &mut self,
        now: Duration,
        clients: &ClientActivity,
        (long, ended): (&[Session], &[Session]),
        pause_expiry: Duration,
    ) {
        self.0.retain(|name, it| it.ended.is_some() || clients.databases.contains_key(name));
        for (name, database) in &clients.databases {
            let is_own = |it: &&Session| it.database == *name;
            let watched = self
                .0
                .entry(name.clone())
                .or_insert_with(|| Watched { quiet_at: now + QUIET, ..Watched::default() });
            let waiting: Vec<&Session> = clients.waiting.iter().filter(is_own).collect();
            if let Some(jobs) = &mut watched.ended {
                jobs.extend(ended.iter().filter(is_own).map(|it| (it.clone(), now)));
                // Somebody who comes later may only have the same names.
                let is_job = |it: &&Session| {
                    jobs.iter().any(|(job, at)| {
                        (&job.user, &job.application) == (&it.user, &it.application)
                            && now < *at + age(it) + QUIET
                    })
                };
                let is_safe = |it: &&Session| {
                    clients.wait_limit.is_none_or(|limit| age(it) + pause_expiry + QUIET < limit)
                };
                if database.is_unholdable
                    || waiting.len() > jobs.len()
                    || !waiting.iter().all(|it| is_job(it) && is_safe(it))
                {
                    watched.let_go(now);
                }
                continue;
            }
            let [open, long] =
                [&clients.open[..], long].map(|all| all.iter().filter(is_own).count());
            if watched.transactions != database.transactions || open > long || !waiting.is_empty() {
                watched.transactions = database.transactions;
                watched.quiet_at = watched.quiet_at.max(now + QUIET);
            }
            if long > 0 && now >= watched.quiet_at && !database.is_unholdable {
                watched.ended = Some(Vec::new());
            }
        }
    }

    /// The databases to hold now.
    pub(super) fn held(&self) -> Vec<String> {
        self.0.iter().filter(|(_, it)| it.ended.is_some()).map(|(name, _)| name.clone()).collect()
    }

    /// Gives up all held databases for a while, because an agent could not hold them.
    pub(super) fn let_go(&mut self, now: Duration) {
        self.0.values_mut().filter(|it| it.ended.is_some()).for_each(|it| it.let_go(now));
    }
}

impl Watched {
    /// Stops holding this database. After each time it must be quiet for twice as long.
    fn let_go(&mut self, now: Duration) {
        self.mistakes += 1;
        (self.ended, self.quiet_at) = (None, now + QUIET * 2_u32.saturating_pow(self.mistakes));
    }
}
