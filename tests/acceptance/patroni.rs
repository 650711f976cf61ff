//! What is different with Patroni (`CLUSTER=patroni`). The tests in [`planned`](crate::planned) run there too.

mod hook;
mod prepared;
mod remote;

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::{
    CLIENTS,
    checks::{Case, walk},
    docker::{
        cluster::{Cluster, MACHINES, NODES},
        load::Load,
    },
    interruptions::{CONNECT, CUT_OFF, for_a_while},
    median, rounds,
};

const CASES: &[Case] = &[
    Case {
        at: "PRIMARY",
        provoke: "curl -sf -X PATCH localhost:8008/config -d '{\"pause\": true}'",
        put_back: "curl -sf -X PATCH localhost:8008/config -d '{\"pause\": null}'",
        args: &[],
        found: &[("maintenance", "refuse", &["maintenance mode", "patronictl -c FILE resume"])],
    },
    Case {
        at: "OTHER",
        provoke: "printf 'tags:\\n  nofailover: true\\n' >> /etc/patroni/config.yml; systemctl reload patroni",
        put_back: "sed -i '/^tags:/,$d' /etc/patroni/config.yml; systemctl reload patroni",
        args: &["--target", "OTHER"],
        found: &[("target", "refuse", &["tag nofailover", "OTHER"])],
    },
    Case {
        at: "PRIMARY",
        provoke: "curl -sf -X PATCH localhost:8008/config \
                  -d '{\"postgresql\": {\"parameters\": {\"max_connections\": 210}}}'",
        put_back: "curl -sf -X PATCH localhost:8008/config \
                   -d '{\"postgresql\": {\"parameters\": {\"max_connections\": 200}}}'",
        args: &[],
        found: &[("pending-restart", "warn", &["need a restart", "patronictl -c FILE restart"])],
    },
    Case {
        at: "PRIMARY",
        provoke: "true",
        put_back: "true",
        args: &[],
        found: &[("failsafe-mode", "warn", &["failsafe_mode", "patronictl -c FILE edit-config"])],
    },
    Case {
        at: "PRIMARY",
        provoke: "iptables -I INPUT -p tcp --dport 8008 -j REJECT",
        put_back: "iptables -D INPUT -p tcp --dport 8008 -j REJECT",
        args: &[],
        found: &[("patroni", "refuse", &["Patroni's API does not answer at"])],
    },
    Case {
        at: "PRIMARY",
        provoke: "chmod 0555 /run/pgcm",
        put_back: "chmod 0755 /run/pgcm",
        args: &[],
        found: &[("patroni", "refuse", &["cannot write to /run/pgcm", "restart pgcm-supervise"])],
    },
];

#[tokio::test]
async fn what_is_wrong_with_patroni_is_named_with_its_remedy() {
    walk(CASES).await;
}

/// Waits until there are no problems, and the status `is_right`. Returns the status if it never is.
async fn becomes(cluster: &Cluster, is_right: impl Fn(&Value) -> bool) -> Result<(), Value> {
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        let status = cluster.status().await;
        if status["problems"].as_array().is_some_and(Vec::is_empty) && is_right(&status) {
            return Ok(());
        }
        if Instant::now() > until {
            return Err(status);
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

/// The primary does not know such a standby.
#[tokio::test]
async fn a_standby_that_streams_from_another_one_serves_readers_also_after_a_failover() {
    let cluster = Cluster::whole().await;
    let primary = cluster.node_at(&cluster.published_primary().await).await;
    let upstream = cluster.next_primary().await;
    let node = NODES.into_iter().find(|node| *node != primary && *node != upstream).unwrap();
    let tag = format!(
        "printf 'tags:\\n  replicatefrom: {upstream}\\n' >> /etc/patroni/config.yml; systemctl reload patroni"
    );
    cluster.exec(node, &["bash", "-c", &tag]).await.done();
    let serves = |status: &Value| {
        let readers = status["cluster"]["readers"].as_array();
        readers.is_some_and(|readers| readers.iter().any(|reader| reader == node))
    };
    let streams = |status: &Value| {
        status["cluster"]["upstreams"][node] == upstream.as_str() && serves(status)
    };
    let before = becomes(&cluster, streams).await;
    let moved = cluster.exec("app01", &["pgcm", "failover"]).await;
    let after = becomes(&cluster, serves).await;
    let untag = "sed -i '/^tags:/,$d' /etc/patroni/config.yml; systemctl reload patroni";
    cluster.exec(node, &["bash", "-c", untag]).await.done();
    cluster.becomes_whole(Duration::from_secs(60)).await;
    assert_eq!(before, Ok(()));
    assert_eq!(moved.status, 0, "{moved}");
    assert_eq!(after, Ok(()));
}

/// Milliseconds since 1970, from the last line with these words in the log of Postgres.
async fn last_logged(cluster: &Cluster, node: &str, words: &str) -> u64 {
    let script = format!(
        "date -d \"$(grep '{words}' /var/log/postgresql/postgresql.log | tail -n 1 | cut -d' ' -f1-3)\" +%s%3N"
    );
    cluster.exec(node, &["bash", "-c", &script]).await.done().trim().parse().unwrap()
}

/// The usual clients. PGCM_CLIENTS=200 starts so many instead, of which each commits four times a second.
async fn start_load(cluster: &Cluster) -> Load {
    let many = std::env::var("PGCM_CLIENTS").ok().and_then(|count| count.parse().ok());
    match many {
        Some(count) => Load::start_paced(cluster, count, Duration::from_millis(250)).await,
        None => Load::start(cluster, CLIENTS).await,
    }
}

/// Planned failovers under load. Returns the median of the longest waits.
async fn failovers(cluster: &Cluster, what: &str) -> Duration {
    let mut waits = Vec::new();
    for _ in 0..rounds() {
        cluster.becomes_whole(Duration::from_secs(60)).await;
        let load = start_load(cluster).await;
        load.flows_again(Duration::from_secs(20)).await;
        let moved = cluster.exec("app01", &["pgcm", "failover", "--output", "json"]).await;
        let seen = load.stop().await;
        println!("{what}: {seen}");
        assert_eq!(moved.status, 0, "{moved}");
        let report: Value = serde_json::from_str(&moved.stdout).unwrap();
        // The report has the time until Patroni would promote it, two seconds later.
        let new = report["new_primary"]["name"].as_str().unwrap();
        let writable = last_logged(cluster, new, "ready to accept connections").await;
        let synchronous = last_logged(cluster, new, "is now a synchronous standby").await;
        println!(
            "commits wait for a standby again after {} ms",
            synchronous.saturating_sub(writable)
        );
        assert!(seen.errors.is_empty(), "{:?}", seen.errors);
        assert_eq!(seen.lost(cluster).await, 0, "{seen}");
        waits.push(seen.longest_wait);
    }
    median(waits)
}

/// Sets what all members of Patroni run before they stop Postgres.
pub(crate) async fn run_before_stop(cluster: &Cluster, command: &str) {
    let change = format!("{{\"postgresql\": {{\"before_stop\": \"{command}\"}}}}");
    let patch = format!("curl -sf -X PATCH localhost:8008/config -d '{change}'");
    cluster.exec("pg01", &["sh", "-c", &patch]).await.done();
}

/// What a leader is cut off from. In the second case clients still reach its Postgres.
const CUTS: [(&str, &str); 2] = [
    ("everything", CUT_OFF),
    (
        "etcd",
        "for chain in INPUT OUTPUT; do for way in --dport --sport; do
            iptables -w 10 -A $chain -p tcp $way 2379:2380 -j DROP || exit
        done; done",
    ),
];

/// Longer than Patroni's `ttl`, 30 s by default, and the time that a new leader needs.
const CUT_FOR: Duration = Duration::from_secs(75);

#[tokio::test]
async fn a_leader_that_is_cut_off_gets_no_client_back() {
    for (what, cut) in CUTS {
        let cluster = Cluster::whole().await;
        let address = cluster.published_primary().await;
        let old = cluster.node_at(&address).await;
        let load = Load::start(&cluster, CLIENTS).await;
        load.flows().await;
        for_a_while(&cluster, old, CUT_FOR, cut, CONNECT).await;
        let until = Instant::now() + CUT_FOR;
        while cluster.published_primary().await == address {
            assert!(Instant::now() < until, "{old} is cut off from {what}, and still the primary");
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        load.flows_again(Duration::from_secs(20)).await;
        let during = load.stop().await;
        let new = cluster.published_primary().await;
        // The old leader accepts no writes, so these clients would get an error there.
        let load = Load::start(&cluster, CLIENTS).await;
        load.flows().await;
        cluster.becomes_whole(CUT_FOR + Duration::from_secs(120)).await;
        let after = load.stop().await;
        println!("{old} was cut off from {what}: {during}; when it came back: {after}");
        assert!(after.errors.is_empty(), "{:?}", after.errors);
        assert_eq!(cluster.published_primary().await, new);
        assert_eq!((during.lost(&cluster).await, after.lost(&cluster).await), (0, 0));
        assert_eq!(cluster.differs(Duration::from_secs(20)).await, None);
    }
}

/// Milliseconds since 1970, from the first JSON log line with `event` that came after `since`.
async fn first_event(cluster: &Cluster, machine: &str, unit: &str, event: &str, since: u64) -> u64 {
    let script = format!("journalctl -u {unit} -o cat --since=@{}", since / 1000);
    let text = cluster.exec(machine, &["sh", "-c", &script]).await.done();
    let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let mut times = lines.filter(|line| line["event"] == event).filter_map(|line| {
        let at = humantime::parse_rfc3339(line["ts"].as_str()?).ok()?;
        u64::try_from(at.duration_since(std::time::UNIX_EPOCH).ok()?.as_millis()).ok()
    });
    times.find(|at| *at > since).unwrap_or_else(|| panic!("{machine} did not log {event}:\n{text}"))
}

#[tokio::test]
async fn every_pgbouncer_follows_within_a_second_when_the_leader_dies() {
    let cluster = Cluster::whole().await;
    let primary = cluster.node_at(&cluster.published_primary().await).await;
    let load = Load::start(&cluster, CLIENTS).await;
    load.flows().await;
    let (begun, killed) = (Instant::now(), pgcm_system::clock::unix_ms());
    cluster.kill(primary).await.done();
    // Patroni waits for its ttl, 30 s by default.
    load.flows_again(Duration::from_secs(60)).await;
    println!("{primary} killed: nobody commits for {:?}", begun.elapsed());
    let seen = load.stop().await;
    assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
    let new = cluster.node_at(&cluster.published_primary().await).await;
    let writable = last_logged(&cluster, new, "ready to accept connections").await;
    let mut times = Vec::new();
    for machine in MACHINES.into_iter().filter(|machine| *machine != primary) {
        let event = "proxy.follow.prove";
        let follows = first_event(&cluster, machine, "pgcm-proxy", event, killed).await;
        times.push((machine, follows.saturating_sub(writable)));
    }
    println!("ms until they follow {new}, after it accepted writes: {times:?}");
    cluster.start(primary).await;
    cluster.becomes_whole(Duration::from_secs(120)).await;
    assert_eq!(cluster.differs(Duration::from_secs(20)).await, None);
    assert!(times.iter().all(|(_, after)| *after < 1000), "{times:?}");
}
