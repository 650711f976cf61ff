//! An etcd, a PgBouncer and a proxy between them, for the tests of the proxy.

use super::*;

pub(super) const ONE: &str = "127.0.0.11";
pub(super) const TWO: &str = "127.0.0.12";

/// An etcd, a PgBouncer and a proxy that keeps the one in step with the other.
pub(super) struct World {
    pub(super) server: EtcdServer,
    pub(super) etcd: Arc<Store>,
    pub(super) pgbouncer: Pgbouncer,
    pub(super) template: PathBuf,
    pub(super) state: watch::Receiver<ProxyState>,
    pub(super) follower: Follower,
    pub(super) switch: tokio_util::sync::DropGuard,
    pub(super) task: JoinHandle<()>,
}

/// A proxy that runs until this value is dropped.
pub(super) struct Running {
    pub(super) state: watch::Receiver<ProxyState>,
    pub(super) follower: Follower,
    pub(super) switch: tokio_util::sync::DropGuard,
    pub(super) task: JoinHandle<()>,
}

/// For a proxy that renders the file of `pgbouncer` from what [`write_template`] writes.
pub(super) fn proxy_options(pgbouncer: &Pgbouncer, poll_interval: Duration) -> ProxyOptions {
    let (source, target) = (pgbouncer.dir().join("template"), pgbouncer.file.clone());
    let templates = vec![Template { source, target, handling: None }];
    ProxyOptions { templates, consoles: vec![pgbouncer.console()], poll_interval }
}

pub(super) fn run(options: ProxyOptions, etcd: &Arc<Store>) -> Running {
    spawn(Proxy::new(options, Arc::clone(etcd), SharedGate::default(), discard()))
}

pub(super) fn spawn(proxy: Proxy) -> Running {
    let (state, follower) = (proxy.state(), proxy.follower());
    let stop = CancellationToken::new();
    let switch = stop.clone().drop_guard();
    Running { state, follower, switch, task: tokio::spawn(proxy.run(stop)) }
}

pub(super) const DATABASES: &str = "[databases]\napp = host={{.Host}} port=5432 dbname=app\n";

pub(super) async fn world(poll: Duration) -> World {
    world_of(poll, None).await
}

/// A world whose PgBouncer is started with the file `including`, if there is one. It includes the rendered file, as each
/// of several processes does.
pub(super) async fn world_of(poll: Duration, including: Option<&str>) -> World {
    let server = start_etcd().await;
    let mut pgbouncer = Pgbouncer::new(free_port(), "[databases]\napp = host=127.0.0.9\n", "");
    let target = pgbouncer.file.clone();
    if let Some(name) = including {
        pgbouncer.file = pgbouncer.dir().join(name);
        let text = format!("%include {}\nso_reuseport = 1\n", target.display());
        fs::write(&pgbouncer.file, text).unwrap();
    }
    pgbouncer.start().await;
    pgbouncer.file = target;
    let etcd = server.client();
    set_master(&etcd, ONE).await;
    let template = pgbouncer.dir().join("template");
    write_template(&pgbouncer, DATABASES);
    let Running { state, follower, switch, task } = run(proxy_options(&pgbouncer, poll), &etcd);
    let mut world = World { server, etcd, pgbouncer, template, state, follower, switch, task };
    world.until("the first render is proven", |state| state.ready).await;
    world
}

pub(super) fn write_template(pgbouncer: &Pgbouncer, databases: &str) {
    let text = format!("{databases}\n{}", settings(pgbouncer.dir(), pgbouncer.port, ""));
    write(pgbouncer, "template", &text);
}

/// Replaces a file next to PgBouncer's, so that nobody reads a part of it. `DIR` in `text` stands for their directory.
pub(super) fn write(pgbouncer: &Pgbouncer, name: &str, text: &str) {
    let dir = pgbouncer.dir();
    fs::write(dir.join("new"), text.replace("DIR", &dir.display().to_string())).unwrap();
    fs::rename(dir.join("new"), dir.join(name)).unwrap();
}

/// Waits for a state of a proxy.
pub(super) async fn until(
    state: &mut watch::Receiver<ProxyState>,
    what: &str,
    check: impl Fn(&ProxyState) -> bool,
) {
    let seen = tokio::time::timeout(hang_limit(), state.wait_for(check))
        .await
        .is_ok_and(|seen| seen.is_ok());
    assert!(seen, "waited in vain for: {what}\nlast seen: {:?}", *state.borrow());
}

/// Whether a part of a proxy has a problem with these `words`.
pub(super) fn mentions(trouble: &Option<String>, words: &str) -> bool {
    trouble.as_ref().is_some_and(|trouble| trouble.contains(words))
}

pub(super) async fn set_master(etcd: &Store, address: &str) {
    put(etcd, "/master", address).await;
}

/// Publishes the primary as supervise does.
pub(super) async fn publish(etcd: &Store, name: &str, address: &str, timeline: u32) {
    publish_with(etcd, (name, address, timeline), &[]).await;
}

pub(super) async fn publish_with(
    etcd: &Store,
    (name, address, timeline): (&str, &str, u32),
    standbys: &[(&str, &str)],
) {
    let standby = |(name, address): &(&str, &str)| {
        serde_json::json!({"name": name, "address": address, "state": "streaming",
            "sync_state": "sync", "replay_lag_bytes": 0})
    };
    let view = serde_json::json!({
        "primary": {"name": name, "address": address, "timeline": timeline},
        "standbys": standbys.iter().map(standby).collect::<Vec<_>>(),
        "quorum": true, "system_identifier": "7", "observed_at": "2026-01-01T00:00:00Z",
    });
    let both = [Put::new("/master", address), Put::new("/cluster", view.to_string())];
    etcd.put_if(&[], &both).await.unwrap();
}

impl World {
    pub(super) async fn until(&mut self, what: &str, check: impl Fn(&ProxyState) -> bool) {
        until(&mut self.state, what, check).await;
    }

    pub(super) async fn host(&self) -> String {
        let shown = self.pgbouncer.databases().await;
        let app = shown.into_iter().find(|database| database.name == "app");
        app.and_then(|database| database.host).unwrap_or_default()
    }

    pub(super) fn file(&self) -> String {
        fs::read_to_string(&self.pgbouncer.file).unwrap()
    }

    pub(super) fn reload_count(&self) -> usize {
        self.pgbouncer.log().matches("RELOAD command issued").count()
    }

    /// Publishes a primary for which PgBouncer cannot use the file. Nobody knew of that node before, so the template was
    /// not tested for it.
    pub(super) async fn moves_to_where_its_file_is_wrong(&mut self) {
        let databases = "; new\n[databases]\napp = host={{.Host}} port=5432 dbname=app\
            {% if host == '127.0.0.12' %} nonsense=1{% endif %}\n";
        write_template(&self.pgbouncer, databases);
        self.until("the template is used", |state| state.writes == 2 && state.proven).await;
        set_master(&self.etcd, TWO).await;
    }

    pub(super) async fn follow(&self, address: &str, limit: Duration) -> Result<(), FollowError> {
        self.follower.follow(address.parse().unwrap(), limit).await
    }
}

pub(super) const POLL: Duration = Duration::from_millis(100);
