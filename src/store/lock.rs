//! The failover lock: one key with its own lease. Other keys can be locks too.
//!
//! A holder can lend the lock. The borrower puts its own value and lease on the same key, and puts those of the lender
//! back at its end. So the lock is never free in between, and expires with whichever of them uses it. The key
//! keeps its create revision, so each of these values has a higher fencing token in a field, see [`token`].

mod renewal;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use pgcm_system::{
    poll::Poller,
    printable::{from_json, one_line},
};
use serde_json::{Map, Value};
use tokio::{sync::watch, task::JoinSet, time::Instant};

use crate::{
    model::{Attempt, LOCK, format::encode},
    store::{Entry, Expect, LeaseId, Put, Revision, Snapshot, Store, StoreError, Swap},
};

/// How often an update is repeated because an earlier, abandoned update came first. Each step leaves at most one.
const UPDATE_TRIES: usize = 5;

/// The timing of the lock.
#[derive(Debug, Clone, Copy)]
pub struct LockOptions {
    /// The lock becomes free this long after its holder died. Whole seconds, at least 2.
    pub lease: Duration,
    /// The time between two checks of a lock that someone else holds.
    pub poll: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("cannot reach the failover lock")]
    Store(#[source] StoreError),
    #[error("the failover lock is no longer ours; someone removed it, or its lease expired")]
    Lost,
    #[error("the failover lock is lent to another attempt")]
    Lent,
    #[error("the failover lock is not held")]
    NotHeld,
    #[error("pgcm holds the failover lock, but its key keeps changing in the store")]
    Contended,
}

/// The result of trying to take the lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Acquired {
    Held {
        /// The fencing token.
        token: i64,
        /// Whether another holder had the lock first.
        waited: bool,
    },
    /// Another attempt holds it. Nothing of ours is left in etcd.
    HeldElsewhere(Attempt),
}

/// The lock of one attempt. If it is dropped, renewal stops and the lock becomes free when its lease expires.
pub struct Lock {
    store: Arc<Store>,
    options: LockOptions,
    /// The attempt from which the lock may be borrowed.
    lender: Option<String>,
    shared: Arc<Shared>,
    /// The task that renews the lease. Dropping the set aborts it.
    renewal: Mutex<JoinSet<()>>,
}

struct Shared {
    /// The key of the lock, below the namespace.
    key: &'static str,
    lost: watch::Sender<bool>,
    state: Mutex<State>,
}

struct State {
    attempt: Attempt,
    lease: Option<LeaseId>,
    /// When the key was created. `None` if the lock is not held.
    created: Option<Revision>,
    /// It is kept after the lock is released.
    fencing_token: i64,
    /// The last known modification of the key. The next update expects it.
    revision: Revision,
    /// The lease is certainly alive until then. Counted from before the last renewal was sent.
    live_until: Instant,
    /// What the lender had at the key, while the lock is borrowed.
    borrowed: Option<Entry>,
    /// The fencing token that came back with the lock, after it was lent.
    returned: Option<i64>,
}

impl State {
    /// The fencing token of a borrower. The revision of its own value is at least this.
    fn borrowed_token(&self) -> Option<i64> {
        Some(self.borrowed.as_ref()?.mod_revision.next().0)
    }

    fn value(&self) -> String {
        let value = encode(&self.attempt);
        let token = self.borrowed_token().max(self.returned);
        token.map(|token| with_token(&value, token)).unwrap_or(value)
    }
}

/// The fencing token of the holder in `entry`.
pub fn token(entry: &Entry) -> i64 {
    let value: Value = from_json(&entry.value).unwrap_or_default();
    value["fencing_token"].as_i64().unwrap_or(entry.create_revision.0)
}

/// Whether the holder in `entry` has borrowed the lock, or has got it back from a borrower.
pub fn was_lent(entry: &Entry) -> bool {
    token(entry) != entry.create_revision.0
}

/// The lowest fencing token that anybody can get who takes the lock after `snapshot` was read.
pub fn next_token(snapshot: &Snapshot) -> i64 {
    snapshot.revision.next().0
}

fn with_token(value: &str, token: i64) -> String {
    let mut fields: Map<_, _> = serde_json::from_str(value).unwrap_or_default();
    fields.insert("fencing_token".to_owned(), token.into());
    Value::Object(fields).to_string()
}

impl Store {
    /// Who holds the failover lock. An unreadable value has the purpose `unknown`.
    pub async fn lock_holder(&self) -> Result<Option<Attempt>, StoreError> {
        Ok(self.get(LOCK).await?.map(|entry| holder(&entry.value)))
    }
}

impl Shared {
    fn lose(&self) {
        self.lost.send_replace(true);
    }
}

impl Lock {
    /// The failover lock for `attempt`. It is not taken yet.
    pub fn new(store: Arc<Store>, attempt: Attempt, options: LockOptions) -> Self {
        Self::at(LOCK, store, attempt, options)
    }

    /// The same at another `key`, which has nothing to do with failovers.
    pub fn at(
        key: &'static str,
        store: Arc<Store>,
        attempt: Attempt,
        options: LockOptions,
    ) -> Self {
        let state = State {
            attempt,
            lease: None,
            created: None,
            fencing_token: 0,
            revision: Revision::default(),
            live_until: Instant::now(),
            borrowed: None,
            returned: None,
        };
        let shared = Shared { key, lost: watch::Sender::new(false), state: Mutex::new(state) };
        Self { store, options, lender: None, shared: Arc::new(shared), renewal: Mutex::default() }
    }

    /// Also takes the lock while the attempt with the ID `lender` holds it.
    pub fn borrowing(mut self, lender: Option<String>) -> Self {
        self.lender = lender;
        self
    }

    /// Takes the lock. Waits at most `timeout` for another holder. With a `timeout` of zero it tries once.
    ///
    /// The lease is then renewed until [`release`](Self::release).
    ///
    /// # Errors
    /// [`LockError::Store`] if etcd does not answer. A lock that may have been taken is then released, or ends with
    /// its lease. Another holder's lock is never touched.
    pub async fn acquire(&self, timeout: Duration) -> Result<Acquired, LockError> {
        let poller = Poller::new(timeout, self.options.poll);
        let mut waited = false;
        loop {
            match self.try_once(waited).await? {
                Acquired::HeldElsewhere(_) if poller.again().await => waited = true,
                acquired => return Ok(acquired),
            }
        }
    }

    /// The holder that keeps this attempt from taking the lock now.
    pub async fn holder(&self) -> Result<Option<Attempt>, LockError> {
        let entry = self.store.get(self.shared.key).await.map_err(LockError::Store)?;
        Ok(entry.map(|entry| holder(&entry.value)).filter(|holder| !self.is_lender(holder)))
    }

    fn is_lender(&self, holder: &Attempt) -> bool {
        self.lender.as_ref() == Some(&holder.id) && !holder.id.is_empty()
    }

    async fn try_once(&self, waited: bool) -> Result<Acquired, LockError> {
        let key = self.shared.key;
        let found = self.store.get(key).await.map_err(LockError::Store)?;
        if let Some(holder) =
            found.as_ref().map(|it| holder(&it.value)).filter(|it| !self.is_lender(it))
        {
            return Ok(Acquired::HeldElsewhere(holder));
        }
        let expect =
            found.as_ref().map_or(Expect::Absent, |it| Expect::ModRevision(it.mod_revision));
        let created = found.as_ref().map(|entry| entry.create_revision);
        let asked = Instant::now();
        let lease = self.store.backend.grant(self.options.lease).await.map_err(LockError::Store)?;
        let value = {
            let mut state = self.shared.state.lock();
            // Store the lease before the key can exist. If the caller gives up in between, the lease can still be
            // revoked.
            state.lease = Some(lease);
            state.borrowed = found;
            state.value()
        };
        let put = Put { lease: Some(lease), ..Put::new(key, value) };
        let written = match self.store.put_if(&[(key, expect)], &[put]).await {
            Ok(Swap::Done(revision)) => Ok(Ok(revision)),
            // The key may still be ours: the answer to our first request may have been lost.
            Ok(Swap::Changed) | Err(_) => self.read_back(lease).await,
        };
        match written {
            Ok(Ok(revision)) => {
                let token = self.hold(lease, created.unwrap_or(revision), revision, asked);
                Ok(Acquired::Held { token, waited })
            }
            Ok(Err(attempt)) => {
                // The lease has no keys. If this fails, the lease simply expires.
                let _ = self.release().await;
                Ok(Acquired::HeldElsewhere(attempt))
            }
            Err(error) => {
                let _ = self.release().await;
                Err(LockError::Store(error))
            }
        }
    }

    /// Who owns the key. If it is ours, returns the revision at which we put it.
    async fn read_back(&self, lease: LeaseId) -> Result<Result<Revision, Attempt>, StoreError> {
        let entry = self.store.get(self.shared.key).await?;
        Ok(match entry {
            Some(entry) if entry.lease == Some(lease) => Ok(entry.mod_revision),
            Some(entry) => Err(holder(&entry.value)),
            None => Err(holder("a holder that has just released it")),
        })
    }

    /// Notes when the key was `created`, and when it was `taken` by us. Returns the fencing token.
    fn hold(&self, lease: LeaseId, created: Revision, taken: Revision, asked: Instant) -> i64 {
        let mut state = self.shared.state.lock();
        state.created = Some(created);
        state.fencing_token = state.borrowed_token().unwrap_or(created.0);
        state.revision = taken;
        state.live_until = asked + self.options.lease;
        let (store, shared) = (self.store.clone(), self.shared.clone());
        let renewal = renewal::renew(store, shared, lease, created, self.options.lease);
        self.renewal.lock().spawn(renewal);
        state.fencing_token
    }

    pub fn lease(&self) -> Duration {
        self.options.lease
    }

    /// The fencing token. It is 0 before the lock is taken, and stays valid after the lock is released. After the lock
    /// was lent, [`Self::update`] renews it.
    pub fn fencing_token(&self) -> i64 {
        self.shared.state.lock().fencing_token
    }

    /// Whether the lock was taken and is not released yet. It may have been lost.
    pub fn is_taken(&self) -> bool {
        let state = self.shared.state.lock();
        state.fencing_token != 0 && state.lease.is_some()
    }

    /// Becomes true, permanently, if the lock was lost and not released.
    pub fn lost(&self) -> watch::Receiver<bool> {
        self.shared.lost.subscribe()
    }

    /// Whether the lock was held and is now lost. This also uses the clock of this machine.
    ///
    /// A process that was frozen for longer than its lease notices the loss here, before the renewal does.
    pub fn is_lost(&self) -> bool {
        let late = {
            let state = self.shared.state.lock();
            state.created.is_some() && Instant::now() >= state.live_until
        };
        if late {
            self.shared.lose();
        }
        *self.shared.lost.borrow()
    }

    /// Publishes the current step, and until when clients may be held (Unix time in ms, 0 if they are not held).
    ///
    /// # Errors
    /// [`LockError::Lost`] if the key is no longer the one that we created. The lock then stays lost.
    pub async fn update(&self, step: &str, pause_deadline_unix_ms: u64) -> Result<(), LockError> {
        self.update_with(step, pause_deadline_unix_ms, None).await
    }

    /// Like [`Self::update`], and writes `also_put` in the same transaction. So it is written only while we hold the
    /// lock.
    ///
    /// The caller may abandon this call at any time. An abandoned update never overwrites a later one.
    ///
    /// # Errors
    /// See [`Self::update`].
    pub async fn update_with(
        &self,
        step: &str,
        pause_deadline_unix_ms: u64,
        also_put: Option<Put>,
    ) -> Result<(), LockError> {
        let key = self.shared.key;
        let created = {
            let mut state = self.shared.state.lock();
            let created = state.created.ok_or(LockError::NotHeld)?;
            step.clone_into(&mut state.attempt.step);
            state.attempt.pause_deadline_unix_ms = pause_deadline_unix_ms;
            created
        };
        for _ in 0..UPDATE_TRIES {
            let (put, known) = {
                let state = self.shared.state.lock();
                (
                    Put { key: key.to_owned(), value: state.value(), lease: state.lease },
                    state.revision,
                )
            };
            let puts: Vec<Put> = std::iter::once(put).chain(also_put.clone()).collect();
            // etcd may process the requests of one connection in any order. An abandoned request that arrives late
            // does not find the modification that it expects.
            let expect =
                [(key, Expect::CreateRevision(created)), (key, Expect::ModRevision(known))];
            match self.store.put_if(&expect, &puts).await.map_err(LockError::Store)? {
                Swap::Done(revision) => {
                    self.shared.state.lock().revision = revision;
                    return Ok(());
                }
                Swap::Changed => self.catch_up(created).await?,
            }
        }
        Err(LockError::Contended)
    }

    /// Either an abandoned update came first, or the lock was lent, or it is lost.
    async fn catch_up(&self, created: Revision) -> Result<(), LockError> {
        let entry = self.store.get(self.shared.key).await.map_err(LockError::Store)?;
        match entry.filter(|entry| entry.create_revision == created) {
            Some(entry) if entry.lease != self.shared.state.lock().lease => Err(LockError::Lent),
            Some(entry) => {
                let mut state = self.shared.state.lock();
                state.revision = entry.mod_revision;
                if token(&entry) > state.fencing_token {
                    state.fencing_token = token(&entry);
                    state.returned = Some(state.fencing_token);
                }
                Ok(())
            }
            None => {
                self.shared.lose();
                Err(LockError::Lost)
            }
        }
    }

    /// Releases the lease, and with it the key, unless that goes back to a lender. Idempotent.
    ///
    /// # Errors
    /// [`LockError::Store`]. The lock then becomes free when its lease expires, because it is no longer renewed.
    pub async fn release(&self) -> Result<(), LockError> {
        let lease = {
            let mut state = self.shared.state.lock();
            self.renewal.lock().abort_all();
            state.created = None;
            state.lease
        };
        let Some(lease) = lease else { return Ok(()) };
        self.give_back(lease).await.map_err(LockError::Store)?;
        self.store.backend.revoke(lease).await.map_err(LockError::Store)?;
        self.shared.state.lock().lease = None;
        Ok(())
    }

    async fn give_back(&self, lease: LeaseId) -> Result<(), StoreError> {
        let Some(lent) = self.shared.state.lock().borrowed.clone() else { return Ok(()) };
        for _ in 0..UPDATE_TRIES {
            let Some(ours) =
                self.store.get(self.shared.key).await?.filter(|it| it.lease == Some(lease))
            else {
                break;
            };
            // The lender gets a token above ours, so that agents refuse our late calls.
            let (key, value) = (self.shared.key, with_token(&lent.value, token(&ours) + 1));
            let put = [Put { key: key.to_owned(), value, lease: lent.lease }];
            match self.store.put_if(&[(key, Expect::ModRevision(ours.mod_revision))], &put).await {
                Ok(Swap::Done(_)) => break,
                Ok(Swap::Changed) => {}
                Err(error) => {
                    let Some(lenders) = lent.lease else { return Err(error) };
                    let is_gone = matches!(self.store.backend.renew(lenders).await, Ok(None));
                    return if is_gone { Ok(()) } else { Err(error) };
                }
            }
        }
        Ok(())
    }
}

/// The holder named in the lock's value. If the value is not an attempt, the holder is unknown.
fn holder(value: &str) -> Attempt {
    from_json(value).unwrap_or_else(|_| Attempt {
        holder: one_line(value).chars().take(80).collect(),
        purpose: "unknown".to_owned(),
        ..Attempt::default()
    })
}
