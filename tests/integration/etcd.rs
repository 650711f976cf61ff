//! The etcd client against a real etcd, with members that are dead or never answer.

use crate::support;

use std::{
    net::TcpListener,
    sync::Arc,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use pgcm::store::{EtcdOptions, Expect, Put, Store, StoreError, Swap};
use pgcm_system::log::discard;
use pgcm_testing::{ends, goal, hang_limit};
use support::{NEVER, etcd::start_etcd, eventually, free_port, margin};
use tokio::sync::Notify;

fn client(endpoints: &[&str], call_timeout: Duration) -> Store {
    Store::new(EtcdOptions {
        endpoints: endpoints.iter().map(|&endpoint| endpoint.to_owned()).collect(),
        namespace: "/postgres".to_owned(),
        call_timeout,
        user: None,
        tls: None,
        quota_bytes: 2 << 30,
    })
}

fn put(key: &str, value: &str, lease: i64) -> Put {
    Put { key: key.to_owned(), value: value.to_owned(), lease }
}

/// A member that nobody listens for.
fn dead() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

/// A member that takes connections and never says a word, as long as the listener lives.
fn mute() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("bound").port();
    (listener, format!("http://127.0.0.1:{port}"))
}

#[tokio::test]
async fn a_dead_and_a_mute_member_cost_one_limit_and_then_nothing() {
    let server = start_etcd().await;
    let (listener, mute) = mute();
    listener.set_nonblocking(true).expect("set");
    let connections = || listener.incoming().map_while(Result::ok).count();
    let etcd = client(&[&dead(), &mute, &server.url()], margin());
    let begun = Instant::now();
    assert!(etcd.get("/none").await.expect("the third answers").is_none());
    goal(
        "a dead and a silent member of etcd cost one call-timeout",
        begun.elapsed(),
        margin() * 3 / 2,
    );
    assert!(begun.elapsed() >= margin(), "{:?}", begun.elapsed());
    assert_eq!(connections(), 1, "the mute member was asked once");
    let begun = Instant::now();
    etcd.get("/none").await.expect("it is remembered");
    goal(
        "the next call to etcd does not wait for them",
        begun.elapsed(),
        Duration::from_millis(500),
    );
    assert_eq!(connections(), 0, "the mute member was asked again");
}

/// etcd-io/etcd#13853 and #12789: a member that only learns yet refuses almost all calls, and clients gave up.
#[tokio::test]
async fn a_member_that_still_learns_is_passed_over() {
    let server = start_etcd().await;
    let learner = server.start_learner();
    let etcd = client(&[learner.url(), &server.url()], hang_limit());
    let alone = client(&[learner.url()], margin());
    eventually("the learner refuses", || async {
        format!("{:?}", alone.get("/none").await).contains("not supported for learner")
    })
    .await;
    assert!(etcd.get("/none").await.expect("the other one answers").is_none());
}

#[tokio::test]
async fn no_member_at_all_is_said_of_each_within_bounds() {
    let (_listener, mute) = mute();
    let dead = dead();
    let limit = Duration::from_millis(500);
    let etcd = client(&[&dead, &mute], limit);
    let begun = Instant::now();
    match ends("the call", etcd.get("/none")).await {
        Err(StoreError::Unreachable { tried }) => {
            assert!(tried.len() == 2 && tried[0].starts_with(&dead), "{tried:?}");
            assert!(tried[1].starts_with(&mute), "{tried:?}");
        }
        other => panic!("{other:?}"),
    }
    goal("a call fails if no member of etcd answers", begun.elapsed(), limit * 4);
}

#[tokio::test]
async fn only_members_that_may_be_slow_point_to_the_time_limit() {
    let ((_listener, mute), dead) = (mute(), dead());
    for (members, may_be_slow) in [(&[&*mute][..], true), (&[&*dead, &*mute], false)] {
        let error =
            client(members, Duration::from_millis(300)).get("/none").await.expect_err("no answer");
        assert_eq!(error.to_string().contains("etcd.call-timeout"), may_be_slow, "{error}");
    }
}

#[tokio::test]
async fn a_write_happens_only_when_all_expectations_hold() {
    let server = start_etcd().await;
    let etcd = server.client();
    let Swap::Done(first) =
        etcd.put_if(&[("/a", Expect::Absent)], &[put("/a", "1", 0)]).await.expect("etcd")
    else {
        panic!("the key was absent")
    };
    let again = etcd.put_if(&[("/a", Expect::Absent)], &[put("/a", "2", 0)]).await.expect("etcd");
    assert_eq!(again, Swap::Changed);
    let half = [("/a", Expect::ModRevision(first)), ("/b", Expect::ModRevision(first))];
    let both = [put("/a", "3", 0), put("/b", "3", 0)];
    assert_eq!(etcd.put_if(&half, &both).await.expect("etcd"), Swap::Changed);
    let found = etcd.get_all(&["/a", "/b"]).await.expect("etcd");
    assert_eq!(found.get("/a").map(|entry| entry.value.as_str()), Some("1"));
    assert!(found.get("/b").is_none());

    let whole = [("/a", Expect::ModRevision(first)), ("/b", Expect::Absent)];
    assert!(matches!(etcd.put_if(&whole, &both).await.expect("etcd"), Swap::Done(_)));
    let stale = etcd.delete_if("/a", Expect::ModRevision(first)).await.expect("etcd");
    assert_eq!(stale, Swap::Changed);
    let own = etcd.delete_if("/a", Expect::CreateRevision(first)).await.expect("etcd");
    assert!(matches!(own, Swap::Done(_)));
    assert!(etcd.get("/a").await.expect("etcd").is_none());
}

/// Monitoring reads the history again if these differ. A failover can end after a newer entry was written.
#[tokio::test]
async fn revisions_differ_after_a_change_of_any_key() {
    let server = start_etcd().await;
    let etcd = server.client();
    let mut seen = vec![etcd.revisions("/history/").await.expect("etcd")];
    for key in ["/history/1", "/history/2", "/history/1"] {
        etcd.put_if(&[], &[put(key, "{}", 0)]).await.expect("written");
        seen.push(etcd.revisions("/history/").await.expect("etcd"));
    }
    let newer = etcd.get("/history/2").await.expect("etcd").expect("there");
    etcd.delete_if(&newer.key, Expect::ModRevision(newer.mod_revision)).await.expect("deleted");
    seen.push(etcd.revisions("/history/").await.expect("etcd"));
    assert!(seen.windows(2).all(|pair| pair[0] != pair[1]), "{seen:?}");
}

#[tokio::test]
async fn a_lost_lease_is_seen_and_takes_its_keys_along() {
    let server = start_etcd().await;
    let etcd = server.client();
    let lease = etcd.grant(NEVER).await.expect("a lease");
    etcd.put_if(&[], &[put("/held", "me", lease)]).await.expect("written");
    assert!(etcd.renew(lease).await.expect("alive") > NEVER / 2);
    assert_eq!(etcd.get("/held").await.expect("etcd").expect("there").lease, lease);
    // Somebody else ends it, as its time would.
    server.client().revoke(lease).await.expect("revoked");
    assert!(etcd.get("/held").await.expect("etcd").is_none());
    match etcd.renew(lease).await {
        Err(StoreError::LeaseGone { lease: gone }) => assert_eq!(gone, lease),
        other => panic!("{other:?}"),
    }
    etcd.revoke(lease).await.expect("a lease that is gone is fine");
}

#[tokio::test]
async fn a_change_wakes_and_so_does_one_after_a_restart_of_etcd() {
    let mut server = start_etcd().await;
    let (etcd, wake) = (server.client(), Arc::new(Notify::new()));
    let (watching, woken) = (Arc::clone(&etcd), Arc::clone(&wake));
    let watcher =
        tokio::spawn(async move { watching.wake_on_change("/", &woken, &discard()).await });
    let awaited = |what: &'static str| {
        let wake = Arc::clone(&wake);
        async move { ends(what, wake.notified()).await }
    };
    awaited("the watch begins").await;
    etcd.put_if(&[], &[put("/a", "1", 0)]).await.expect("written");
    awaited("the change is seen").await;

    server.stop();
    server.start().await;
    awaited("the watch begins anew").await;
    eventually("a change after the restart is seen", || async {
        let written = etcd.put_if(&[], &[put("/a", "2", 0)]).await;
        let limit = Duration::from_millis(500);
        written.is_ok() && tokio::time::timeout(limit, wake.notified()).await.is_ok()
    })
    .await;
    watcher.abort();
}

/// As during the election after the loss of a machine.
#[tokio::test]
async fn a_watch_moves_to_the_new_connection_after_a_call_has_failed() {
    let server = start_etcd().await;
    let (etcd, wake) = (client(&[&server.url()], Duration::from_secs(1)), Notify::new());
    let fails_once = async {
        ends("the watch begins", wake.notified()).await;
        // etcd confirms a watch with a message.
        let _ = tokio::time::timeout(Duration::from_millis(200), wake.notified()).await;
        server.signal(Signal::SIGSTOP);
        eventually("a call fails", async || etcd.get("/a").await.is_err()).await;
        server.signal(Signal::SIGCONT);
        let begun = Instant::now();
        ends("the watch begins anew", wake.notified()).await;
        goal("a watch follows the calls", begun.elapsed(), Duration::from_secs(2));
        server.client().put_if(&[], &[put("/a", "1", 0)]).await.expect("written");
        ends("the change is seen", wake.notified()).await;
    };
    let log = discard();
    tokio::select! {
        never = etcd.wake_on_change("/", &wake, &log) => match never {},
        () = fails_once => {}
    }
}

/// Otherwise a call in the moment in which etcd closes it fails, such as the release of the lock.
#[tokio::test]
async fn etcd_has_no_reason_to_close_an_idle_connection() {
    use tokio::net::{TcpListener, TcpStream};

    let server = support::etcd::start_etcd().await;
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let etcd = support::etcd::client(&format!("http://{}", relay.local_addr().unwrap()), "/idle");
    let only_connection = async {
        let (mut near, _) = relay.accept().await.unwrap();
        let mut far = TcpStream::connect(server.url().replace("http://", "")).await.unwrap();
        tokio::io::copy_bidirectional(&mut near, &mut far).await
    };
    let calls = async {
        etcd.get("/a").await.unwrap();
        // etcd counts pings as too many after eight seconds.
        tokio::time::sleep(Duration::from_secs(12)).await;
        etcd.get("/a").await.unwrap();
    };
    tokio::select! {
        closed = only_connection => panic!("the connection was closed: {closed:?}"),
        () = calls => {}
    }
}
