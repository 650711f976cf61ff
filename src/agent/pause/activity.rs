//! What clients are doing at the PgBouncers of this machine. An operation chooses the moment for its pause by that.

use std::collections::BTreeMap;

use pgcm_system::span::millis;

use crate::{
    agent::pause::Pauser,
    pgbouncer::{Console, ConsoleError, all, by_name::is_addressable, shown::Blocker},
    rpc::{convert, pb},
};

impl Pauser {
    /// What the clients of all PgBouncers here are doing. A silent console is left out: the pause reports it.
    pub async fn activity(&self) -> pb::ActivityResponse {
        let answers =
            all::each(&self.0.options.consoles, |console| async move { look(&console).await });
        let mut all = pb::ActivityResponse::default();
        for one in answers.await.into_iter().flatten() {
            all.uses.extend(one.uses);
            all.waiting.extend(one.waiting);
            all.databases.extend(one.databases);
            all.servers += one.servers;
            all.patience_ms = all.patience_ms.into_iter().chain(one.patience_ms).min();
        }
        all
    }
}

/// What the clients of one PgBouncer are doing: their databases, their server connections, and who waits.
async fn look(console: &Console) -> Result<pb::ActivityResponse, ConsoleError> {
    let session = console.connect().await?;
    let pools = session.pools().await?;
    // Before the servers, so that a client that waits is not at work too.
    let waiting = match pools.iter().any(|pool| pool.waiting_clients > 0) {
        true => session.waiting().await?,
        false => Vec::new(),
    };
    let used = session.blockers().await?;
    let mut databases: BTreeMap<&str, pb::Database> = BTreeMap::new();
    for pool in pools.iter().filter(|pool| pool.has_clients()) {
        databases.entry(&pool.database).or_default().has_sessions |= pool.has_sessions();
    }
    let counts = session.transactions().await?;
    let general = session.minimum().await?;
    for shown in session.databases().await? {
        if let Some(database) = databases.get_mut(&*shown.name) {
            database.transactions = counts.get(&shown.name).copied().unwrap_or(0);
            database.is_unholdable =
                ![0, general].contains(&shown.min_pool_size) || !is_addressable(&shown.name);
            (database.name, database.host) = (shown.name, shown.host.unwrap_or_default());
        }
    }
    let is_session = |one: &Blocker| {
        pools
            .iter()
            .any(|it| it.has_sessions() && (&it.database, &it.user) == (&one.database, &one.user))
    };
    let of = |one: &Blocker| pb::Use {
        session: Some(one.session().into()),
        backend: one.backend().map(Into::into),
        server: one.server.map(|it| it.to_string()).unwrap_or_default(),
        is_kept: one.is_replication || is_session(one),
    };
    Ok(pb::ActivityResponse {
        uses: used.iter().map(of).collect(),
        waiting: convert::all(waiting),
        databases: databases.into_values().collect(),
        patience_ms: session.wait_limit().await?.map(millis),
        servers: pools.iter().map(|it| it.busy_servers + it.idle_servers + it.logins).sum(),
        ..pb::ActivityResponse::default()
    })
}
