//! Chooses the moment and the order for a try to pause. No IO.
//!
//! A job that repeats its transaction leaves no gap between two of them. But each takes about as long as those before it, so
//! a try that begins just before the end is short. While a transaction of unknown length is open, nobody is held.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use pgcm_postgres::observer::Session;

use crate::operation::{
    drain::{
        DrainOptions,
        activity::{ClientActivity, age},
        jobs::Jobs,
    },
    driver::run::CALL_GRACE,
    held_clients::PauseTry,
};

/// After a failed try the pools open again, and a pause that meets a login causes errors. So the next try waits until they have
/// not grown for this long, unless they go on for [`REFILL`].
const CALM: Duration = Duration::from_millis(250);
const REFILL: Duration = Duration::from_secs(3);
/// The least time that the last try to pause waits for transactions, even if earlier PgBouncers used up the limit.
const LEAST_PAUSE: Duration = Duration::from_millis(250);

/// The database, user and application by which a repeated transaction is recognized.
type Kind = (String, String, String);

/// Predicts from the transactions seen so far when a pause would be short. Times count from the start of the drain.
#[derive(Debug, Default)]
pub(super) struct Planner {
    /// How long a short try to pause waits for transactions.
    wait: Duration,
    pause_expiry: Duration,
    /// The time of the last poll of client activity.
    now: Duration,
    pub clients: ClientActivity,
    /// The transactions of the last poll that are too old to be ordinary ones.
    pub long: Vec<Session>,
    /// The transactions that the last try to pause waited for in vain.
    pub stuck: Vec<Session>,
    pub jobs: Jobs,
    /// The lengths of the long transactions that have ended, by their kind.
    lengths: HashMap<Kind, BTreeSet<Duration>>,
    not_before: Duration,
    refills_until: Duration,
    failures: u32,
    /// The agents whose PgBouncers had a client at any poll.
    used: BTreeSet<String>,
}

impl Planner {
    pub(super) fn new(wait: Duration, pause_expiry: Duration) -> Self {
        Self { wait, pause_expiry, ..Self::default() }
    }

    /// Notes what the `clients` are doing `now`, and learns the lengths of the long transactions that have ended.
    pub(super) fn see(&mut self, now: Duration, clients: ClientActivity) {
        let long: Vec<Session> =
            clients.open.iter().filter(|it| age(it) > self.wait / 2).cloned().collect();
        let goes_on = |old: &Session| {
            long.iter()
                .any(|it| (it.pid, &it.database) == (old.pid, &old.database) && age(it) >= age(old))
        };
        let ended: Vec<Session> = self.long.drain(..).filter(|it| !goes_on(it)).collect();
        let held = self.jobs.held();
        for one in ended.iter().filter(|it| it.transaction_ms.is_some()) {
            let length = age(one);
            self.lengths.entry(kind(one)).or_default().insert(length);
            // The next one may have begun, and still looks like an ordinary one.
            if length > self.wait && !held.contains(&one.database) {
                self.not_before = self.not_before.max(now + self.wait * 2 / 3);
            }
        }
        if now < self.refills_until && clients.servers > self.clients.servers {
            self.not_before = self.not_before.max(now + CALM);
        }
        self.used.extend(clients.databases.values().flat_map(|it| &it.agents).cloned());
        self.jobs.see(now, &clients, (&long, &ended), self.pause_expiry);
        (self.now, self.clients, self.long) = (now, clients, long);
    }

    /// The limits and the order of the next try to pause: a short one that `is_repeatable`, or the long last one.
    /// `on_nodes` are the agents that pause on Postgres nodes.
    pub(super) fn pause_try(
        &self,
        options: &DrainOptions,
        on_nodes: &[&str],
        is_repeatable: bool,
    ) -> PauseTry {
        let (timeout, least) = match is_repeatable {
            true => (options.wait(), options.budget() / 5),
            false => (options.pause_timeout, LEAST_PAUSE),
        };
        let grace = match (is_repeatable, options.budget) {
            (true, Some(_)) => least,
            // A machine that is always slow must get its turn.
            (true, None) => CALL_GRACE.min(options.wait() * (1 + self.failures)),
            (false, _) => CALL_GRACE,
        };
        PauseTry {
            // Once the application machines have paused, the primary is busy ending their sessions, and its own PgBouncer may
            // answer too late. So unused PgBouncers do not wait for their turn. A new client of theirs costs only this try.
            is_unchained: is_repeatable && !on_nodes.iter().any(|it| self.used.contains(*it)),
            is_repeatable,
            timeout,
            least,
            grace,
            first: self.first(),
            disconnectable: options.disconnectable.clone(),
        }
    }

    /// The shortest and the longest time that `one` may take. A length that it has exceeded by far does not count: that was
    /// probably an ordinary transaction with the same names.
    fn expected(&self, one: &Session) -> Option<(Duration, Duration)> {
        let lengths = self.lengths.get(&kind(one))?;
        let longest = *lengths.last()?;
        Some((*lengths.range(age(one) / 2..).next().unwrap_or(&longest), longest))
    }

    /// When the next try to pause may succeed. `None` if that cannot be foreseen.
    pub(super) fn next_try(&self) -> Option<Duration> {
        let held = self.jobs.held();
        let mut at = self.now.max(self.not_before);
        for one in &self.long {
            let (shortest, longest) = self.expected(one)?;
            // A held database drains at no cost to others.
            if held.contains(&one.database) || age(one) > longest * 5 / 4 + self.wait {
                return None;
            }
            at = at.max(self.now + shortest.saturating_sub(self.wait / 3 + age(one)));
        }
        Some(at)
    }

    /// Whether a try to pause that waits `timeout` for transactions could succeed now.
    pub(super) fn could_help(&self, timeout: Duration) -> bool {
        self.long.iter().all(|one| match self.expected(one) {
            Some((shortest, longest)) if age(one) <= longest * 5 / 4 => {
                shortest.saturating_sub(age(one)) < timeout
            }
            _ => age(one) < timeout,
        })
    }

    /// Notes that a try to pause was given up `now` because of the `stuck` transactions, and delays the next.
    pub(super) fn fail(&mut self, now: Duration, stuck: Vec<Session>) {
        (self.stuck, self.failures) = (stuck, self.failures + 1);
        // PgBouncer must open its connections again, and clients must catch up. The rest varies, so that it does not keep
        // step with a job, and grows.
        let tenths = 10 + self.failures * 7 % 10 + self.failures;
        self.not_before = now + self.wait * tenths / 10;
        self.refills_until = now + REFILL;
    }

    /// Whether a transaction is open that would probably stand still in a pause, as those of the last try did. It may be about
    /// to ask for a second connection.
    pub(super) fn is_risky(&self, clients: &ClientActivity) -> bool {
        let is_idle = |it: &&Session| it.is_idle_in_transaction();
        let stood_still: BTreeSet<Kind> = self.stuck.iter().filter(is_idle).map(kind).collect();
        // The end of a long transaction does not wait.
        self.long.iter().all(|it| age(it) <= self.wait)
            && clients.open.iter().filter(is_idle).any(|it| stood_still.contains(&kind(it)))
    }

    /// By agent: the databases to drain first. Those that kept the last try waiting, or else those at the primary.
    fn first(&self) -> BTreeMap<String, Vec<String>> {
        let stuck: BTreeSet<&String> = self.stuck.iter().map(|it| &it.database).collect();
        let held = self.jobs.held();
        let (mut first, mut have_others) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
        for (name, database) in
            self.clients.databases.iter().filter(|(name, _)| !held.contains(name))
        {
            let is_first =
                if stuck.is_empty() { database.is_at_primary } else { stuck.contains(name) };
            for agent in database.agents.iter().filter(|_| !database.is_unholdable) {
                if is_first {
                    first.entry(agent.clone()).or_default().push(name.clone());
                } else {
                    have_others.insert(agent);
                }
            }
        }
        first.retain(|agent, _| have_others.contains(agent));
        first
    }
}

/// The names by which a repeated transaction is recognized.
fn kind(session: &Session) -> Kind {
    (session.database.clone(), session.user.clone(), session.application.clone())
}

#[cfg(test)]
mod tests;
