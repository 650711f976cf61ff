//! The etcd client against a real etcd, with members that are dead or never answer.

use crate::support;

use std::{
    net::TcpListener,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use pgcm::store::{Put, Store, StoreError, etcd::EtcdOptions};
use pgcm_system::log::discard;
use pgcm_testing::{ends, goal, hang_limit};
use support::{
    etcd::{options, start_etcd, store},
    eventually, free_port, margin,
};
use tokio::sync::Notify;

fn client(endpoints: &[&str], call_timeout: Duration) -> Store {
    let endpoints = endpoints.iter().map(|&endpoint| endpoint.to_owned()).collect();
    store(EtcdOptions { endpoints, call_timeout, ..options("") })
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
        Err(StoreError::Unreachable { tried, .. }) => {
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
        server.client().put_if(&[], &[Put::new("/a", "1")]).await.expect("written");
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
