//! The part of the render loop that keeps its [`Route`]: it follows the nodes if etcd lags, and watches this node's writers.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use pgcm_system::{clock, files};
use slog::info;
use tokio::{sync::watch, task::block_in_place};

use crate::{
    agent::proxy::{
        Proxy,
        applied::Followed,
        context::{Context, LOCAL_OR_PRIMARY},
        desired::Desired,
        finder::Link,
        route::{Detour, Route},
        state::Part,
        writers::Writers,
    },
    model::{AgentKind, ClusterView, registration},
    pgbouncer::all,
};

/// Time between two looks at the clients of a former primary's PgBouncer.
const CLIENTS_INTERVAL: Duration = Duration::from_secs(5);

/// The render loop's state for following the nodes without etcd. The default follows only etcd, and stores nothing.
#[derive(Default)]
pub(super) struct Routing {
    /// The name and address of this machine.
    own: Option<(String, watch::Receiver<IpAddr>)>,
    /// The route as it is stored in the file `*.pgcm-route`.
    kept: Option<Route>,
    writers: Writers,
    clients_seen: Option<Instant>,
    /// After a failed read, the store counts as silent for as long again as that read took.
    store_silent_until: Option<Instant>,
    /// `observed_at` of the view in etcd when PgBouncer began to use the floating address.
    published_before_detour: Option<String>,
    /// The primary of the passive cluster in a major upgrade. A load balancer may ask that cluster's manager.
    pub other_primary: Option<String>,
    pub link: Link,
}

impl Routing {
    /// The key under which the supervise of the followed primary registers.
    pub(super) fn supervise_key(&self) -> Option<String> {
        let followed = self.link.followed.borrow();
        Some(registration::key(&followed.as_ref()?.primary.name, AgentKind::Supervise))
    }
}

impl Proxy {
    /// Lets the loop keep a [`Route`] for the machine with this `name` and `address`.
    pub fn keep_route(&mut self, name: String, address: watch::Receiver<IpAddr>) -> Link {
        let routing = &mut self.routing;
        routing.own = Some((name, address));
        routing.kept = self.options.templates.first().and_then(|it| Route::recall(&it.target));
        if let Some(route) = &routing.kept {
            self.followed = Followed::recalled(route);
            routing.writers = route.writers.clone().unwrap_or_default();
            routing.link.followed.send_replace(Some(route.view.clone()));
            routing.link.found.send_replace(route.is_from_nodes.then(|| route.view.clone()));
            routing.link.detour.send_replace(route.detour.clone());
            self.renderer.continues();
        }
        routing.link.clone()
    }

    /// Wakes the loop whenever the nodes have named a primary.
    pub(super) fn wake_on_found(&self) -> impl Future<Output = std::convert::Infallible> + use<> {
        let Link { found, detour, .. } = &self.routing.link;
        let (mut found, mut detour, wake) =
            (found.subscribe(), detour.subscribe(), Arc::clone(&self.wake));
        async move {
            while tokio::select! { it = found.changed() => it, it = detour.changed() => it }.is_ok()
            {
                wake.notify_one();
            }
            std::future::pending().await
        }
    }

    /// Reads the store, unless it has just been silent and the nodes name the primary. PgBouncer may need several passes to
    /// follow them, and clients would wait for the store's time limit in each.
    pub(super) async fn read_unless_silent(&mut self) -> Option<(Desired, Followed)> {
        let asked = Instant::now();
        if self.follows_nodes() && self.routing.store_silent_until.is_some_and(|it| asked < it) {
            return None;
        }
        let read = self.read().await;
        self.routing.store_silent_until = read.is_none().then(|| asked + 2 * asked.elapsed());
        read
    }

    /// What was `read` from etcd, unless the nodes have named a newer primary.
    pub(super) fn or_found(
        &mut self,
        read: Option<(Desired, Followed)>,
    ) -> Option<(Desired, Followed)> {
        let Some(found) = self.routing.link.found.borrow().clone() else { return read };
        let followed = self.routing.link.followed.borrow().clone();
        // The finder has seen who succeeded the primary that is followed. Of any other one, etcd knows better.
        let is_succeeded = |view: &ClusterView| {
            view.is_rival_of(&found)
                && followed.as_ref().is_some_and(|it| it.primary == view.primary)
        };
        let is_outdated = |view: &ClusterView| view.is_before(&found) || is_succeeded(view);
        let is_overtaken = followed.as_ref().is_some_and(|it| found.is_before(it));
        if is_overtaken
            || read.as_ref().is_some_and(|(it, _)| !it.view.as_ref().is_some_and(is_outdated))
        {
            self.routing.link.found.send_replace(None);
            return read;
        }
        let (name, address) = (&found.primary.name, found.primary.address);
        let words = format!(
            "the nodes say that {name} is the primary, so PgBouncer follows it; the store does not say so, because it does not \
             answer, or pgcm supervise on {name} does not publish"
        );
        if self.routing.link.detour.borrow().is_none() {
            self.note(Part::Nodes, Some(words));
        }
        let followed = self.followed.by_nodes(&found);
        Some((Desired { address, view: Some(found), doubt: None }, followed))
    }

    /// The route that was `read` from the store. During a [`Detour`] around its primary, the floating address replaces it.
    pub(super) fn or_floating(
        &mut self,
        read: Option<(Desired, Followed)>,
    ) -> Option<(Desired, Followed)> {
        let Link { followed, detour, .. } = &self.routing.link;
        let published = &mut self.routing.published_before_detour;
        let Some(Detour { address, instead_of }) = detour.borrow().clone() else {
            *published = None;
            return read;
        };
        let stored = read.as_ref().and_then(|(it, _)| it.view.clone());
        // Only a primary publishes. The finder may not reach it.
        let is_back = stored.as_ref().is_some_and(|it| {
            *published.get_or_insert_with(|| it.observed_at.clone()) != it.observed_at
        });
        let is_same = read.as_ref().is_none_or(|(it, _)| it.address == instead_of.address);
        let view = stored.or_else(|| followed.borrow().clone());
        let Some(view) = view.filter(|it| it.primary == instead_of && is_same && !is_back) else {
            detour.send_replace(None);
            return read;
        };
        let words = format!(
            "no pgcm supervise says that its node is the primary, so PgBouncer uses the floating address {address}"
        );
        self.note(Part::Nodes, Some(words));
        let followed = read.map_or_else(|| self.followed.clone(), |(_, it)| it);
        Some((Desired { address, view: Some(view), doubt: None }, followed))
    }

    /// What was followed last, if the files must change while nobody names the primary: after an edit, or for a reader.
    pub(super) fn after_local_change(&self) -> Option<(Desired, Followed)> {
        let view = self.routing.link.followed.borrow().clone()?;
        let address = view.primary.address;
        let is_due = self.address().is_none_or(|it| it == address)
            && (self.now.has_pending_edit
                || self.silent_readers.have_changed()
                || block_in_place(|| self.renderer.is_edited()));
        is_due.then(|| (Desired { address, view: Some(view), doubt: None }, self.followed.clone()))
    }

    /// Whether the last pass followed the nodes' own answer or the floating address, instead of etcd.
    pub(super) fn follows_nodes(&self) -> bool {
        self.routing.link.found.borrow().is_some() || self.routing.link.detour.borrow().is_some()
    }

    /// The template variables for the primary in `wanted`, with `local_or_primary` set for this machine.
    pub(super) fn context(&mut self, wanted: &Desired) -> Context {
        let context = self.silent_readers.apply(Context::new(wanted.address, wanted.view.as_ref()));
        let Routing { own: Some((name, address)), writers, other_primary, .. } = &mut self.routing
        else {
            return context;
        };
        let Some(view) = &wanted.view else { return context };
        let gets_writers = view.primary.name == *name || other_primary.as_ref() == Some(name);
        writers.note_role(gets_writers, clock::unix_ms());
        let is_node = view.nodes().chain(&view.offline).any(|it| it == name);
        // The standbys of an upgrade are fenced until they have replayed the switch, and change their port later.
        let is_usable = view.usual_port.is_none() || view.readers.contains(name);
        if is_node && is_usable && *writers == Writers::None {
            return context.on_standby(*address.borrow(), view.ports.get(name).copied());
        }
        context
    }

    /// Checks whether this node's writers have left, and stores the [`Route`] to `view`. No client waits for this.
    pub(super) async fn note_route(&mut self, view: &ClusterView) {
        let (is_used, routing) = (self.renderer.uses(LOCAL_OR_PRIMARY), &mut self.routing);
        let Some(target) = self.options.templates.first().filter(|_| routing.own.is_some()) else {
            return;
        };
        let is_due = routing.clients_seen.is_none_or(|at| at.elapsed() >= CLIENTS_INTERVAL);
        if is_used && is_due && routing.writers.needs_clients(clock::unix_ms()) {
            routing.clients_seen = Some(Instant::now());
            if let Some(clients) = all::clients(&self.options.consoles).await {
                routing.writers.note_clients(clients);
            }
            if routing.writers == Writers::None {
                info!(self.log, "the clients that came here to write have left; PgBouncer uses this node's standby again";
                    "event" => "proxy.writers.leave");
                self.wake.notify_one();
            }
        }
        let writers = is_used.then(|| routing.writers.clone());
        let route = Route {
            view: view.clone(),
            revision: self.followed.revision(),
            is_from_nodes: routing.link.found.borrow().is_some(),
            writers,
            detour: routing.link.detour.borrow().clone(),
        };
        if !routing.kept.as_ref().is_some_and(|kept| kept.is_like(&route)) {
            routing.link.followed.send_replace(Some(route.view.clone()));
            let text = serde_json::to_string(&route).unwrap_or_default();
            let written =
                block_in_place(|| files::replace_or_overwrite(&Route::file(&target.target), &text));
            // Otherwise the next pass tries again.
            routing.kept = written.is_ok().then_some(route);
        }
    }
}
