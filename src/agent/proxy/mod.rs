//! The render loop: reads `/master` in etcd and makes sure that PgBouncer follows it.

pub(crate) mod adoption;
pub mod applied;
mod backoff;
pub mod checks;
pub mod context;
pub mod desired;
pub mod destinations;
pub mod edits;
pub mod finder;
pub mod follow;
pub mod install;
pub mod limits;
pub(crate) mod lines;
mod lockout;
mod login_answer;
pub(crate) mod login_check;
pub mod logins;
pub mod lost;
mod mistakes;
mod notes;
pub mod outage;
mod ports;
mod proof;
pub mod reload;
pub mod render;
pub mod render_check;
mod review;
pub mod route;
mod routing;
mod silent_readers;
pub mod state;
mod supervise_web;
pub mod template;
pub mod witness;
pub mod writers;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use pgcm_system::{clock, error::chain};
use slog::{Logger, info};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use crate::{
    agent::{
        gate::SharedGate,
        pause::Pauser,
        proxy::{
            applied::Followed,
            context::{Context, READERS},
            desired::{Desired, desired},
            destinations::Destinations,
            follow::Follower,
            install::Installation,
            limits::Limits,
            login_check::LoginCheck,
            reload::{Change, Process},
            render::{RenderError, Renderer, Template, Written},
            render_check::{Judgement, RenderCheck},
            routing::Routing,
            silent_readers::SilentReaders,
            state::{Leader, Part},
        },
    },
    model::{CLUSTER, ClusterView, MASTER, rollout::Stage},
    pgbouncer::Console,
    store::{
        Store,
        upgrade::{KEYS, Stored},
    },
};

pub use crate::agent::proxy::state::ProxyState;

/// What a [`Proxy`] renders, and the PgBouncers that it reloads.
#[derive(Debug, Clone)]
pub struct ProxyOptions {
    /// The templates to render. The first one is for PgBouncer's configuration file.
    pub templates: Vec<Template>,
    pub consoles: Vec<Console>,
    /// How often etcd is read if no event wakes the loop.
    pub poll_interval: Duration,
}

/// The render loop: it writes PgBouncer's files for the current primary, reloads PgBouncer, and verifies that.
pub struct Proxy {
    store: Arc<Store>,
    renderer: Renderer,
    render_check: RenderCheck,
    login_check: LoginCheck,
    /// The template texts and the possible clusters of the last render check, and its time.
    checked_templates: Option<(Vec<Option<String>>, Vec<Context>, Instant)>,
    judgement: Judgement,
    /// For each template, the task that installs its file, if that has its own owner, mode or commands.
    installations: Vec<Option<Installation>>,
    processes: Vec<Process>,
    options: ProxyOptions,
    gate: SharedGate,
    wake: Arc<Notify>,
    followed: Followed,
    routing: Routing,
    silent_readers: SilentReaders,
    /// The `readers` that PgBouncer's files were last rendered for.
    rendered_readers: BTreeSet<String>,
    /// The other cluster of a major upgrade that has not ended.
    passive: Option<ClusterView>,
    now: ProxyState,
    state: watch::Sender<ProxyState>,
    destinations: watch::Sender<Arc<Destinations>>,
    log: Logger,
}

impl Proxy {
    pub fn new(options: ProxyOptions, store: Arc<Store>, gate: SharedGate, log: Logger) -> Self {
        Self {
            store,
            renderer: Renderer::new(options.templates.clone(), log.clone()),
            render_check: RenderCheck::default(),
            login_check: LoginCheck::default(),
            checked_templates: None,
            judgement: Judgement::default(),
            installations: Vec::new(),
            processes: options.consoles.iter().cloned().map(Process::new).collect(),
            options,
            gate,
            wake: Arc::default(),
            followed: Followed::default(),
            routing: Routing::default(),
            silent_readers: SilentReaders::default(),
            rendered_readers: BTreeSet::new(),
            passive: None,
            now: ProxyState::default(),
            state: watch::Sender::default(),
            destinations: watch::Sender::default(),
            log,
        }
    }

    /// Makes the loop render each new template in a child process first, within `limits` on memory and time.
    pub fn limited(self, limits: Limits) -> Self {
        Self { render_check: RenderCheck::new(limits), ..self }
    }

    /// Tells the loop where databases led before pgcm came, so that it recognizes an edit that restores that.
    pub fn knowing(mut self, former_places: &[String]) -> Self {
        self.renderer.know(former_places);
        self
    }

    /// Makes the loop use the consoles of the `pauser`, so that a RELOAD keeps what that has set.
    pub fn beside(self, pauser: &Pauser) -> Self {
        Self { processes: Process::all_of(pauser), ..self }
    }

    /// The state after each pass of the loop.
    pub fn state(&self) -> watch::Receiver<ProxyState> {
        self.state.subscribe()
    }

    /// The nodes that PgBouncer needs, after each render check of the templates.
    pub fn destinations(&self) -> watch::Receiver<Arc<Destinations>> {
        self.destinations.subscribe()
    }

    /// A handle with which callers wait until PgBouncer uses a given primary.
    pub fn follower(&self) -> Follower {
        Follower::new(self.state(), Arc::clone(&self.wake))
    }

    /// Postpones no RELOAD. That is for a loop that is stopped as soon as PgBouncer follows.
    pub fn in_a_hurry(mut self) -> Self {
        self.processes.iter_mut().for_each(|it| it.may_postpone = false);
        self
    }

    /// Renders, reloads and verifies until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut tasks = JoinSet::new();
        for key in [MASTER, CLUSTER] {
            let (store, wake, log) =
                (Arc::clone(&self.store), Arc::clone(&self.wake), self.log.clone());
            tasks.spawn(async move { store.wake_on_change(key, &wake, &log).await });
        }
        tasks.spawn(self.wake_on_found());
        tasks.spawn(self.wake_on_edit());
        tasks.spawn(self.silent_readers.task(Arc::clone(&self.wake), self.log.clone()));
        let install = |template: &Template| {
            let handling = template.handling.clone()?;
            Some(Installation::start(&template.target, handling, &mut tasks, &self.log))
        };
        self.installations = self.options.templates.iter().map(install).collect();
        while !stop.is_cancelled() {
            self.reconcile().await;
            tokio::select! {
                () = stop.cancelled() => {}
                () = self.wake.notified() => {}
                () = self.render_check.progress() => {}
                () = self.login_check.progress() => self.checked_templates = None,
                () = tokio::time::sleep(reload::POSTPONED_BY), if self.processes.iter().any(Process::is_postponed) => {}
                () = tokio::time::sleep(self.options.poll_interval) => {}
            }
        }
        tokio::join!(self.render_check.stop(), self.login_check.stop());
        // A command that is interrupted here runs again after the next start.
        tasks.shutdown().await;
    }

    /// Wakes the loop when a rendered file changes: it must lead to the primary again before its editor sends RELOAD.
    fn wake_on_edit(&self) -> impl Future<Output = std::convert::Infallible> + use<> {
        let targets = Vec::from_iter(self.options.templates.iter().map(|it| it.target.clone()));
        let wake = Arc::clone(&self.wake);
        async move {
            // After an error the next poll finds the edit.
            let _ = pgcm_system::files::on_change(&targets, || wake.notify_one()).await;
            std::future::pending().await
        }
    }

    /// One pass of the loop: finds the primary, writes the files, makes PgBouncer follow, and tests changed templates.
    async fn reconcile(&mut self) {
        let read = self.read_unless_silent().await;
        let read = self.or_found(read);
        let read = self.or_floating(read);
        if !self.follows_nodes() {
            self.note(Part::Nodes, None);
        }
        self.installations.iter().flatten().for_each(|it| it.set_current(read.is_some()));
        let read = read.or_else(|| self.after_local_change());
        let (mut change, mut errors) = (Change::Nothing, BTreeMap::new());
        if let Some((wanted, followed)) = &read {
            // If the disk hangs, the tasks that resume PgBouncer must continue.
            (change, errors) = tokio::task::block_in_place(|| self.write(wanted));
            if self.address() == Some(wanted.address) {
                self.followed.clone_from(followed);
                self.now.is_floating =
                    wanted.view.as_ref().is_some_and(|it| it.primary.address != wanted.address);
                self.now.web_port = wanted.view.as_ref().and_then(|it| it.web_port);
                self.now.leader = wanted.view.as_ref().and_then(Leader::of);
                self.now.witness.see(wanted.address, wanted.view.as_ref());
            }
        }
        let is_written = read.as_ref().is_none_or(|(it, _)| self.address() == Some(it.address));
        self.prove(change, is_written).await;
        self.note_installations();
        // Clients may be waiting for this, but not for the tests.
        self.publish();
        if let Some((wanted, _)) = &read {
            if let Some(view) = wanted.view.as_ref().filter(|_| self.now.proven) {
                self.note_route(view).await;
            }
            tokio::task::block_in_place(|| self.check_templates(wanted));
            self.note_files(&errors);
            self.publish();
        }
        if self.renderer.uses(READERS) {
            self.silent_readers.look(&self.processes, &self.now.witness).await;
        }
    }

    /// What to render according to etcd, and what is followed afterwards; `None` if etcd gives no usable answer.
    async fn read(&mut self) -> Option<(Desired, Followed)> {
        let supervise = self.routing.supervise_key();
        let keys = Vec::from_iter(KEYS.into_iter().chain(supervise.as_deref()));
        let Stored { snapshot, upgrade, passive, rollout, .. } =
            match self.gate.poll(&self.store, &keys).await {
                Ok(snapshot) => Stored::of(snapshot),
                Err(error) => {
                    self.note(Part::Etcd, Some(chain(&error).to_string()));
                    self.routing.link.is_supervised.send_replace(false);
                    return None;
                }
            };
        self.note(Part::Etcd, None);
        self.now.read_unix_ms = clock::unix_ms();
        let usual_port = rollout.as_ref().filter(|it| !it.has_ended()).map(|it| it.usual_port);
        let is_running = upgrade.is_some_and(|it| !it.has_ended());
        let runs_on = rollout.is_some_and(|it| it.stage <= Stage::Retiring);
        self.routing.other_primary =
            passive.as_ref().filter(|_| is_running || runs_on).map(|it| it.primary.name.clone());
        let passive = passive.filter(|_| is_running).map(|view| ClusterView { usual_port, ..view });
        if passive.as_ref().map(|it| &it.primary) != self.passive.as_ref().map(|it| &it.primary) {
            self.checked_templates = None;
        }
        self.passive = passive;
        let master = snapshot.get(MASTER);
        let cluster = snapshot.get(CLUSTER).map(|entry| entry.value.as_str());
        let mut wanted = desired(master.map(|entry| entry.value.as_str()), cluster)
            .inspect_err(|why| self.note(Part::Value, Some(why.to_string())))
            .ok()?;
        wanted.view.iter_mut().for_each(|view| view.usual_port = usual_port);
        self.routing
            .link
            .is_supervised
            .send_replace(supervise.is_some_and(|it| snapshot.get(&it).is_some()));
        let revision = master.map(|entry| entry.mod_revision).unwrap_or_default();
        let followed = self.followed.by(&wanted, revision);
        self.note(Part::Value, followed.as_ref().err().map(ToString::to_string));
        let followed = followed.ok()?;
        self.note(Part::View, wanted.doubt.clone());
        Some((wanted, followed))
    }

    /// The primary that PgBouncer's files were last rendered for.
    fn address(&self) -> Option<IpAddr> {
        self.renderer.current()?.address
    }

    /// Updates the files for `wanted`. Returns what this changed for PgBouncer, and why files could not be updated.
    fn write(&mut self, wanted: &Desired) -> (Change, BTreeMap<usize, RenderError>) {
        let before = self.address();
        let context = self.context(wanted);
        let needed = self.render_check.needed();
        let Written { changed, handled, errors, edits, has_pending_edit } =
            self.renderer.write(wanted.address, &context, needed);
        self.now.edits.retain(|copy| copy.exists());
        self.now.edits.extend(edits);
        self.now.has_pending_edit = has_pending_edit;
        for (index, text) in handled {
            if let Some(Some(installation)) = self.installations.get(index) {
                installation.want(text);
            }
        }
        let cluster = wanted.view.as_ref().map(|it| &it.system_identifier);
        let other = cluster.filter(|it| **it != self.now.cluster);
        let is_same = other.is_none() || self.now.cluster.is_empty();
        if needed.iter().all(|it| !errors.contains_key(it)) {
            if let Some(other) = other {
                self.now.cluster.clone_from(other);
            }
            self.rendered_readers =
                if self.renderer.uses(READERS) { context.reader_names() } else { BTreeSet::new() };
        }
        let change = match before {
            _ if changed.is_disjoint(needed) => Change::Nothing,
            Some(before) if before == wanted.address && is_same => Change::Files,
            Some(_) => Change::Primary,
            None => Change::First,
        };
        if change == Change::Primary {
            self.now.witness.moved_at = Some(Instant::now());
        }
        if !changed.is_empty() {
            self.now.writes += 1;
            self.now.proven &= change == Change::Nothing;
            info!(self.log, "wrote the files for the primary";
                "event" => "proxy.file.write", "address" => %wanted.address);
        }
        (change, errors)
    }
}
