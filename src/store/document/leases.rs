//! Leases on a server that lets nothing expire.
//!
//! Each lease is an object of its own, so a renewal wakes nobody. An agent that has seen the same version for a whole
//! lifetime, by its own monotonic clock, deletes that version and then the keys. So a lease can end late, but not early.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::try_join_all;
use pgcm_system::clock;
use tokio::time::{Instant, sleep};

use crate::{
    model::format::encode,
    store::{
        LeaseId, StoreError,
        document::{
            Document,
            objects::{Name, Object, Renewal},
            random,
            state::State,
        },
    },
};

/// How often a renewal is tried while others renew the same lease.
const RENEWAL_TRIES: usize = 4;
/// A command watches an abandoned lease for at most this long.
const LONGEST_WAIT: Duration = Duration::from_secs(30);

/// The most that an outage of the server adds to a lease.
const LONGEST_GRACE: Duration = Duration::from_secs(300);

/// A lease as this process has last written it.
#[derive(Clone)]
pub(super) struct OwnLease {
    object: Object,
    live_until: Instant,
}

/// For each lease its version, and when it expires unless that changes.
#[derive(Default)]
pub(super) struct Expiries {
    ends: BTreeMap<LeaseId, (String, Instant)>,
    /// Whether the last sweep has failed. The holders may not have reached the server either.
    pub has_failed: bool,
}

impl Expiries {
    /// Notes the leases that exist `now`. Returns those that have expired, and when the next unchanged one will.
    fn note(
        &mut self,
        listed: Vec<(LeaseId, Object)>,
        now: Instant,
    ) -> (Vec<(LeaseId, String)>, Option<Instant>) {
        let (mut before, mut expired, mut due) = (std::mem::take(&mut self.ends), vec![], vec![]);
        for (lease, Object { text, version }) in listed {
            let lifetime = Renewal::of(&text).lifetime();
            // Holders renew three times in a lifetime.
            let grace =
                if self.has_failed { LONGEST_GRACE.min(lifetime / 2) } else { Duration::ZERO };
            let known =
                before.remove(&lease).filter(|it| it.0 == version).map(|it| it.1.max(now + grace));
            match known {
                Some(end) if end <= now => expired.push((lease, version.clone())),
                _ => due.extend(known),
            }
            self.ends.insert(lease, (version, known.unwrap_or(now + lifetime)));
        }
        (expired, due.into_iter().min())
    }
}

impl Document {
    pub(super) async fn grant_lease(&self, lifetime: Duration) -> Result<LeaseId, StoreError> {
        // With 53 bits, every program that reads JSON keeps the number exact.
        let lease = LeaseId((random() >> 11).cast_signed());
        let lifetime_s = u32::try_from(lifetime.as_secs().max(1)).unwrap_or(u32::MAX);
        // If it exists, the answer to an earlier try of this request was lost.
        self.write_lease(lease, lifetime_s, None).await?;
        Ok(lease)
    }

    pub(super) async fn renew_lease(&self, lease: LeaseId) -> Result<Option<Duration>, StoreError> {
        let mut known = self.own_leases.lock().get(&lease).map(|it| it.object.clone());
        for _ in 0..RENEWAL_TRIES {
            if known.is_none() {
                known = self.objects.get(Name::Lease(lease)).await?;
            }
            let Some(Object { text, version }) = known.take() else {
                self.remove_keys_of(&[lease]).await?;
                return Ok(None);
            };
            let last = Renewal::of(&text);
            if self.write_lease(lease, last.lifetime_s, Some(&version)).await? {
                return Ok(Some(last.lifetime()));
            }
        }
        Err(self.contended(Name::Lease(lease)))
    }

    /// Returns whether the lease still had this `version`.
    async fn write_lease(
        &self,
        lease: LeaseId,
        lifetime_s: u32,
        version: Option<&str>,
    ) -> Result<bool, StoreError> {
        let renewal = Renewal { lifetime_s, renewed_unix_ms: clock::unix_ms() };
        let (text, now) = (encode(&renewal), Instant::now());
        let written = self.objects.put(Name::Lease(lease), &text, version).await;
        let Some(version) = written.inspect_err(|_| self.doubt())? else { return Ok(false) };
        let (object, mut own) = (Object { text, version }, self.own_leases.lock());
        own.retain(|_, it| it.live_until > now);
        own.insert(lease, OwnLease { object, live_until: now + renewal.lifetime() });
        Ok(true)
    }

    /// Fails if `lease` has ended. If it ends just afterwards, the next sweep finds its new key.
    pub(super) async fn require_lease(&self, lease: LeaseId) -> Result<(), StoreError> {
        let live_until = self.own_leases.lock().get(&lease).map(|it| it.live_until);
        let name = Name::Lease(lease);
        if live_until > Some(Instant::now()) || self.objects.get(name).await?.is_some() {
            return Ok(());
        }
        let source = format!("{} has expired", self.objects.describe(name)).into();
        Err(StoreError::Refused { message: "cannot write a key without its lease".into(), source })
    }

    pub(super) async fn remove_keys_of(&self, ended: &[LeaseId]) -> Result<(), StoreError> {
        self.own_leases.lock().retain(|it, _| !ended.contains(it));
        let remove = |state: &mut State| {
            state.keys.retain(|_, key| key.lease.is_none_or(|it| !ended.contains(&it)));
            true
        };
        self.update(&remove).await.map(drop)
    }

    /// Ends the leases that have expired since the earlier sweeps in `expiries`. Returns when the next one may expire.
    pub(super) async fn sweep(
        &self,
        expiries: &mut Expiries,
    ) -> Result<Option<Instant>, StoreError> {
        let used = self.recent().await?.state.leases();
        let (expired, due) = expiries.note(self.objects.leases().await?, Instant::now());
        let deleted = expired.iter().map(|(lease, version)| async move {
            let is_gone = self.objects.delete(Name::Lease(*lease), Some(version)).await?;
            Ok::<_, StoreError>(is_gone.then_some(*lease))
        });
        let mut ended = Vec::from_iter(try_join_all(deleted).await?.into_iter().flatten());
        for lease in used {
            // A list may leave out what pgcm has no right to read. A question for one object fails then.
            if !expiries.ends.contains_key(&lease)
                && self.objects.get(Name::Lease(lease)).await?.is_none()
            {
                ended.push(lease);
            }
        }
        if !ended.is_empty() {
            self.remove_keys_of(&ended).await?;
        }
        Ok(due)
    }

    /// Watches the leases that look overdue for their lifetime, and ends those that nobody has renewed meanwhile.
    pub(super) async fn sweep_abandoned(&self) -> Result<(), StoreError> {
        let (listed, now_ms) = (self.objects.leases().await?, clock::unix_ms());
        let age = |it: &Renewal| Duration::from_millis(now_ms.saturating_sub(it.renewed_unix_ms));
        let renewals = listed.iter().map(|(_, it)| Renewal::of(&it.text));
        let overdue = renewals.filter(|it| age(it) > it.lifetime()).map(Renewal::lifetime);
        let wait = overdue.filter(|it| *it <= LONGEST_WAIT).max().unwrap_or_default();
        let mut expiries = Expiries::default();
        expiries.note(listed, Instant::now());
        sleep(wait).await;
        self.sweep(&mut expiries).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_version_that_was_seen_for_its_lifetime_expires() {
        let (mut expiries, begun) = (Expiries::default(), Instant::now());
        let text = encode(&Renewal { lifetime_s: 10, renewed_unix_ms: 0 });
        let at = |second| begun + Duration::from_secs(second);
        let mut see = |version: &str, second| {
            expiries.has_failed = second == 200;
            let object = Object { text: text.clone(), version: version.to_owned() };
            let (expired, due) = expiries.note(vec![(LeaseId(1), object)], at(second));
            (expired.len(), due)
        };
        assert_eq!(see("a", 0), (0, None), "the holder's clock does not count");
        assert_eq!(see("b", 60), (0, None));
        assert_eq!(see("b", 69), (0, Some(at(70))));
        assert_eq!(see("b", 70), (1, None));
        assert_eq!(see("b", 200), (0, Some(at(205))), "the server was away");
    }
}
