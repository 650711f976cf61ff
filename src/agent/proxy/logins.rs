//! Tests whether PgBouncer can log in to the primary, and to each node that may become the primary.

use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};

use futures_util::future::join_all;
use pgcm_system::error::chain;
use slog::{Logger, info, warn};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    agent::{
        pause::PauseStatus,
        proxy::{
            destinations::{Destination, Destinations, Placement},
            login_answer::{Answer, Failure},
        },
    },
    model::{Check, Finding, Login, STRANGER},
    pgbouncer::{
        Console, ConsoleError,
        files::Files,
        login::{self, Depth, SETTINGS},
        sandbox::SandboxError,
        secrets::Keys,
        shown::{NOT_TEXT, Pool},
    },
};

/// Time between two tests of whether PgBouncer can log in to the nodes.
const INTERVAL: Duration = Duration::from_secs(30);
/// Time between two login tests after a node began to refuse logins. A server that restarts refuses them for a moment,
/// so only the second failure counts.
const AGAIN: Duration = Duration::from_secs(5);
/// How many login tests in a row use the short interval [`AGAIN`] for a standby, which can be down for days.
const QUICK: usize = 12;
/// How many pairs of database and user are tried.
const MOST: usize = 8;
/// The most logins (database and user) that the health report lists. With more, it lists none.
const LISTED: usize = 100;
const CONSOLE_USER: &str = "pgbouncer";
/// In how many databases `auth_query` is tried.
const LOOKUPS: usize = 3;
/// Time limit for the test query through a target's own PgBouncer. A failover waits for that test.
const POOLED_LIMIT: Duration = Duration::from_secs(3);
/// Time limit for the test that a check repeats. A standby that does not answer delays each check this long.
const REPEAT_LIMIT: Duration = Duration::from_millis(1500);

impl Destinations {
    /// A finding unless the PgBouncer at `console` can log in to the passive cluster. Postgres checks its fence last.
    pub(super) async fn passive_login(&self, console: &Console) -> Option<Finding> {
        let Some(passive) = &self.passive else {
            let words = "`pgcm proxy` has not seen the passive cluster yet, to which the upgrade would switch clients";
            return Some(Check::PgbouncerFollows.refuse(words, "try again in a moment"));
        };
        self.login_now(console, passive, Depth::Login).await.unwrap_or_else(Some)
    }

    /// Tests a query on a `target` that is reached through its own PgBouncer, which turns clients away or lets them
    /// wait for `server_login_retry` after a restart of Postgres. `None` for other targets.
    pub(super) async fn pooled_login(
        &self,
        console: &Console,
        target: &str,
        waits: Option<Duration>,
    ) -> Option<Tried> {
        let node =
            self.nodes.iter().find(|it| it.node == target && it.is_pooled(&self.placement))?;
        let limit = share(POOLED_LIMIT, waits);
        let tried =
            timeout(limit, self.login_now(console, node, Depth::Query(limit / 3 * 2))).await;
        Some(tried.unwrap_or_else(|_| Err(untested(format!("it took more than {limit:.1?}")))))
    }

    /// `refused` without the standbys that accept the logins now. The periodic test may have met one during its restart.
    pub(super) async fn still_refused(
        &self,
        console: &Console,
        mut refused: Refused,
        waits: Option<Duration>,
    ) -> Refused {
        let tests = self.nodes.iter().filter(|it| it.node != refused.primary).filter_map(|to| {
            let earlier = refused.reasons.get(&to.node)?;
            Some(async move {
                let test = self.answer_now(console, to, Depth::Login);
                let answer = timeout(share(REPEAT_LIMIT, waits), test).await.ok()?.ok()?;
                answer.disproves(earlier).then_some(&to.node)
            })
        });
        for node in join_all(tests).await.into_iter().flatten() {
            refused.reasons.remove(node);
        }
        refused
    }

    /// Tries the logins of the clients at `console` on the node `to`. The finding says why that was not possible.
    async fn answer_now(
        &self,
        console: &Console,
        to: &Destination,
        depth: Depth,
    ) -> Result<Answer, Finding> {
        let clients = Clients::of(console).await.map_err(|it| untested(chain(&it)))?;
        clients.try_on(to, &self.placement, depth).await.map_err(|it| untested(chain(&it)))
    }

    /// The same, with a finding if the logins fail.
    async fn login_now(&self, console: &Console, to: &Destination, depth: Depth) -> Tried {
        Ok(self.answer_now(console, to, depth).await?.failure.map(|Failure { why, .. }| {
            if depth != Depth::Login && login::has_no_server(&why) {
                takes_no_clients(&to.node, &why)
            } else {
                Check::PgbouncerLogin.refuse(refusal(&to.node, &why), "")
            }
        }))
    }
}

/// The result of a login test: its finding, if any, or a finding that says why it could not run.
type Tried = Result<Option<Finding>, Finding>;

/// `limit`, or two thirds of the time that the caller `waits` if that is less.
fn share(limit: Duration, waits: Option<Duration>) -> Duration {
    waits.map_or(limit, |it| limit.min(it / 3 * 2))
}

/// The finding for a test of logins that could not run.
pub(super) fn untested(why: impl Display) -> Finding {
    Finding::unchecked(format!("whether PgBouncer can log in: {why}"))
}

/// The finding for a `node` whose own PgBouncer has no server connection for clients.
fn takes_no_clients(node: &str, why: &str) -> Finding {
    Check::TargetPgbouncer.refuse(
        format!("the PgBouncer on {node} takes no clients ({why})"),
        "see whether it runs, and whether its pool is full or paused; after a failed login it waits for its server_login_retry",
    )
}

/// The message for a `node` that refuses PgBouncer's login.
fn refusal(node: &str, why: &str) -> String {
    format!(
        "PgBouncer cannot log in to {node} ({why}); if Postgres runs there, look at its pg_hba.conf, at the role and its \
         password, at firewalls, and at host and port in the template"
    )
}

/// The result of the periodic login test: the nodes that PgBouncer cannot log in to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Refused {
    /// Name of the primary.
    primary: String,
    /// Why the login fails, by the name of the node.
    reasons: BTreeMap<String, Failure>,
    /// Why the last test could not run.
    pub untested: Option<String>,
    /// The logins that clients need, with the names that their databases have in Postgres.
    pub needed: Vec<Login>,
}

impl Refused {
    /// Why clients cannot work with the primary, if that is so, and it has not moved since the test.
    pub fn by_primary(&self, now: &Destinations) -> Option<String> {
        now.nodes.first().filter(|it| it.node == self.primary)?;
        self.reasons.get(&self.primary).map(|it| refusal(&self.primary, &it.why))
    }

    /// The standbys with which clients could not work as the primary, and why.
    pub fn by_standbys(&self) -> impl Iterator<Item = (&str, String)> {
        let standbys = self.reasons.iter().filter(|(node, _)| **node != self.primary);
        standbys.map(|(node, it)| (node.as_str(), refusal(node, &it.why)))
    }
}

/// The task that regularly tests whether PgBouncer can log in to the primary and to each standby.
pub struct Logins {
    pub consoles: Vec<Console>,
    pub keys: Keys,
    pub destinations: watch::Receiver<Arc<Destinations>>,
    pub pause: watch::Receiver<PauseStatus>,
    pub log: Logger,
}

impl Logins {
    /// Tests the logins again and again, and reports the nodes that failed twice in a row. It never ends.
    pub async fn run(self, refused: watch::Sender<Refused>) {
        let mut suspected = BTreeMap::new();
        let (mut failures, mut pause) = (0, self.pause.clone());
        self.keys.outdated().await;
        // The templates are tested first.
        sleep(AGAIN).await;
        loop {
            // While clients are held, the primary moves.
            let _ = pause.wait_for(|pause| !pause.paused).await;
            let to = self.destinations.borrow().clone();
            let found = tokio::select! {
                Ok(_) = pause.wait_for(|pause| pause.paused) => continue,
                found = self.test(&to) => found,
            };
            let (failed, mut reasons) = (found.reasons.clone(), found.reasons);
            reasons.retain(|node, _| suspected.contains_key(node));
            let primary = to.nodes.first().map(|first| first.node.clone()).unwrap_or_default();
            // While the primary refuses logins, the proxy is unhealthy and operations are refused.
            let primary_refuses = failed.contains_key(&primary);
            self.report(&refused, Refused { primary, reasons, ..found });
            // The client that brings a key may be gone before the next failover.
            self.keys.outdated().await;
            let is_new = failed.keys().any(|node| !suspected.contains_key(node));
            failures = if is_new { 1 } else { failures + 1 };
            suspected = failed;
            let is_quick = primary_refuses || !suspected.is_empty() && failures <= QUICK;
            // A new primary does not wake this: the machine has more important work then.
            sleep(if is_quick { AGAIN } else { INTERVAL }).await;
        }
    }

    /// Publishes the result of a test, and logs the nodes that have begun or ceased to refuse.
    fn report(&self, refused: &watch::Sender<Refused>, now: Refused) {
        let before = refused.borrow().clone();
        for (node, Failure { why, .. }) in &now.reasons {
            if !before.reasons.contains_key(node) {
                warn!(self.log, "PgBouncer cannot log in to a node"; "event" => "proxy.login.fail",
                    "node" => node, "error" => why);
            }
        }
        for node in before.reasons.keys() {
            if !now.reasons.contains_key(node) {
                info!(self.log, "PgBouncer can log in to the node again";
                    "event" => "proxy.login.recover", "node" => node);
            }
        }
        refused.send_replace(now);
    }

    /// Tests the logins of PgBouncer's clients once on each node.
    async fn test(&self, to: &Destinations) -> Refused {
        let mut found = Refused::default();
        let Some(console) = self.consoles.first() else { return found };
        // If the console does not answer, another component of the health says so.
        let Ok(clients) = Clients::of(console).await else { return found };
        found.needed =
            to.nodes.first().map(|it| clients.needed(&it.files, &to.placement)).unwrap_or_default();
        for destination in &to.nodes {
            match clients.try_on(destination, &to.placement, Depth::Login).await {
                Ok(Answer { failure, .. }) => {
                    found.reasons.extend(failure.map(|it| (destination.node.clone(), it)));
                }
                Err(error) => {
                    info!(self.log, "cannot test whether PgBouncer can log in to a node";
                        "event" => "proxy.login.skip", "node" => &destination.node,
                        "error" => %chain(&error));
                    found.untested = Some(chain(&error).to_string());
                }
            }
        }
        found
    }
}

/// Whom the real PgBouncer serves, and how it connects to Postgres.
pub(super) struct Clients<'a> {
    console: &'a Console,
    /// PgBouncer's pools. Those with clients come first.
    pub pools: Vec<Pool>,
    pub users: Vec<String>,
    pub has_served: bool,
    settings: Vec<(String, String)>,
}

impl<'a> Clients<'a> {
    /// Reads the pools, users and settings of the PgBouncer at `console`.
    pub(super) async fn of(console: &'a Console) -> Result<Self, ConsoleError> {
        let session = console.connect().await?;
        let (mut pools, mut users) = (session.pools().await?, session.users().await?);
        pools.retain(|pool| pool.database != NOT_TEXT && pool.user != NOT_TEXT);
        pools.sort_by_key(|pool| !pool.has_clients());
        users.retain(|user| user != NOT_TEXT);
        let (has_served, settings) =
            (session.has_served().await?, session.settings(&SETTINGS).await?);
        Ok(Self { console, pools, users, has_served, settings })
    }

    /// Logins of an unknown user that make PgBouncer run `auth_query`, in databases where an `auth_user` has a pool.
    pub(super) fn lookups(&self, files: &Files) -> impl Iterator<Item = Login> {
        let askers = login::auth_users(files);
        let pools = self.pools.iter().filter(move |pool| askers.contains(&pool.user));
        pools.map(|pool| Login { database: pool.database.clone(), user: STRANGER.to_owned() })
    }

    /// The logins of the pools that are in use, or of all if none is. Empty if they are too many to be listed.
    fn needed(&self, files: &Files, placement: &Placement) -> Vec<Login> {
        let (askers, entries) = (login::auth_users(files), files.entries());
        let is_of_clients =
            |pool: &&Pool| placement.follows(&pool.database) && !askers.contains(&pool.user);
        let (used, idle): (Vec<&Pool>, Vec<&Pool>) = self
            .pools
            .iter()
            .filter(is_of_clients)
            .partition(|it| it.has_clients() || it.has_servers());
        let pools = if used.is_empty() { idle } else { used };
        let real = |pool: &Pool| {
            let entry = entries.iter().rfind(|it| it.is_database() && it.key == pool.database);
            let database =
                entry.and_then(|it| it.option("dbname")).unwrap_or(pool.database.as_str().into());
            Login { database: database.into_owned(), user: pool.user.clone() }
        };
        if pools.len() > LISTED { Vec::new() } else { pools.into_iter().map(real).collect() }
    }

    /// Tries the logins of the clients on `destination`.
    async fn try_on(
        &self,
        destination: &Destination,
        placement: &Placement,
        depth: Depth,
    ) -> Result<Answer, SandboxError> {
        let follows = |login: &Login| placement.follows(&login.database);
        let connected = self.pools.iter().filter(|pool| pool.has_clients()).map(Login::from);
        let mut logins: Vec<Login> = connected.filter(follows).take(MOST).collect();
        // Without clients it is not known who may use which database.
        let is_guess = logins.is_empty();
        if is_guess {
            let database = placement.example().to_owned();
            let guess = |user: &String| Login { database: database.clone(), user: user.clone() };
            logins.extend(likely_clients(&self.users).take(MOST).map(guess));
        }
        // A wrong guess would itself be remembered as a failed login.
        let depth = if is_guess { Depth::Login } else { depth };
        logins.extend(self.lookups(&destination.files).filter(follows).take(LOOKUPS));
        let outcomes =
            login::attempt(self.console, &destination.files, &self.settings, &logins, depth)
                .await?;
        Ok(Answer::of(&logins, &outcomes, is_guess))
    }
}

/// PgBouncer always lists the user of its console among its `users`. Postgres would log each try as a failed login.
fn likely_clients(users: &[String]) -> impl Iterator<Item = &String> {
    users.iter().filter(|user| *user != CONSOLE_USER || users.len() == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_of_the_console_is_tried_only_for_lack_of_another() {
        let users = [CONSOLE_USER, "app"].map(str::to_owned);
        assert_eq!(Vec::from_iter(likely_clients(&users)), ["app"]);
        assert_eq!(Vec::from_iter(likely_clients(&users[..1])), [CONSOLE_USER]);
    }

    #[test]
    fn the_refusal_of_a_former_primary_says_nothing_about_its_successor() {
        let failure = Failure { why: "it is down".to_owned(), is_refusal: false };
        let reasons = [("pg01".to_owned(), failure)].into();
        let refused = Refused { primary: "pg01".to_owned(), reasons, ..Refused::default() };
        for (node, is_refused) in [("pg01", true), ("pg02", false)] {
            let files = Files::of("/ini".as_ref(), &[("/ini".into(), String::new())].into())
                .expect("rendered");
            let primary = Destination {
                node: node.to_owned(),
                address: [10, 0, 0, 1].into(),
                port: None,
                files,
            };
            let now = Destinations { nodes: vec![primary], ..Destinations::default() };
            assert_eq!(refused.by_primary(&now).is_some(), is_refused);
        }
    }
}
