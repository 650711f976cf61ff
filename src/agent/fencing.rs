//! Fencing tokens: they show which failover still holds the lock. Each holder has a higher one.

/// The error for an old fencing token: its holder has lost the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "fencing token {given} is older than {least}: its attempt no longer holds the failover lock"
)]
pub struct StaleToken {
    pub given: i64,
    /// The lowest token that can still be valid.
    pub least: i64,
}

/// The state of the failover lock, as read from etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockSeen {
    /// The lock was free. The next holder gets at least this token.
    Free { next_token: i64 },
    /// A failover holds the lock.
    Failover { token: i64 },
    /// The lock is held by a command that neither pauses clients nor moves the primary.
    Other { token: i64 },
}

/// Rejects calls from failovers that have lost the lock. It remembers the highest token that it has seen, and the
/// last state of the lock in etcd.
#[derive(Debug, Default)]
pub struct Gate {
    /// The highest fencing token that was seen of any failover.
    failover: i64,
    /// The holder of the lock cannot have a lower token than this.
    least: i64,
}

impl Gate {
    /// Accepts and remembers `token`, unless its failover is known to have lost the lock.
    pub fn admit(&mut self, token: i64) -> Result<(), StaleToken> {
        let least = self.least.max(self.failover);
        if token < least {
            return Err(StaleToken { given: token, least });
        }
        self.failover = token;
        Ok(())
    }

    /// Accepts `token` for a call that only ends the failover's own pause. A failover that has lost the lock may
    /// still resume its clients, unless a newer failover has been seen.
    pub fn admit_resume(&mut self, token: i64) -> Result<(), StaleToken> {
        if token < self.failover {
            return Err(StaleToken { given: token, least: self.failover });
        }
        self.failover = token;
        Ok(())
    }

    /// Remembers the state of the lock in etcd.
    pub fn observe_lock(&mut self, seen: LockSeen) {
        match seen {
            LockSeen::Free { next_token } => self.least = self.least.max(next_token),
            LockSeen::Other { token } => self.least = self.least.max(token),
            LockSeen::Failover { token } => self.failover = self.failover.max(token),
        }
    }

    /// The highest token of a failover that we have seen. `None` if that failover is known to have lost the lock.
    pub fn current_failover(&self) -> Option<i64> {
        (self.failover >= self.least).then_some(self.failover)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_token_is_refused_wherever_the_newer_one_was_seen() {
        let mut gate = Gate::default();
        gate.admit(5).expect("first");
        gate.admit(5).expect("again");
        gate.observe_lock(LockSeen::Failover { token: 8 });
        assert_eq!(gate.admit(7), Err(StaleToken { given: 7, least: 8 }));
        assert_eq!(gate.admit_resume(7), Err(StaleToken { given: 7, least: 8 }));
        gate.observe_lock(LockSeen::Failover { token: 2 });
        gate.admit(8).expect("the newest");
    }

    #[test]
    fn whoever_has_lost_the_lock_may_only_let_its_clients_go() {
        for seen in [LockSeen::Free { next_token: 7 }, LockSeen::Other { token: 7 }] {
            let mut gate = Gate::default();
            gate.admit(5).expect("it holds the lock");
            gate.observe_lock(seen);
            assert_eq!(gate.admit(5), Err(StaleToken { given: 5, least: 7 }), "{seen:?}");
            gate.admit_resume(5).expect("nobody else has begun");
            gate.admit(7).expect("taken after that");
            assert!(gate.admit_resume(5).is_err(), "{seen:?}");
        }
    }

    #[test]
    fn what_was_read_late_changes_nothing() {
        let mut gate = Gate::default();
        gate.admit(9).expect("first");
        gate.observe_lock(LockSeen::Free { next_token: 4 });
        gate.observe_lock(LockSeen::Other { token: 2 });
        gate.admit(9).expect("still the newest");
        assert_eq!(gate.current_failover(), Some(9));
        gate.observe_lock(LockSeen::Free { next_token: 10 });
        assert_eq!(gate.current_failover(), None);
    }
}
