//! What every store must do. A new backend implements [`Server`], and runs the list at the end of this file.

use std::{convert::Infallible, sync::Arc, time::Duration};

use pgcm::{
    model::{Attempt, CLUSTER, Change, ClusterView, LOCK, MASTER, Primary},
    store::{
        Entry, Expect, Put, Store, Swap, history,
        lease::Lease,
        lock::{self, Acquired, Lock, LockOptions},
    },
};
use pgcm_system::log::discard;
use pgcm_testing::{ends, eventually};
use tokio::{
    sync::Notify,
    task::{JoinHandle, JoinSet},
};

use crate::support::{
    NEVER,
    etcd::{EtcdServer, put, start_etcd},
};

/// A real server of one kind of store.
trait Server {
    /// A new connection.
    fn client(&self) -> Arc<Store>;
    /// Ends all connections, and keeps the keys.
    async fn restart(&mut self);
}

impl Server for EtcdServer {
    fn client(&self) -> Arc<Store> {
        self.client()
    }

    async fn restart(&mut self) {
        self.stop();
        self.start().await;
    }
}

async fn a_write_happens_only_when_all_expectations_hold(server: impl Server) {
    let store = server.client();
    let Swap::Done(first) =
        store.put_if(&[("/a", Expect::Absent)], &[Put::new("/a", "1")]).await.expect("an answer")
    else {
        panic!("the key was absent")
    };
    let again =
        store.put_if(&[("/a", Expect::Absent)], &[Put::new("/a", "2")]).await.expect("an answer");
    assert_eq!(again, Swap::Changed);
    let half = [("/a", Expect::ModRevision(first)), ("/b", Expect::ModRevision(first))];
    let both = [Put::new("/a", "3"), Put::new("/b", "3")];
    assert_eq!(store.put_if(&half, &both).await.expect("an answer"), Swap::Changed);
    let found = store.get_all(&["/a", "/b"]).await.expect("an answer");
    assert_eq!(found.get("/a").map(|entry| entry.value.as_str()), Some("1"));
    assert!(found.get("/b").is_none());

    let whole = [("/a", Expect::ModRevision(first)), ("/b", Expect::Absent)];
    assert!(matches!(store.put_if(&whole, &both).await.expect("an answer"), Swap::Done(_)));
    let stale = store.delete_if("/a", Expect::ModRevision(first)).await.expect("an answer");
    assert_eq!(stale, Swap::Changed);
    let own = store.delete_if("/a", Expect::CreateRevision(first)).await.expect("an answer");
    assert!(matches!(own, Swap::Done(_)));
    assert!(store.get("/a").await.expect("an answer").is_none());
}

/// Monitoring reads the history again if these differ. A failover can end after a newer entry was written.
async fn revisions_differ_after_a_change_of_any_key(server: impl Server) {
    let store = server.client();
    let mut seen = vec![store.revisions("/history/").await.expect("an answer")];
    for key in ["/history/1", "/history/2", "/history/1"] {
        store.put_if(&[], &[Put::new(key, "{}")]).await.expect("written");
        seen.push(store.revisions("/history/").await.expect("an answer"));
    }
    let newer = store.get("/history/2").await.expect("an answer").expect("there");
    store.delete_if(&newer.key, Expect::ModRevision(newer.mod_revision)).await.expect("deleted");
    seen.push(store.revisions("/history/").await.expect("an answer"));
    assert!(seen.windows(2).all(|pair| pair[0] != pair[1]), "{seen:?}");
}

async fn a_lost_lease_is_seen_and_takes_its_keys_along(server: impl Server) {
    let store = server.client();
    let lease = Lease::grant(&store, NEVER).await.unwrap();
    lease.register("/held", "me".into()).await.unwrap();
    let entry = store.get("/held").await.unwrap().expect("there");
    let id = entry.lease.filter(|_| lease.owns(&entry)).expect("it has the lease");
    assert!(store.backend().renew(id).await.unwrap().expect("alive") > NEVER / 2);
    // Somebody else ends it, as its time would.
    server.client().backend().revoke(id).await.unwrap();
    assert_eq!(store.get("/held").await.unwrap(), None);
    assert_eq!(store.backend().renew(id).await.unwrap(), None);
    lease.revoke().await.expect("a lease that is gone is fine");

    lease.renew().await.unwrap();
    for value in ["again", "too late"] {
        lease.register_if_absent("/held", value.into()).await.unwrap();
    }
    assert_eq!(store.get("/held").await.unwrap().expect("there").value, "again");
}

/// Does for the store what each agent does, until the result is dropped.
pub(crate) fn maintained(store: Arc<Store>) -> JoinSet<Infallible> {
    JoinSet::from_iter([store.maintain(Duration::from_millis(100), discard())])
}

async fn no_write_is_lost_when_many_write_at_once(server: impl Server) {
    put(&server.client(), "/count", "").await;
    let writers = (0..8).map(|_| server.client()).enumerate().map(|(number, store)| async move {
        put(&store, &format!("/own/{number}"), "").await;
        eventually("it has counted", async || {
            let old = store.get("/count").await.unwrap().expect("there");
            let new = [Put::new("/count", old.value + "+")];
            store.put_if(&[("/count", Expect::ModRevision(old.mod_revision))], &new).await.unwrap()
                != Swap::Changed
        })
        .await;
    });
    futures_util::future::join_all(writers).await;
    let all = server.client().get_prefix("/").await.unwrap();
    assert_eq!((all.entries.len(), all.get("/count").expect("there").value.len()), (9, 8));
}

async fn a_lent_lock_returns_unless_its_lender_is_gone(server: impl Server) {
    let (options, store) = (LockOptions { lease: NEVER, poll: NEVER }, server.client());
    let attempt = Attempt::new("lender", "test", "");
    let lender = Lock::new(server.client(), attempt.clone(), options);
    lender.acquire(Duration::ZERO).await.unwrap();
    for is_gone in [false, true] {
        let borrower = Lock::new(server.client(), Attempt::new("borrower", "test", ""), options);
        let borrower = borrower.borrowing(Some(attempt.id.clone()));
        assert!(matches!(borrower.acquire(Duration::ZERO).await, Ok(Acquired::Held { .. })));
        if is_gone {
            lender.release().await.unwrap();
        }
        assert_eq!(store.lock_holder().await.unwrap().expect("held").holder, "borrower");
        borrower.release().await.unwrap();
        let holder = store.lock_holder().await.unwrap().map(|it| it.holder);
        assert_eq!(holder.as_deref(), (!is_gone).then_some("lender"));
    }
}

async fn a_recent_read_has_the_change_that_has_woken_it(server: impl Server) {
    let store = server.client();
    let (wake, watcher) = watch(&store);
    awaited(&wake, "the watch begins").await;
    assert_eq!(store.recent().get("/a").await.unwrap(), None);
    put(&server.client(), "/a", "1").await;
    awaited(&wake, "the change is seen").await;
    assert_eq!(store.recent().get("/a").await.unwrap().expect("there").value, "1");
    watcher.abort();
}

async fn a_key_that_nobody_renews_expires(server: impl Server) {
    let store = server.client();
    store.keep_for("/long", "1".into(), NEVER).await.unwrap();
    store.keep_for("/brief", "1".into(), Duration::from_secs(2)).await.unwrap();
    let _agent = maintained(server.client());
    eventually("it is gone", async || store.get("/brief").await.unwrap().is_none()).await;
    assert!(store.get("/long").await.unwrap().is_some());
}

async fn keys_are_read_in_order_and_only_from_their_own_side(server: impl Server) {
    let (store, passive) = (server.client(), server.client());
    passive.set_passive(true);
    passive.put_if(&[], &[Put::new("/a/9", "")]).await.unwrap();
    store.put_if(&[], &["/a/2", "/a/3", "/a/1", "/b"].map(|it| Put::new(it, ""))).await.unwrap();
    let keys = |all: Vec<Entry>| Vec::from_iter(all.into_iter().map(|it| it.key));
    assert_eq!(keys(store.get_prefix("/a/").await.unwrap().entries), ["/a/1", "/a/2", "/a/3"]);
    assert_eq!(keys(store.get_last("/a/", 2).await.unwrap()), ["/a/3", "/a/2"]);
    assert_eq!(keys(passive.get_prefix("/a/").await.unwrap().entries), ["/a/9"]);
    store.clear().await.unwrap();
    assert_eq!(passive.get("/a/9").await.unwrap(), None);
    assert!(store.get("/b").await.unwrap().is_some(), "it is not a key of pgcm");
}

async fn of_two_that_publish_after_the_same_read_only_one_writes(server: impl Server) {
    let store = server.client();
    let read = store.get_all(&[MASTER, CLUSTER]).await.unwrap();
    let publish = async |last: u8| {
        let primary =
            Primary { name: String::new(), address: [10, 0, 0, last].into(), timeline: 1 };
        let record =
            history::Record::new(&Change { outcome: last.to_string(), ..Change::default() });
        store.publish(&read, &ClusterView::new(primary, Vec::new()), Some(record)).await.unwrap()
    };
    assert!(matches!((publish(1).await, publish(2).await), (Swap::Done(_), Swap::Changed)));
    assert_eq!(store.get(MASTER).await.unwrap().expect("published").value, "10.0.0.1");
    let (_, entries, _) = history::read(&store).await.unwrap();
    assert_eq!(Vec::from_iter(entries.iter().map(|it| &it.change.outcome)), ["1"]);
}

async fn a_lock_has_one_holder_and_each_gets_a_higher_token(server: impl Server) {
    let options = LockOptions { lease: NEVER, poll: NEVER };
    let [first, second] = ["first", "second"]
        .map(|it| Lock::new(server.client(), Attempt::new(it, "test", ""), options));
    assert!(matches!(first.acquire(Duration::ZERO).await, Ok(Acquired::Held { .. })));
    let refused = second.acquire(Duration::ZERO).await.unwrap();
    assert!(matches!(&refused, Acquired::HeldElsewhere(it) if it.holder == "first"), "{refused:?}");
    first.release().await.unwrap();
    let least = lock::next_token(&server.client().get_all(&[LOCK]).await.unwrap());
    assert!(matches!(second.acquire(Duration::ZERO).await, Ok(Acquired::Held { .. })));
    assert!(first.fencing_token() < least && least <= second.fencing_token());
}

pub(crate) fn watch(store: &Arc<Store>) -> (Arc<Notify>, JoinHandle<Infallible>) {
    let (store, wake) = (Arc::clone(store), Arc::new(Notify::new()));
    let woken = Arc::clone(&wake);
    let watcher = tokio::spawn(async move { store.wake_on_change("/", &woken, &discard()).await });
    (wake, watcher)
}

pub(crate) async fn awaited(wake: &Notify, what: &str) {
    ends(what, wake.notified()).await;
}

async fn a_change_wakes_and_so_does_one_after_a_restart(mut server: impl Server) {
    let store = server.client();
    let (wake, watcher) = watch(&store);
    awaited(&wake, "the watch begins").await;
    store.put_if(&[], &[Put::new("/a", "1")]).await.expect("written");
    awaited(&wake, "the change is seen").await;

    server.restart().await;
    awaited(&wake, "the watch begins anew").await;
    eventually("a change after the restart is seen", || async {
        let written = store.put_if(&[], &[Put::new("/a", "2")]).await;
        let limit = Duration::from_millis(500);
        written.is_ok() && tokio::time::timeout(limit, wake.notified()).await.is_ok()
    })
    .await;
    watcher.abort();
}

/// Calls the macro `$then` with `$server` and all promises.
macro_rules! promises {
    ($then:ident, $server:ident) => {
        $then! {
            $server:
            no_write_is_lost_when_many_write_at_once
            a_lent_lock_returns_unless_its_lender_is_gone
            a_recent_read_has_the_change_that_has_woken_it
            a_write_happens_only_when_all_expectations_hold
            revisions_differ_after_a_change_of_any_key
            a_lost_lease_is_seen_and_takes_its_keys_along
            a_key_that_nobody_renews_expires
            keys_are_read_in_order_and_only_from_their_own_side
            of_two_that_publish_after_the_same_read_only_one_writes
            a_lock_has_one_holder_and_each_gets_a_higher_token
            a_change_wakes_and_so_does_one_after_a_restart
        }
    };
}

/// Makes one test for each promise. `$start` starts a [`Server`].
macro_rules! one_test_each {
    ($start:ident: $($promise:ident)*) => {
        $(#[tokio::test]
        async fn $promise() {
            super::$promise(super::$start().await).await;
        })*
    };
}

mod document;
mod etcd {
    promises!(one_test_each, start_etcd);
}
