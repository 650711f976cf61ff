//! Concludes from a series of `SHOW POOLS` what held clients go through. No IO.
//!
//! PgBouncer counts no errors. But a client that has left a pool without a server, while its database ended no
//! transaction, has left without an answer.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use crate::pgbouncer::shown::Pool;

/// A pool whose client had waited for this long before the pause has a problem of its own.
const STUCK_BEFORE: Duration = Duration::from_secs(1);

/// The database and the user of a pool.
type Key = (String, String);

/// What the clients of one PgBouncer process have gone through so far.
#[derive(Debug, Default)]
pub struct Tally {
    /// The longest wait for a server connection.
    pub longest_wait: Duration,
    /// How many clients have left without an answer. Others may have come and gone between two looks.
    pub unserved: u64,
    /// The pools of the last look that had no server, and whether a login has failed there.
    empty: HashMap<Key, (Pool, bool)>,
    /// The database of each pool of the last look, and its waiting clients.
    waiting: Vec<(String, u64)>,
    /// How many transactions each database had ended at the last look.
    transactions: HashMap<String, u64>,
    /// The pools that do not count, because their wait is older than the pause.
    stuck: HashSet<Key>,
}

impl Tally {
    /// Takes in the next look at the `pools` and at the `transactions` of their databases, `since` the pause began.
    pub fn see(&mut self, pools: &[Pool], transactions: HashMap<String, u64>, since: Duration) {
        // A count falls only in a new process or after KILL. Both have ended the waiting clients.
        let is_reset = |name: &String| transactions.get(name) < self.transactions.get(name);
        self.unserved +=
            self.waiting.iter().filter(|it| is_reset(&it.0)).map(|it| it.1).sum::<u64>();
        let mut before = std::mem::take(&mut self.empty);
        for pool in pools {
            if pool.longest_wait > since + STUCK_BEFORE {
                self.stuck.insert(key(pool));
            }
            if self.stuck.contains(&key(pool)) {
                continue;
            }
            self.longest_wait = self.longest_wait.max(pool.longest_wait);
            if pool.has_servers() {
                continue;
            }
            let ended = |all: &HashMap<String, u64>| all.get(&pool.database).copied().unwrap_or(0);
            let (is_idle, mut has_failed) =
                (ended(&transactions) == ended(&self.transactions), false);
            if let Some((last, had_failed)) = before.remove(&key(pool)).filter(|_| is_idle) {
                has_failed = had_failed || (last.logins > 0 && pool.logins == 0);
                // After a failed login, PgBouncer refuses each new query at once.
                let count =
                    |it: &Pool| it.waiting_clients + if has_failed { it.active_clients } else { 0 };
                self.unserved += count(&last).saturating_sub(count(pool));
            }
            self.empty.insert(key(pool), (pool.clone(), has_failed));
        }
        self.waiting = pools
            .iter()
            .filter(|it| !self.stuck.contains(&key(it)))
            .map(|it| (it.database.clone(), it.waiting_clients))
            .collect();
        self.transactions = transactions;
    }

    /// Whether the `pools` have served all clients that waited when they were resumed, `since` then, and have a server for
    /// the others. Those wait as they do on any day.
    pub fn are_served(&self, pools: &[Pool], since: Duration) -> bool {
        let mut waiting = pools.iter().filter(|it| it.waiting_clients > 0);
        waiting.all(|it| {
            (it.has_servers() && it.longest_wait < since) || self.stuck.contains(&key(it))
        })
    }
}

fn key(pool: &Pool) -> Key {
    (pool.database.clone(), pool.user.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Idle clients, waiting clients, their longest wait in milliseconds, logins and servers.
    fn pool([active_clients, waiting_clients, wait_ms, logins, idle_servers]: [u64; 5]) -> Pool {
        let longest_wait = Duration::from_millis(wait_ms);
        Pool {
            active_clients,
            waiting_clients,
            longest_wait,
            logins,
            idle_servers,
            ..Pool::default()
        }
    }

    fn tally(looks: &[[u64; 5]]) -> (u128, u64) {
        let mut tally = Tally::default();
        looks
            .iter()
            .for_each(|look| tally.see(&[pool(*look)], HashMap::new(), Duration::from_secs(3)));
        (tally.longest_wait.as_millis(), tally.unserved)
    }

    #[test]
    fn clients_that_leave_while_idle_or_after_their_answer_had_no_error() {
        let looks = [[9, 1, 10, 0, 0], [4, 3, 300, 0, 0], [3, 3, 340, 1, 0], [1, 0, 0, 0, 1]];
        assert_eq!(tally(&looks), (340, 0));
    }

    #[test]
    fn a_client_that_stops_waiting_before_there_is_a_server_had_no_answer() {
        assert_eq!(tally(&[[5, 3, 900, 0, 0], [5, 1, 200, 0, 0], [6, 0, 0, 0, 1]]), (900, 2));
    }

    #[test]
    fn after_a_failed_login_each_client_that_leaves_had_an_error() {
        let looks =
            [[5, 3, 2_000, 1, 0], [4, 3, 2_010, 0, 0], [2, 3, 2_300, 1, 0], [5, 0, 0, 0, 1]];
        assert_eq!(tally(&looks), (2_300, 3));
    }

    #[test]
    fn clients_that_were_served_by_a_server_that_is_closed_again_had_no_error() {
        let mut tally = Tally::default();
        for (look, ended) in [([0, 3, 400, 1, 0], 7), ([0, 0, 0, 0, 0], 10)] {
            tally.see(&[pool(look)], [(String::new(), ended)].into(), Duration::from_secs(1));
        }
        assert_eq!((tally.longest_wait.as_millis(), tally.unserved), (400, 0));
    }

    #[test]
    fn a_pool_that_was_stuck_before_the_pause_does_not_count() {
        assert_eq!(tally(&[[0, 3, 60_000, 0, 0], [0, 1, 500, 0, 0]]), (0, 0));
        let (mut tally, pools) = (Tally::default(), [pool([0, 3, 60_000, 0, 0])]);
        tally.see(&pools, HashMap::new(), Duration::ZERO);
        assert!(tally.are_served(&pools, Duration::ZERO));
    }

    #[test]
    fn a_full_pool_has_served_its_held_clients_although_newer_ones_wait() {
        let served = |look| Tally::default().are_served(&[pool(look)], Duration::from_millis(100));
        assert!(served([9, 4, 30, 0, 2]) && served([9, 0, 0, 0, 0]));
        assert!(!served([9, 4, 400, 0, 2]) && !served([9, 1, 30, 1, 0]));
    }

    #[test]
    fn clients_that_waited_in_a_pgbouncer_that_has_died_are_unserved() {
        for (wait_ms, unserved) in [(10, 5), (60_000, 0)] {
            let (mut tally, waits) = (Tally::default(), pool([2, 5, wait_ms, 1, 1]));
            let transactions = HashMap::from([(waits.database.clone(), 90)]);
            tally.see(&[waits], transactions, Duration::ZERO);
            tally.see(&[], HashMap::new(), Duration::ZERO);
            assert_eq!(tally.unserved, unserved);
        }
    }
}
