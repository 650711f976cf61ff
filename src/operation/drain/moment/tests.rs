use pgcm_system::span::millis;

use super::*;
use crate::operation::drain::activity::Database;

const WAIT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);

fn planner() -> Planner {
    Planner::new(WAIT, 25 * SECOND)
}

fn open(pid: i32, database: &str, application: &str, age: Duration) -> Session {
    let (database, application) = (database.to_owned(), application.to_owned());
    Session { pid, database, application, transaction_ms: Some(millis(age)), ..Session::default() }
}

/// Ordinary clients work in `app` all the time. In `batch` no transaction ends.
fn clients(now: Duration, open: Vec<Session>) -> ClientActivity {
    let database = |transactions| Database {
        transactions,
        is_at_primary: true,
        agents: vec!["app01".to_owned()],
        ..Database::default()
    };
    let databases = [("app".to_owned(), database(millis(now))), ("batch".to_owned(), database(7))];
    ClientActivity {
        open,
        databases: databases.into(),
        wait_limit: Some(60 * SECOND),
        ..ClientActivity::default()
    }
}

/// A job in `app` runs transactions of these `lengths` back to back, and the first is `begun` already. Returns when a try
/// succeeds, and how many have failed.
fn beside_a_job(lengths: &[u64], begun: u64) -> Option<(Duration, u32)> {
    let (mut planner, mut now) = (planner(), Duration::ZERO);
    while now < 120 * SECOND {
        let mut age = millis(now) + begun;
        let mut cycle = lengths.iter().cycle();
        let length = loop {
            match *cycle.next()? {
                length if age >= length => age -= length,
                length => break length,
            }
        };
        planner.see(now, clients(now, vec![open(1, "app", "job", Duration::from_millis(age))]));
        match planner.next_try() {
            Some(at) if at <= now && length - age < millis(WAIT) => {
                return Some((now, planner.failures));
            }
            Some(at) if at <= now => {
                now += WAIT;
                planner.fail(now, Vec::new());
            }
            _ => now += POLL_INTERVAL,
        }
    }
    None
}

#[test]
fn a_regular_job_is_caught_at_the_end_of_its_second_transaction() {
    for length in [400, 1_000, 4_000, 10_000, 50_000] {
        for begun in (160..length).step_by(usize::try_from(length / 13).unwrap_or(1)) {
            let (at, failures) = beside_a_job(&[length], begun).expect("it is caught");
            assert!(
                millis(at) <= 2 * length && failures == 0,
                "{length} {begun}: {at:?} {failures}"
            );
        }
    }
}

#[test]
fn an_irregular_job_is_caught_too() {
    for lengths in [
        &[4_000, 6_100, 5_200, 3_300, 7_000][..],
        &[200, 9_000],
        &[3_000, 3_400, 3_900, 4_500, 5_200],
    ] {
        for begun in (0..3_000).step_by(170) {
            assert!(beside_a_job(lengths, begun).is_some(), "{lengths:?} {begun}");
        }
    }
}

#[test]
fn a_slow_ordinary_transaction_with_the_names_of_the_job_causes_no_early_try() {
    let mut planner = planner();
    for (now, age) in [(0, Some(200)), (1, None), (5, Some(4_000)), (6, None), (8, Some(1_500))] {
        let long = age.map(|it| open(1, "app", "", Duration::from_millis(it)));
        planner.see(now * SECOND, clients(now * SECOND, Vec::from_iter(long)));
    }
    assert!(planner.next_try() > Some(10 * SECOND), "{planner:?}");
}

#[test]
fn nobody_is_held_for_a_transaction_that_never_ends() {
    let mut planner = planner();
    for second in 0..120 {
        let now = second * SECOND;
        planner.see(now, clients(now, vec![open(1, "app", "psql", now + SECOND)]));
        assert_eq!((planner.next_try(), planner.jobs.held()), (None, Vec::new()));
        assert_eq!(planner.could_help(5 * SECOND), second < 4);
    }
}

/// Two jobs in `batch`, which is held. One has ended its transaction.
fn with_one_job_left() -> Planner {
    let mut planner = planner();
    for now in [0, 1, 2].map(|it| it * SECOND) {
        let jobs = [1, 2].map(|pid| open(pid, "batch", "job", now + 9 * SECOND));
        planner.see(now, clients(now, jobs.to_vec()));
    }
    assert_eq!(planner.jobs.held(), ["batch"]);
    see_waiting(&mut planner, &[("job", SECOND)]);
    assert_eq!((planner.next_try(), planner.jobs.held()), (None, vec!["batch".to_owned()]));
    planner
}

fn see_waiting(planner: &mut Planner, waiting: &[(&str, Duration)]) {
    let now = planner.now + POLL_INTERVAL;
    let waiting =
        waiting.iter().map(|(application, wait)| open(0, "batch", application, *wait)).collect();
    planner.see(
        now,
        ClientActivity { waiting, ..clients(now, vec![open(2, "batch", "job", now + 9 * SECOND)]) },
    );
}

#[test]
fn a_database_of_jobs_is_held_until_the_last_one_has_ended() {
    let (mut planner, now) = (with_one_job_left(), 20 * SECOND);
    planner.see(now, clients(now, Vec::new()));
    assert_eq!((planner.next_try(), planner.jobs.held()), (Some(now), vec!["batch".to_owned()]));
}

#[test]
fn it_is_resumed_if_somebody_else_waits_or_a_job_could_get_an_error() {
    for waiting in [
        &[("shop", POLL_INTERVAL)][..],
        &[("job", SECOND), ("job", POLL_INTERVAL)],
        &[("job", 35 * SECOND)],
    ] {
        let mut planner = with_one_job_left();
        see_waiting(&mut planner, waiting);
        assert_eq!(planner.jobs.held(), [""; 0], "{waiting:?}");
    }
}

#[test]
fn a_client_that_comes_long_after_a_job_has_ended_is_not_taken_for_it() {
    let mut planner = with_one_job_left();
    planner.now += 5 * SECOND;
    see_waiting(&mut planner, &[("job", 6 * SECOND)]);
    assert_eq!(planner.jobs.held(), ["batch"]);
    see_waiting(&mut planner, &[("job", POLL_INTERVAL)]);
    assert_eq!(planner.jobs.held(), [""; 0]);
}

#[test]
fn the_databases_whose_transactions_need_others_are_drained_first() {
    let (mut planner, mut seen) = (planner(), clients(SECOND, Vec::new()));
    let first = |planner: &Planner| planner.first().remove("app01").unwrap_or_default();
    planner.see(SECOND, seen.clone());
    assert_eq!(first(&planner), [""; 0], "all are at the primary");
    planner.fail(SECOND, vec![open(1, "batch", "", WAIT)]);
    assert_eq!(first(&planner), ["batch"]);
    planner.stuck.clear();
    seen.databases.entry("batch".to_owned()).or_default().is_at_primary = false;
    planner.see(SECOND, seen);
    assert_eq!(first(&planner), ["app"]);
}

#[test]
fn after_a_transaction_stood_still_those_of_its_kind_are_avoided() {
    let idle = |application| Session {
        state: "idle in transaction".to_owned(),
        ..open(1, "app", application, POLL_INTERVAL)
    };
    let mut planner = planner();
    let with = |one| clients(SECOND, vec![one]);
    assert!(!planner.is_risky(&with(idle("spring"))));
    planner.fail(SECOND, vec![idle("spring")]);
    let risks = [idle("spring"), idle("shop"), open(1, "app", "spring", POLL_INTERVAL)]
        .map(|it| planner.is_risky(&with(it)));
    assert_eq!(risks, [true, false, false]);
}

#[test]
fn after_a_failed_try_the_next_waits_for_the_pools_to_stop_growing_but_not_for_ever() {
    let next_try = |growth: Duration| {
        let (mut planner, mut now) = (planner(), SECOND);
        planner.fail(now, Vec::new());
        while planner.next_try() > Some(now) {
            now += POLL_INTERVAL;
            let servers = millis(growth.min(now - SECOND));
            planner.see(now, ClientActivity { servers, ..clients(now, Vec::new()) });
        }
        now - SECOND
    };
    assert!(next_try(Duration::ZERO) < 2 * WAIT);
    assert_eq!(next_try(SECOND), SECOND + CALM);
    assert!((REFILL..=REFILL + CALM).contains(&next_try(60 * SECOND)));
}

#[test]
fn unused_pgbouncers_of_nodes_pause_with_the_others_also_after_a_failed_try() {
    let mut planner = planner();
    planner.see(SECOND, clients(SECOND, Vec::new()));
    planner.fail(SECOND, Vec::new());
    planner.see(2 * SECOND, ClientActivity::default());
    let options = DrainOptions {
        timeout: 60 * SECOND,
        budget: None,
        pause_timeout: 5 * SECOND,
        insists: false,
        disconnectable: Vec::new(),
        has_short_wait_limit: false,
    };
    let at_once = |on_nodes: &[&str], is_repeatable| {
        planner.pause_try(&options, on_nodes, is_repeatable).is_unchained
    };
    assert!(at_once(&["pg01", "pg02"], true));
    assert!(!at_once(&["pg01", "app01"], true), "it has had a client");
    assert!(!at_once(&["pg01", "pg02"], false), "the last try takes no risk");
}
