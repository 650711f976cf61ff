//! Concludes from a series of `SHOW POOLS` what held clients go through. No IO.
//!
//! PgBouncer counts no errors. But a pause closes all server connections, and one that has served a client stays. So a
//! client that leaves a pool without a server has left without an answer.

use std::{collections::HashMap, time::Duration};

use crate::pgbouncer::shown::Pool;

/// What the clients of one PgBouncer process have gone through so far.
#[derive(Debug, Default)]
pub struct Tally {
    /// The longest wait for a server connection.
    pub longest_wait: Duration,
    /// How many clients have left without an answer. Others may have come and gone between two looks.
    pub unserved: u64,
    /// The pools of the last look that had no server, by database and user, and whether a login has failed there.
    empty: HashMap<(String, String), (Pool, bool)>,
}

impl Tally {
    /// Takes in the next look at the `pools`.
    pub fn see(&mut self, pools: &[Pool]) {
        let mut before = std::mem::take(&mut self.empty);
        for pool in pools {
            self.longest_wait = self.longest_wait.max(pool.longest_wait);
            if pool.has_servers() {
                continue;
            }
            let (key, mut has_failed) = ((pool.database.clone(), pool.user.clone()), false);
            if let Some((last, had_failed)) = before.remove(&key) {
                has_failed = had_failed || (last.logins > 0 && pool.logins == 0);
                // After a failed login, PgBouncer refuses each new query at once.
                let count =
                    |it: &Pool| it.waiting_clients + if has_failed { it.active_clients } else { 0 };
                self.unserved += count(&last).saturating_sub(count(pool));
            }
            self.empty.insert(key, (pool.clone(), has_failed));
        }
    }
}

/// Whether the `pools` have served all clients that waited when they were resumed, `since` then, and have a server for the
/// others. Those wait as they do on any day.
pub fn are_served(pools: &[Pool], since: Duration) -> bool {
    pools.iter().all(|it| it.waiting_clients == 0 || (it.has_servers() && it.longest_wait < since))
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
        looks.iter().for_each(|look| tally.see(&[pool(*look)]));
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
    fn a_full_pool_has_served_its_held_clients_although_newer_ones_wait() {
        let served = |look| are_served(&[pool(look)], Duration::from_millis(100));
        assert!(served([9, 4, 30, 0, 2]) && served([9, 0, 0, 0, 0]));
        assert!(!served([9, 4, 400, 0, 2]) && !served([9, 1, 30, 1, 0]));
    }
}
