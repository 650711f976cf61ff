//! The render loop against real etcd and PgBouncer processes.
#![allow(clippy::unwrap_used, reason = "tests")]

mod configurations;
mod examples;
mod found;
mod joined;
mod lost;
mod readers;
mod several_files;
mod world;

use crate::support;

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use pgcm::{
    agent::{
        gate::SharedGate,
        pause::{PauserOptions, book::Claim},
        proxy::{
            Proxy, ProxyOptions, ProxyState,
            follow::{FollowError, Follower},
            render::Template,
        },
    },
    store::{Put, Store},
};
use pgcm_system::log::discard;
use pgcm_testing::{Says, ends, equal, goal, hang_limit};
use support::{
    NEVER,
    etcd::{EtcdServer, delete, put, start_etcd},
    eventually, free_port,
    pgbouncer::{Pgbouncer, pauser_options, pauser_with, settings},
    postgres::{connect, start_postgres, value},
};
use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use world::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_is_followed_within_moments_without_a_poll() {
    let mut world = world(Duration::from_secs(3_600)).await;
    assert_eq!(world.host().await, ONE);
    for address in [TWO, ONE, TWO] {
        let begun = Instant::now();
        set_master(&world.etcd, address).await;
        world
            .until("the watch wakes the proxy", |state| {
                state.proven
                    && state.address.is_some_and(|rendered| rendered.to_string() == address)
            })
            .await;
        let took = begun.elapsed();
        assert_eq!(world.host().await, address);
        goal("PgBouncer follows a new primary in etcd", took, Duration::from_millis(500));
    }
    world.switch.token().cancel();
    ends("the proxy", world.task).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_returns_only_when_pgbouncer_itself_agrees() {
    let world = world(Duration::from_secs(3_600)).await;
    world.follow(ONE, hang_limit()).await.unwrap();
    let error = world.follow(TWO, Duration::from_millis(300)).await.unwrap_err();
    assert!(error.to_string().says(&format!("its file is for {ONE}")), "{error}");
    let following = tokio::spawn({
        let follower = world.follower.clone();
        async move { follower.follow(TWO.parse().unwrap(), hang_limit()).await }
    });
    set_master(&world.etcd, TWO).await;
    following.await.unwrap().unwrap();
    assert_eq!(world.host().await, TWO);
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_bytes_mean_no_reload() {
    let mut world = world(POLL).await;
    let (writes, reloads) = (world.state.borrow().writes, world.reload_count());
    let begun = world.state.borrow().proven_unix_ms;
    for _ in 0..5 {
        set_master(&world.etcd, ONE).await;
    }
    world.until("more looks", |state| state.proven_unix_ms > begun + 500).await;
    assert_eq!((world.state.borrow().writes, world.reload_count()), (writes, reloads));
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_bad_template_the_last_good_one_still_follows_the_primary() {
    refuses_bad_templates(world(POLL).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_template_of_an_included_file_is_not_used_either() {
    refuses_bad_templates(world_of(POLL, Some("pgbouncer-1.ini")).await).await;
}

/// A written file without its first line, which has a checksum.
fn below_mark(file: &str) -> &str {
    file.strip_prefix("; pgcm writes this file")
        .and_then(|it| it.split_once('\n'))
        .expect("a mark")
        .1
}

async fn refuses_bad_templates(mut world: World) {
    let good = world.file();
    let bad = [
        ("[databases]\napp = host={{ nonsense }}\n", "line 2"),
        ("[databases]\napp = host={{.Host}\n", "line"),
        ("[databases]\nbroken line\n", "line 2: PgBouncer cannot use it: syntax error"),
        ("; nothing here\n", "no database changes with the primary"),
        ("; not {{.Host}}\n[databases]\napp = host=10.0.0.1\n", "write host={{.Host}}"),
    ];
    let mut primaries = [TWO, ONE].into_iter().cycle();
    for (databases, expected) in bad {
        write_template(&world.pgbouncer, databases);
        world.until(expected, |state| mentions(&state.render, expected)).await;
        let trouble = world.state.borrow().render.clone().unwrap();
        assert!(trouble.contains(world.template.to_str().unwrap()), "{trouble}");
        let primary = primaries.next().unwrap();
        set_master(&world.etcd, primary).await;
        world
            .follow(primary, hang_limit())
            .await
            .expect("no broken template keeps it on an old primary");
        assert_eq!(world.host().await, primary);
        assert_eq!(
            below_mark(&world.file()),
            below_mark(&good).replace(ONE, primary),
            "{databases}"
        );
    }
    fs::remove_file(&world.template).unwrap();
    world
        .until("a missing template is named", |state| mentions(&state.render, "cannot read"))
        .await;
    write_template(&world.pgbouncer, DATABASES);
    world.until("a good template is accepted again", |state| state.render.is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_value_in_etcd_changes_nothing() {
    let mut world = world(POLL).await;
    let good = world.file();
    for value in ["", "pg02", "127.0.0.12:5432", "{}"] {
        set_master(&world.etcd, value).await;
        world
            .until("the value is refused", |state| mentions(&state.value, &format!("{value:?}")))
            .await;
        assert_eq!(world.file(), good);
    }
    delete(&world.etcd, "/master").await;
    world
        .until("a missing key is named", |state| {
            mentions(&state.value, "/master is not in the store")
        })
        .await;
    assert_eq!((world.file(), world.host().await), (good, ONE.to_owned()));
    put(&world.etcd, "/cluster", "not JSON").await;
    set_master(&world.etcd, TWO).await;
    world.follow(TWO, hang_limit()).await.expect("the address alone is the contract");
    world.until("the view is doubted", |state| state.view.is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_etcd_nothing_changes_and_with_it_the_proxy_follows_again() {
    let mut world = world(POLL).await;
    let good = world.file();
    world.server.stop();
    world.until("etcd is missed", |state| state.etcd.is_some()).await;
    assert_eq!((world.file(), world.host().await), (good, ONE.to_owned()));
    assert!(world.state.borrow().proven, "PgBouncer still follows its file");
    world.server.start().await;
    set_master(&world.etcd, TWO).await;
    world.follow(TWO, hang_limit()).await.unwrap();
    world.until("etcd is back", |state| state.etcd.is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_an_etcd_that_was_made_anew_only_what_is_not_older_is_followed() {
    let mut world = world(POLL).await;
    publish(&world.etcd, "pg01", ONE, 6).await;
    publish(&world.etcd, "pg02", TWO, 7).await;
    world.follow(TWO, hang_limit()).await.unwrap();
    world.server.stop();
    world.server.start_anew().await;
    // As a backup of etcd holds it that is older than the last move.
    publish(&world.etcd, "pg01", ONE, 6).await;
    world
        .until("the primary of before is refused", |state| {
            mentions(&state.value, "name pg02, timeline 7")
        })
        .await;
    assert_eq!(world.host().await, TWO);
    // The primary's supervise publishes, and then a crash makes the other one primary.
    publish(&world.etcd, "pg02", TWO, 7).await;
    world.until("what is known is accepted", |state| state.value.is_none()).await;
    publish(&world.etcd, "pg01", ONE, 8).await;
    world.follow(ONE, hang_limit()).await.unwrap();
    assert_eq!(world.host().await, ONE);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_pgbouncer_is_made_to_follow_again() {
    let mut world = world(POLL).await;
    world.pgbouncer.stop();
    world.until("PgBouncer is missed", |state| state.pgbouncer.is_some()).await;
    set_master(&world.etcd, TWO).await;
    world.until("its file is written all the same", |state| state.writes == 2).await;
    world.pgbouncer.start().await;
    world.follow(TWO, hang_limit()).await.unwrap();
    assert_eq!(world.host().await, TWO);
    world.until("the trouble is over", |state| state.pgbouncer.is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pgbouncer_that_runs_with_another_file_is_reloaded() {
    let mut world = world(POLL).await;
    // It starts with an old file, and the right one is put back before it is asked.
    let right = world.file();
    world.pgbouncer.stop();
    world.until("PgBouncer is missed", |state| state.pgbouncer.is_some()).await;
    world.switch.token().cancel();
    (&mut world.task).await.unwrap();
    fs::write(&world.pgbouncer.file, right.replace(ONE, "127.0.0.9")).unwrap();
    world.pgbouncer.start().await;
    fs::write(&world.pgbouncer.file, &right).unwrap();
    assert_eq!(world.host().await, "127.0.0.9");
    let options = proxy_options(&world.pgbouncer, POLL);
    let proxy = Proxy::new(options, Arc::clone(&world.etcd), SharedGate::default(), discard());
    let (mut state, stop) = (proxy.state(), CancellationToken::new());
    tokio::spawn(proxy.run(stop));
    until(&mut state, "it is ready", |state| state.ready).await;
    assert_eq!(world.host().await, ONE);
    assert_eq!(state.borrow().writes, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_template_that_fails_for_the_next_primary_is_refused_before_it_is_needed() {
    let mut world = world(POLL).await;
    let good = world.file();
    publish_with(&world.etcd, ("pg01", ONE, 6), &[("pg02", TWO)]).await;
    let databases = "[databases]\napp = host={{.Host}} port=5432 dbname=app\
        {% if primary.name == 'pg02' %} nonsense=1{% endif %}\n";
    write_template(&world.pgbouncer, databases);
    let words = "line 2: PgBouncer cannot use it: unrecognized connection parameter: nonsense";
    world.until("the template is refused", |state| mentions(&state.render, words)).await;
    assert_eq!((world.file(), world.host().await), (good.clone(), ONE.to_owned()));
    publish(&world.etcd, "pg02", TWO, 7).await;
    world.follow(TWO, hang_limit()).await.unwrap();
    assert_eq!(below_mark(&world.file()), below_mark(&good).replace(ONE, TWO));
    assert_eq!(world.host().await, TWO);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_for_the_new_primary_stays_even_if_pgbouncer_refuses_it() {
    let mut world = world(POLL).await;
    world.moves_to_where_its_file_is_wrong().await;
    world
        .until("the reason is named", |state| {
            mentions(&state.render, "parameter: nonsense") && !state.proven
        })
        .await;
    // Waiting for something not to happen: many passes.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(world.file().contains(TWO), "{}", world.file());
    write_template(&world.pgbouncer, DATABASES);
    world.follow(TWO, hang_limit()).await.unwrap();
    assert_eq!(world.host().await, TWO);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unwritable_file_is_named_and_stays() {
    let mut world = world(POLL).await;
    let good = world.file();
    // Root may write everywhere, but not replace a file by renaming over a directory.
    let aside = world.pgbouncer.dir().join("pgbouncer.ini.pgcm-new");
    fs::create_dir(&aside).unwrap();
    fs::set_permissions(&aside, fs::Permissions::from_mode(0o755)).unwrap();
    set_master(&world.etcd, TWO).await;
    world
        .until("the file is named", |state| {
            mentions(&state.render, "cannot write") && mentions(&state.render, "pgbouncer.ini")
        })
        .await;
    assert_eq!((world.file(), world.host().await), (good, ONE.to_owned()));
    fs::remove_dir(&aside).unwrap();
    world.follow(TWO, hang_limit()).await.unwrap();
}

/// pgbouncer/pgbouncer#498: after PAUSE and a RELOAD with another host, the second new login failed.
#[tokio::test(flavor = "multi_thread")]
async fn clients_and_new_logins_wait_through_a_move_and_land_on_the_new_primary() {
    let postgres = start_postgres().await;
    let mut world = world(POLL).await;
    let databases =
        format!("[databases]\napp = host={{{{.Host}}}} port={} dbname=postgres\n", postgres.port);
    write_template(&world.pgbouncer, &databases);
    set_master(&world.etcd, "127.0.0.1").await;
    world.follow("127.0.0.1", hang_limit()).await.unwrap();
    world.until("the template is in force", |state| state.writes >= 2).await;
    world.follow("127.0.0.1", hang_limit()).await.unwrap();
    let port = world.pgbouncer.port;
    let server = "SELECT host(inet_server_addr())";
    let old = connect(port, "app").await.unwrap();
    assert_eq!(value(&old, server).await, "127.0.0.1");

    let options =
        PauserOptions { adopt_ceiling: hang_limit(), ..pauser_options(&[&world.pgbouncer]) };
    let pauser = pauser_with(options);
    let claim = Claim { attempt: "a".into(), token: 1 };
    pauser.pause(&claim, NEVER / 2, NEVER).await.unwrap();
    let waiting = tokio::spawn(async move { value(&old, server).await });
    let login = |port| async move { value(&connect(port, "app").await.unwrap(), server).await };
    let before = tokio::spawn(login(port));
    set_master(&world.etcd, "127.0.0.2").await;
    world.follow("127.0.0.2", hang_limit()).await.expect("a paused PgBouncer follows too");
    let after = [tokio::spawn(login(port)), tokio::spawn(login(port))];
    // Logins must have reached PgBouncer; that they wait cannot be asked for before 1.25.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let begun = Instant::now();
    pauser.resume(&claim).await.unwrap();
    for query in [waiting, before].into_iter().chain(after) {
        assert_eq!(query.await.unwrap(), "127.0.0.2");
    }
    goal(
        "held clients and logins reach the new primary after the resume",
        begun.elapsed(),
        Duration::from_secs(2),
    );
}
