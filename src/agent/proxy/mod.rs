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
pub(crate) mod login_check;
pub mod logins;
pub mod lost;
mod mistakes;
pub mod outage;
mod ports;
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
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use pgcm_system::{clock, error::chain};
use slog::{Logger, info, warn};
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
            install::{Installation, Outcome},
            limits::Limits,
            login_check::LoginCheck,
            reload::{Change, Expected, Process},
            render::{RenderError, Renderer, Template, Written},
            render_check::{Judgement, RenderCheck},
            routing::Routing,
            silent_readers::SilentReaders,
            state::{Leader, Part},
        },
    },
    model::{CLUSTER, ClusterView, MASTER, rollout::Stage},
    pgbouncer::{Console, files::Files},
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

    /// Shows the present state to health checks, metrics and waiting callers.
    fn publish(&self) {
        self.state.send_if_modified(|state| {
            let modified = *state != self.now;
            state.clone_from(&self.now);
            modified
        });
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
        if let Some(other) = other.filter(|_| needed.iter().all(|it| !errors.contains_key(it))) {
            self.now.cluster.clone_from(other);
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

    /// Reloads PgBouncer if needed, and notes whether it uses its files. `is_written`: they name the current primary.
    async fn prove(&mut self, change: Change, is_written: bool) {
        let Some(rendered) = self.renderer.current() else {
            // The first render check needs to know what PgBouncer reads.
            return reload::identify(&mut self.processes).await;
        };
        let files: BTreeMap<PathBuf, Option<Files>> = tokio::task::block_in_place(|| {
            let of = |first: PathBuf| (first.clone(), Files::of(&first, &rendered.texts));
            self.started_with().into_iter().map(of).collect()
        });
        let known = files.iter().filter_map(|(first, files)| {
            Some((first.clone(), self.render_check.databases(files.as_ref()?).cloned()))
        });
        let expected = Expected { databases: known.collect(), primary: self.address() };
        if !expected.databases.values().all(|known| matches!(known.as_deref(), Some(Ok(_)))) {
            self.render_check.test_first(&files.values().flatten().collect::<Vec<_>>());
        }
        let untested = |first: &PathBuf| matches!(expected.databases.get(first), Some(None));
        let tested: BTreeSet<PathBuf> =
            files.into_keys().filter(|first| !untested(first)).collect();
        let answers = reload::follow(&mut self.processes, expected, change).await;
        self.now.address = self.address();
        self.now.reloads = self.processes.iter().map(Process::reloads).sum();
        // Until PgBouncer's files are tested, its answer to a RELOAD proves nothing.
        let is_tested =
            self.processes.iter().filter_map(Process::file).all(|it| tested.contains(it));
        let proven =
            answers.iter().all(Result::is_ok) && is_written && (is_tested || self.now.proven);
        let forgotten = answers.iter().flatten().find_map(Clone::clone);
        let trouble = answers.into_iter().find_map(Result::err);
        if proven && !self.now.proven && !self.processes.is_empty() {
            info!(self.log, "PgBouncer follows the primary"; "event" => "proxy.follow.prove",
                "address" => self.now.address.map(|address| address.to_string()),
                "processes" => self.processes.len());
        }
        self.now.proven = proven;
        if proven {
            self.now.ready = true;
            self.now.proven_unix_ms = clock::unix_ms();
        }
        self.note(Part::Pgbouncer, trouble.map(|error| chain(&error).to_string()));
        self.note(Part::Forgotten, forgotten);
    }

    /// The file that each PgBouncer was started with. While none is known, it is the one that pgcm writes.
    fn started_with(&self) -> BTreeSet<PathBuf> {
        let files = self.processes.iter().filter_map(Process::file);
        let mut files: BTreeSet<PathBuf> = files.cloned().collect();
        if files.is_empty() && !self.processes.is_empty() {
            let template = self.options.templates.first();
            files.extend(template.map(|template| template.target.clone()));
        }
        files
    }

    /// Notes why files are not up to date, or will not be when the primary changes.
    fn note_files(&mut self, unwritten: &BTreeMap<usize, RenderError>) {
        let words = |error: &RenderError| chain(error).to_string();
        let needed = self.render_check.needed();
        let unwritten = |is_needed: bool| {
            let mut errors = unwritten.iter().filter(|(it, _)| needed.contains(it) == is_needed);
            errors.next().map(|(_, error)| words(error))
        };
        let render = unwritten(true).or(self.judgement.refused.as_ref().map(words));
        let additional = unwritten(false).or(self.judgement.additional.as_ref().map(words));
        let untested = self.render_check.trouble().map(|error| chain(error).to_string());
        self.note(Part::Render, render);
        self.note(Part::Additional, additional);
        self.note(Part::Untested, untested);
    }

    /// Copies the errors and failure counts of the tasks that install files into the proxy's state.
    fn note_installations(&mut self) {
        let installations = self.installations.iter().flatten();
        let outcomes: Vec<Outcome> = installations.map(Installation::outcome).collect();
        self.now.install_failures = outcomes.iter().map(|outcome| outcome.failures).sum();
        self.now.install_error = outcomes.into_iter().find_map(|outcome| outcome.trouble);
    }

    /// Logs a problem when it starts, changes and ends, not every time it is seen.
    fn note(&mut self, part: Part, trouble: Option<String>) {
        let (slot, begins, ends) = self.now.problem(part);
        if *slot == trouble {
            return;
        }
        match &trouble {
            Some(trouble) => {
                warn!(self.log, "cannot do everything as configured, the last good state stays in use";
                "event" => begins, "error" => trouble)
            }
            None => info!(self.log, "the problem is solved"; "event" => ends),
        }
        *slot = trouble;
    }
}
