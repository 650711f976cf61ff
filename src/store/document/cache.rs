//! This process's copy of the state. One watch keeps it up to date for all tasks.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};

use crate::store::{
    Revision, StoreError,
    backend::RECENT,
    document::{
        Document,
        objects::{Name, Object, Watched},
        state::State,
    },
};

/// A watch is replaced if it has not reported a known change after this long.
const WATCH_LAG: Duration = Duration::from_secs(3);
/// The wait after a watch has failed. All agents come back to a server that has just started.
const WATCH_RETRY: Duration = Duration::from_secs(1);

/// The state, and the version of its object if that exists.
#[derive(Clone, Default)]
pub(super) struct Versioned {
    pub state: Arc<State>,
    pub version: Option<String>,
}

#[derive(Default)]
pub(super) struct Cache {
    copy: Option<(Versioned, Instant)>,
    /// When the last request was sent that returned the present state.
    confirmed_at: Option<Instant>,
    watched_since: Option<Instant>,
    /// The revision that the watch has reported last.
    reported: Revision,
}

impl Cache {
    pub(super) fn has(&self, key: &str) -> bool {
        self.copy.as_ref().is_some_and(|(it, _)| it.state.keys.contains_key(key))
    }

    fn revision(&self) -> Revision {
        self.copy.as_ref().map(|(it, _)| it.state.revision).unwrap_or_default()
    }
}

/// Notes the end of a watch, also if its task drops it.
struct Watching<'a>(&'a watch::Sender<Cache>);

impl Drop for Watching<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|it| (it.watched_since, it.confirmed_at) = (None, None));
    }
}

impl Document {
    /// The copy, however old it is.
    pub(super) fn cached(&self) -> Option<Versioned> {
        self.cache.borrow().copy.clone().map(|(it, _)| it)
    }

    /// Reads the state from the server.
    pub(super) async fn current(&self) -> Result<Versioned, StoreError> {
        let asked = Instant::now();
        let read = self.objects.get(Name::State).await;
        let read = read.and_then(|it| it.map(|it| self.versioned(it)).transpose());
        let read = read.inspect_err(|_| self.doubt())?.unwrap_or_default();
        self.confirm(read.clone(), asked);
        Ok(read)
    }

    /// The copy if it is watched and was confirmed within [`RECENT`]. Otherwise it reads the state.
    pub(super) async fn recent(&self) -> Result<Versioned, StoreError> {
        let Cache { watched_since, confirmed_at, .. } = *self.cache.borrow();
        let is_good = watched_since.and(confirmed_at).is_some_and(|at| at.elapsed() < RECENT);
        match self.cached().filter(|_| is_good) {
            Some(copy) => Ok(copy),
            None => self.current().await,
        }
    }

    /// Notes the `answer` to a request that was sent at `asked`.
    pub(super) fn confirm(&self, answer: Versioned, asked: Instant) {
        self.cache.send_modify(|cache| {
            // Unless another answer has overtaken this one, a lower revision means that the document was replaced.
            let is_overtaken = cache.copy.as_ref().is_some_and(|(_, at)| *at > asked);
            if !is_overtaken || answer.state.revision >= cache.revision() {
                cache.copy = Some((answer, Instant::now()));
            }
            cache.confirmed_at = cache.confirmed_at.max(Some(asked));
        });
    }

    /// Lets the next read ask the server.
    pub(super) fn doubt(&self) {
        self.cache.send_modify(|cache| cache.confirmed_at = None);
    }

    fn versioned(&self, Object { text, version }: Object) -> Result<Versioned, StoreError> {
        match self.cached().filter(|it| it.version.as_ref() == Some(&version)) {
            Some(same) => Ok(same),
            None => {
                let state = Arc::new(self.decode(Name::State, &text)?);
                Ok(Versioned { state, version: Some(version) })
            }
        }
    }

    /// Runs the watch until it ends. While another task does that, it waits for its turn.
    pub(super) async fn run_watch(&self) -> Result<(), StoreError> {
        let _turn = self.watch_turn.lock().await;
        let (watching, report) = (Watching(&self.cache), |event| self.note(event));
        let ended = tokio::select! {
            ended = self.objects.watch(&report) => ended,
            () = self.watch_lags() => Ok(()),
        };
        drop(watching);
        if ended.is_err() {
            sleep(WATCH_RETRY).await;
        }
        ended
    }

    fn note(&self, event: Watched) {
        match event {
            Watched::Begun => self.cache.send_modify(|it| it.watched_since = Some(Instant::now())),
            Watched::Deleted => self.cache.send_modify(|it| it.copy = None),
            Watched::Changed(object) => {
                let Ok(new) = self.versioned(object) else { return self.doubt() };
                self.cache.send_modify(|cache| {
                    cache.reported = new.state.revision;
                    if cache.reported > cache.revision() {
                        cache.copy = Some((new, Instant::now()));
                    }
                });
            }
        }
    }

    /// Returns when the watch has missed a change. Its connection can die without an error.
    async fn watch_lags(&self) {
        loop {
            let known = self.cache.borrow().revision();
            sleep(WATCH_LAG).await;
            if self.cache.borrow().reported < known {
                return;
            }
        }
    }

    /// Notifies `wake` when a watch runs, and after each change of the copy below `prefix`.
    pub(super) async fn notify(&self, prefix: &str, wake: &Notify) -> Infallible {
        let (mut cache, mut last) = (self.cache.subscribe(), None);
        loop {
            let seen = {
                let Cache { copy, watched_since, .. } = &*cache.borrow_and_update();
                let keys = copy.iter().flat_map(|(it, _)| it.state.below(prefix));
                watched_since.map(|since| (since, Vec::from_iter(keys.map(|(_, it)| it.modified))))
            };
            if seen.is_some() && seen != last {
                wake.notify_one();
            }
            last = seen;
            // The sender is in `self`.
            let _ = cache.changed().await;
        }
    }
}
