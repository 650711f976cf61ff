//! Carries out a plan.

use std::{os::unix::fs::lchown, sync::Arc, time::Duration};

use pgcm_system::{
    files::{self},
    log::discard,
    ownership::change_at,
    poll::Poller,
};

use crate::{
    checks::load_balancer,
    haproxy::{self, Section, change::ChangeError},
    machine::{
        MachineError,
        changes::NewFile,
        systemd::{last_warning, systemctl},
    },
    manager::profile,
    model::{AgentKind, MASTER},
    setup::{
        error::SetupError,
        join::spare_key,
        listing,
        plan::{Application, Plan, Signer},
        units::LAST_CLIENTS,
    },
    store::lock::{Acquired, Lock},
    tls::issue::{self, Validity, Wish},
    wiring,
};

/// Limit for each daemon to begin its work.
const BEGINS: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What is left to do after a machine has joined.
pub(crate) struct Joined {
    /// The nodes that have not.
    pub missing: Vec<String>,
    /// The command for machines with HAProxy, if that of this one needed a change.
    pub for_haproxy: Option<String>,
    /// Why it could not change its own.
    pub haproxy_error: Option<ChangeError>,
    /// The sections of its HAProxy in which readers can hang. Their change has a cost, so the operator decides.
    pub readers_sections: Vec<String>,
}

impl Plan {
    /// Gets the certificate of this machine. Nothing is to be undone if this fails.
    pub(crate) async fn certify(&mut self) -> Result<(), SetupError> {
        let Some(Application { key, signer, .. }) = &self.application else { return Ok(()) };
        let certificate = match signer {
            Signer::Own(authority) => {
                let host = self.record.machine.name.clone();
                let wish = Wish {
                    host,
                    addresses: Vec::new(),
                    may_call: true,
                    validity: Validity::one_year(),
                };
                issue::sign(authority, &wish, &issue::public_key(key)?)?
            }
            Signer::Other(authority, applicant) => {
                let spare = NewFile::secret(spare_key(&self.record.pin), key.clone());
                NewFile { is_roots: true, ..spare }.write(&self.user).await?;
                authority.sign(applicant).await?
            }
        };
        self.files.push(NewFile::public(self.config.api.certificate_file.clone(), certificate));
        Ok(())
    }

    /// Takes the failover lock if agents of this machine will restart, which no failover must meet. An undo restarts
    /// them too.
    pub(crate) async fn lock(&self) -> Result<Option<Lock>, SetupError> {
        if !self.only_adds() {
            return Ok(None);
        }
        let name = &self.record.machine.name;
        let lock = super::failover_lock(&self.store, &self.config, name, ("pgcm join", "join"));
        match lock.acquire(super::LOCK_WAIT).await? {
            Acquired::HeldElsewhere(other) => Err(SetupError::Locked(other.holder)),
            Acquired::Held { .. } => Ok(Some(lock)),
        }
    }

    /// Makes all changes but HAProxy's, and returns the nodes that have yet to join. After an error,
    /// [`undo`](super::undo) puts the machine back.
    pub(crate) async fn apply(&self) -> Result<Vec<String>, SetupError> {
        let Self { record, place, user, .. } = self;
        record.write(place)?;
        self.loans.iter().try_for_each(|loan| loan.give_to(user))?;
        for file in &self.files {
            file.write(user).await?;
        }
        // The daemons renew the certificate there.
        let tls = place.file("tls");
        let given = change_at(&tls, user, |_| lchown(&tls, Some(user.uid), Some(user.gid)));
        given.await.map_err(MachineError::Switch)?.map_err(MachineError::change(&tls))?;
        let name = &record.machine.name;
        let usable = async { wiring::certificates(&self.config, name, discard()).current() };
        user.during(usable).await.map_err(MachineError::Switch)??.verify(name).map_err(Arc::new)?;
        // It may be left from an earlier `pgcm leave`, and would disconnect clients in a failover.
        let _ = systemctl(&["stop", &place.unit(LAST_CLIENTS)]).await;
        record.changes.start_units().await?;
        for unit in record.earlier_agents(place) {
            systemctl(&["restart", &unit]).await?;
        }
        self.until_they_work().await?;
        if self.only_adds() {
            listing::renew(place, record, false).await?;
        } else {
            self.store.add_machine(&record.machine).await?;
        }
        let hosts = self.store.hosts().await?;
        let missing = self.nodes.iter().filter(|it| it.runs && !hosts.contains(&it.name));
        let missing: Vec<String> = missing.map(|it| it.name.clone()).collect();
        if record.machine.is_node() && !self.only_adds() {
            let manager = profile::of(self.config.manager).setup();
            manager.enter(&self.config, missing.is_empty()).await.map_err(SetupError::Manager)?;
        }
        record.completed().write(place)?;
        // It has no use without its certificate.
        let _ = files::remove(&spare_key(&record.pin));
        Ok(missing)
    }

    /// Changes HAProxy, after the machine has joined. If this were cancelled, HAProxy's file could have a change that
    /// HAProxy has not loaded, and nothing would show that.
    pub(crate) async fn conclude(&self, missing: Vec<String>) -> Joined {
        // Nodes that join at the same time do not know which of them is the last.
        let consoles = wiring::consoles(&self.config);
        let sections = haproxy::of_cluster(load_balancer::sections(&consoles), &[]).await;
        let is_due = !self.awaits_proxies && sections.iter().any(|it| !it.is_rerouted);
        let for_haproxy = is_due.then(|| load_balancer::command(&consoles));
        let haproxy_error = self.haproxy.apply().await.err();
        let nodes = Vec::from_iter(self.nodes.iter().flat_map(|it| it.addresses.clone()));
        let readers = haproxy::of_cluster(haproxy::for_readers(), &nodes).await;
        // A move stops Postgres, but no PgBouncer.
        let is_open =
            |it: &Section| !it.is_rerouted && self.nodes.iter().any(|node| it.has_ports_of(node));
        let readers_sections = readers.into_iter().filter(is_open).map(|it| it.name).collect();
        Joined { missing, for_haproxy, haproxy_error, readers_sections }
    }

    /// Waits until the agents are registered, and PgBouncer follows the primary, if that is published.
    async fn until_they_work(&self) -> Result<(), SetupError> {
        let machine = &self.record.machine;
        for kind in &machine.agents {
            let agent = format!("{}/{kind}", machine.name);
            let is_registered =
                async || self.store.agents().await.is_ok_and(|all| all.contains(&agent));
            self.until(*kind, "the daemon has not registered in the store", is_registered).await?;
        }
        if self.nodes.iter().any(|it| it.is_primary && it.name == machine.name) {
            let is_published = async || matches!(self.store.get(MASTER).await, Ok(Some(_)));
            self.until(AgentKind::Supervise, "the primary was not published", is_published).await?;
        }
        if self.store.get(MASTER).await?.is_some() {
            let is_written = async || self.record.written().count() == self.record.adopted.len();
            self.until(AgentKind::Proxy, "PgBouncer's files were not written", is_written).await?;
        }
        Ok(())
    }

    async fn until(
        &self,
        kind: AgentKind,
        what: &'static str,
        is_done: impl AsyncFn() -> bool,
    ) -> Result<(), SetupError> {
        let poller = Poller::new(BEGINS, POLL_INTERVAL);
        while !is_done().await {
            if !poller.again().await {
                let unit = self.place.unit(kind);
                let warning = last_warning(&unit, BEGINS).await;
                return Err(SetupError::Late { what, seconds: BEGINS.as_secs(), unit, warning });
            }
        }
        Ok(())
    }
}
