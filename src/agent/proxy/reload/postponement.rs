//! Decides whether a RELOAD that is not urgent waits for logins to servers that work. No IO.
//!
//! A RELOAD ends the logins of databases that move, and their pools then refuse queries. It harms the others too, unless
//! `server_tls_sslmode` is `disable`: PgBouncer before 1.24 ends them, and a later one can crash in a TLS handshake. And
//! readers move just when all pools log in after a failover.

use std::{
    collections::HashSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use crate::pgbouncer::shown::{Request, ShownDatabase, misplaced};

/// No RELOAD waits longer.
const LIMIT: Duration = Duration::from_secs(30);
/// The same if it takes a server out of use. That may be dead, and a standby that is to stop waits only ten seconds.
const SHORT_LIMIT: Duration = Duration::from_secs(5);
/// If no login has begun or ended for this long, their server is taken for dead.
const STUCK: Duration = Duration::from_secs(3);

/// What a RELOAD is known to do. The default is for files that cannot be tested.
#[derive(Default)]
pub(super) struct Effect {
    /// The databases that get another place, or are removed.
    pub(super) moving: HashSet<String>,
    /// Whether each of those keeps its servers. It may leave the primary to other databases.
    keeps_servers: bool,
    /// The primary, and the servers to which databases move. Any other may be dead.
    working: HashSet<IpAddr>,
}

impl Effect {
    pub(super) fn of(
        wanted: &[ShownDatabase],
        shown: &[ShownDatabase],
        primary: Option<IpAddr>,
    ) -> Self {
        let moving = Vec::from_iter(misplaced(wanted, shown).map(|(it, _)| it));
        let kept: HashSet<_> = wanted.iter().flat_map(servers).collect();
        let is_primary = |host: &str| primary.is_some() && host.parse().ok() == primary;
        let keeps_servers = misplaced(wanted, shown).all(|(now, target)| {
            servers(now).all(|it| {
                target.into_iter().flat_map(servers).any(|other| other == it)
                    || (is_primary(it.0) && kept.contains(&it))
            })
        });
        let targets = misplaced(wanted, shown).filter_map(|(_, target)| target).flat_map(servers);
        let working = targets.filter_map(|(host, _)| host.parse().ok()).chain(primary).collect();
        Self { moving: moving.iter().map(|it| it.name.clone()).collect(), keeps_servers, working }
    }
}

/// Each host of a `database`, with the port.
fn servers(database: &ShownDatabase) -> impl Iterator<Item = (&str, &str)> {
    database.host.as_deref().unwrap_or_default().split(',').map(|host| (host, &*database.port))
}

/// The wait of one RELOAD.
pub(super) struct Postponement {
    begun: Instant,
    logins: HashSet<Request>,
    changed_at: Instant,
}

impl Postponement {
    pub(super) fn new(now: Instant) -> Self {
        Self { begun: now, logins: HashSet::new(), changed_at: now }
    }

    /// Whether a RELOAD with this `effect` waits for any of PgBouncer's open `requests`.
    pub(super) fn goes_on(
        &mut self,
        effect: &Effect,
        requests: Vec<Request>,
        now: Instant,
    ) -> bool {
        let counts = |it: &Request| {
            it.is_login
                && (!effect.moving.contains(&it.database)
                    || effect.working.contains(&it.server.ip()))
        };
        let logins: HashSet<Request> = requests.into_iter().filter(counts).collect();
        let limit = if effect.keeps_servers { LIMIT } else { SHORT_LIMIT };
        if logins != self.logins {
            (self.logins, self.changed_at) = (logins, now);
        }
        let is_stuck = now - self.changed_at >= STUCK;
        now - self.begun < limit && self.logins.iter().any(|it| it.has_tls || !is_stuck)
    }

    /// Whether such logins were open at the last look.
    pub(super) fn has_logins(&self) -> bool {
        !self.logins.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pgbouncer::shown::UNNAMED;

    fn databases(name: &str, readers: &str) -> Vec<ShownDatabase> {
        Vec::from([("app", "a"), (name, readers)].map(|(name, host)| ShownDatabase {
            name: name.to_owned(),
            host: Some(host.to_owned()),
            port: String::new(),
            paused: false,
            disabled: false,
            min_pool_size: 0,
        }))
    }

    /// The readers use the entry `*`, and the primary is `a`.
    fn readers_move(from: &str, to: &str) -> Effect {
        Effect::of(&databases(UNNAMED, to), &databases("reports", from), None)
    }

    /// The second at which the RELOAD is sent, if in each second `database` has a login with this `mark`.
    fn sent_at(
        effect: &Effect,
        (database, has_tls): (&str, bool),
        mark: fn(u64) -> Option<u64>,
    ) -> Option<u64> {
        let (begun, server) = (Instant::now(), ([10, 0, 0, 1], 5432).into());
        let login = |mark: u64| Request {
            server,
            mark: mark.to_string(),
            database: database.to_owned(),
            is_login: true,
            has_tls,
        };
        let mut wait = Postponement::new(begun);
        (0..99).find(|&at| {
            !wait.goes_on(
                effect,
                Vec::from_iter(mark(at).map(login)),
                begun + Duration::from_secs(at),
            )
        })
    }

    #[test]
    fn a_reload_waits_for_a_rush_and_for_a_handshake_but_not_for_a_dead_server_or_for_ever() {
        let [mut wanted, mut shown] = [databases(UNNAMED, "b"), databases("reports", "10.0.0.9")];
        for all in [&mut wanted, &mut shown] {
            all[0].host = Some("10.0.0.9".to_owned());
        }
        let effect = &Effect::of(&wanted, &shown, Some([10, 0, 0, 9].into()));
        assert_eq!(sent_at(effect, ("app", false), |_| None), Some(0));
        assert_eq!(sent_at(effect, ("app", false), |at| (at < 9).then_some(at)), Some(9));
        assert_eq!(sent_at(effect, ("app", false), |_| Some(0)), Some(3));
        assert_eq!(sent_at(effect, ("app", true), |_| Some(0)), Some(30));
        assert_eq!(sent_at(effect, ("reports", true), Some), Some(0));
    }

    #[test]
    fn readers_that_move_finish_their_logins_to_a_server_that_works() {
        let primary = Some([10, 0, 0, 1].into());
        let from_primary =
            Effect::of(&databases(UNNAMED, "b"), &databases("reports", "10.0.0.1"), primary);
        for effect in [from_primary, readers_move("10.0.0.1", "10.0.0.1,c")] {
            assert_eq!(sent_at(&effect, ("reports", false), |at| (at < 4).then_some(at)), Some(4));
        }
    }

    #[test]
    fn a_fixed_entry_does_not_vouch_for_a_standby_that_readers_leave() {
        let [mut wanted, mut shown] = ["b", "10.0.0.1,b"].map(|it| databases("reports", it));
        for all in [&mut wanted, &mut shown] {
            all[0].host = Some("10.0.0.1".to_owned());
        }
        let effect = &Effect::of(&wanted, &shown, None);
        assert_eq!(sent_at(effect, ("reports", true), Some), Some(0));
        assert_eq!(sent_at(effect, ("app", true), Some), Some(5));
    }

    #[test]
    fn the_logins_of_a_database_do_not_delay_its_removal() {
        let shown = databases("reports", "a");
        assert_eq!(
            sent_at(&Effect::of(&shown[..1], &shown, None), ("reports", true), Some),
            Some(0)
        );
    }

    #[test]
    fn a_standby_loses_its_readers_sooner_than_it_gets_them() {
        assert_eq!(sent_at(&readers_move("b", "b,c"), ("app", true), Some), Some(30));
        assert_eq!(sent_at(&readers_move("b,c", "b"), ("app", true), Some), Some(5));
    }
}
