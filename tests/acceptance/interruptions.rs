//! A failover on a real cluster, and what it needs, interrupted in its course: a table of victims, each
//! struck at a step. `tests/interruptions` has the finer places, without Pacemaker.
//!
//! `make interruptions` runs all rows, `ROWS="kill-dc@migrate proxy"` those whose names contain a word.

use std::{
    convert::Infallible,
    time::{Duration, Instant},
};

use pgcm_testing::{eventually, eventually_within, goal};
use serde_json::Value;

use crate::{
    docker::{
        cluster::{Cluster, NODES, RECOVERY, has_patroni},
        held::HeldFailover,
        state::REFUSED,
    },
    flowing_paced_load,
    patroni::run_before_stop,
};

const EXPIRY: Duration = Duration::from_secs(8);
/// Beyond the lease of ten seconds.
const FREEZE: Duration = Duration::from_secs(12);
/// What clients may wait beyond the expiry where nothing but a process of pgcm's was struck.
const SLACK: Duration = Duration::from_secs(3);
/// Until a node is declared lost, fenced, and another one promoted and published.
const NODE_LOST: Duration = Duration::from_secs(45);
/// A machine that is off is switched on again after so long, as one that boots.
const BOOT: Duration = Duration::from_secs(12);

const STEPS: [&str; 5] = ["pause", "migrate", MOVING, "follow", "resume"];
/// In the middle of `migrate`: Patroni has the request, which nobody can take back, and has not carried it out yet.
const MOVING: &str = "moving";

/// The steps that the lock tells, in their order.
const TOLD: [&str; 6] = ["lock", "prepare", "pause", "migrate", "follow", "resume"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    KillCoordinator,
    TerminateCoordinator,
    FreezeCoordinator,
    KillPrimarySupervise,
    KillTargetSupervise,
    KillProxy,
    KillPgbouncer,
    KillDc,
    KillPatroni,
    KillEtcdLeader,
    KillTargetNode,
    CutCoordinator,
    /// It stands still for a while, and the failover goes on.
    Freeze(Part),
    /// Nobody hears from it for a while.
    Cut(Part),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    PrimarySupervise,
    TargetSupervise,
    Proxy,
    /// That of the leader. Its whole machine is cut off.
    Patroni,
    EtcdLeader,
}

const VICTIMS: [(&str, Victim); 22] = [
    ("kill-coordinator", Victim::KillCoordinator),
    ("terminate-coordinator", Victim::TerminateCoordinator),
    ("freeze-coordinator", Victim::FreezeCoordinator),
    ("kill-primary-supervise", Victim::KillPrimarySupervise),
    ("kill-target-supervise", Victim::KillTargetSupervise),
    ("kill-proxy", Victim::KillProxy),
    ("kill-pgbouncer", Victim::KillPgbouncer),
    ("kill-dc", Victim::KillDc),
    ("kill-patroni", Victim::KillPatroni),
    ("freeze-patroni", Victim::Freeze(Part::Patroni)),
    ("cut-patroni", Victim::Cut(Part::Patroni)),
    ("kill-etcd-leader", Victim::KillEtcdLeader),
    ("freeze-etcd-leader", Victim::Freeze(Part::EtcdLeader)),
    ("cut-etcd-leader", Victim::Cut(Part::EtcdLeader)),
    ("kill-target-node", Victim::KillTargetNode),
    ("cut-coordinator", Victim::CutCoordinator),
    ("freeze-primary-supervise", Victim::Freeze(Part::PrimarySupervise)),
    ("cut-primary-supervise", Victim::Cut(Part::PrimarySupervise)),
    ("freeze-target-supervise", Victim::Freeze(Part::TargetSupervise)),
    ("cut-target-supervise", Victim::Cut(Part::TargetSupervise)),
    ("freeze-proxy", Victim::Freeze(Part::Proxy)),
    ("cut-proxy", Victim::Cut(Part::Proxy)),
];

impl Victim {
    /// Whether a cluster of this kind has it. `tests/interruptions` freezes and cuts off the same without Pacemaker.
    fn exists(self) -> bool {
        match self {
            Self::KillDc => !has_patroni(),
            Self::KillPatroni | Self::CutCoordinator | Self::Freeze(_) | Self::Cut(_) => {
                has_patroni()
            }
            _ => true,
        }
    }

    /// Whether clients may see more than a wait. If etcd makes Patroni late, it moves the primary after the pause. If the
    /// new primary's supervise is silent, nobody publishes it before the pause ends.
    fn breaks_connections(self) -> bool {
        use Part::{EtcdLeader, Patroni, TargetSupervise};
        use Victim::{Cut, Freeze, KillDc, KillPatroni, KillPgbouncer, KillTargetNode};
        matches!(
            self,
            KillPgbouncer
                | KillDc
                | KillPatroni
                | KillTargetNode
                | Freeze(Patroni | EtcdLeader | TargetSupervise)
                | Cut(Patroni | EtcdLeader)
        )
    }

    /// Whether etcd may store Patroni's request to switch over long after Patroni has reported that as failed.
    fn may_delay_patroni(self) -> bool {
        matches!(self, Self::Freeze(Part::EtcdLeader) | Self::Cut(Part::EtcdLeader | Part::Patroni))
    }

    /// Whether etcd does not answer the failover for some seconds.
    fn silences_etcd(self, at: &Machines) -> bool {
        match self {
            Self::KillEtcdLeader
            | Self::CutCoordinator
            | Self::Freeze(Part::EtcdLeader)
            | Self::Cut(Part::EtcdLeader) => true,
            Self::KillTargetNode => at.target == at.etcd_leader,
            Self::Cut(Part::Patroni) => at.leader == at.etcd_leader,
            _ => false,
        }
    }

    /// The goal for the time in which nobody commits.
    fn goal(self) -> Duration {
        match self {
            Self::KillDc
            | Self::KillPatroni
            | Self::KillTargetNode
            | Self::Freeze(Part::Patroni)
            | Self::Cut(Part::Patroni)
            // Patroni waits for the answers of a silent etcd member, and may have stopped the old primary already.
            | Self::Freeze(Part::EtcdLeader)
            | Self::Cut(Part::EtcdLeader) => NODE_LOST,
            // Only the proxy itself can end the pause, and only that supervise publishes the new primary.
            Self::Freeze(Part::Proxy | Part::TargetSupervise) => FREEZE + SLACK,
            _ => EXPIRY + SLACK,
        }
    }

    /// After this time it is as before, unless it must be started again.
    fn lasts(self) -> Duration {
        match self {
            Self::CutCoordinator | Self::Freeze(_) | Self::Cut(_) => FREEZE + SLACK,
            _ => Duration::ZERO,
        }
    }
}

/// Who has which part, found before the failover begins: later there is no time.
struct Machines {
    primary: String,
    target: String,
    /// Where Patroni's leader is at the step.
    leader: String,
    etcd_leader: &'static str,
}

impl Machines {
    async fn at(cluster: &Cluster, step: &str) -> Self {
        let primary = cluster.primary().await.to_owned();
        let target = cluster.next_primary().await;
        let has_moved = ["follow", "resume"].contains(&step);
        let leader = if has_moved { target.clone() } else { primary.clone() };
        Self { primary, target, leader, etcd_leader: etcd_leader(cluster).await }
    }

    /// The machine and the service of `part`, and the packets that it is cut off from.
    fn of(&self, part: Part) -> (&str, &'static str, &'static [&'static str]) {
        const SUPERVISE: &[&str] = &["INPUT -p tcp --dport 8080", "OUTPUT -p tcp --sport 8080"];
        const PROXY: &[&str] = &["INPUT -p tcp --dport 8081", "OUTPUT -p tcp --sport 8081"];
        const MACHINE: &[&str] = &["INPUT ! -i lo", "OUTPUT ! -o lo"];
        // Other programs of its machine still reach the other members.
        const ETCD: &[&str] = &[
            "INPUT -p tcp --dport 2379:2380",
            "INPUT -p tcp --sport 2380",
            "OUTPUT -p tcp --dport 2380",
            "OUTPUT -p tcp --sport 2379:2380",
        ];
        match part {
            Part::PrimarySupervise => (self.primary.as_str(), "pgcm-supervise", SUPERVISE),
            Part::TargetSupervise => (self.target.as_str(), "pgcm-supervise", SUPERVISE),
            Part::Proxy => ("app01", "pgcm-proxy", PROXY),
            Part::Patroni => (self.leader.as_str(), "patroni", MACHINE),
            Part::EtcdLeader => (self.etcd_leader, "etcd", ETCD),
        }
    }
}

#[tokio::test]
#[ignore = "takes a while; run by `make interruptions`"]
async fn interrupting_what_a_failover_needs_costs_clients_only_time() {
    let asked = std::env::var("ROWS").unwrap_or_default();
    let words = if asked.is_empty() { "all" } else { &asked };
    let mut rows = 0;
    for (name, victim) in VICTIMS.into_iter().filter(|(_, victim)| victim.exists()) {
        for step in STEPS.into_iter().filter(|step| *step != MOVING || has_patroni()) {
            let row = format!("{name}@{step}");
            if words == "all" || words.split_whitespace().any(|word| row.contains(word)) {
                interrupt(&row, victim, step).await;
                rows += 1;
            }
        }
    }
    assert!(rows > 0, "no row is called any of: {words}");
}

async fn interrupt(row: &str, victim: Victim, step: &str) {
    let cluster = Cluster::whole().await;
    if has_patroni() {
        // Otherwise the move would often have ended before the failover is held again.
        let slowly = if step == MOVING { " -- sleep 1" } else { "" };
        run_before_stop(&cluster, &format!("/usr/bin/pgcm before-stop{slowly}")).await;
    }
    let machines = Machines::at(&cluster, step).await;
    // At full speed they would take the processors that everything else here needs.
    let load = flowing_paced_load(&cluster, Duration::from_millis(50)).await;
    // When it is held in `migrate`, the request may be on its way already.
    let held_at = if step == MOVING { "pause" } else { step };
    let failover = hold(&cluster, row, held_at).await;
    if step == MOVING {
        until_requested(&cluster, &failover, &machines.primary).await;
    }
    let begun = failover.step().await;
    let struck = Instant::now();
    strike(&cluster, &failover, victim, &machines).await;
    if victim == Victim::FreezeCoordinator {
        // Clients continue while it still stands still.
        load.flows().await;
    }
    failover.signal("CONT").await;
    let ended_and_flowing = async {
        let ended = failover.ends().await;
        load.flows().await;
        (ended, struck.elapsed())
    };
    // A new primary that dies before it has a standby is waited for (docs/limits.md), and with it the failover
    // waits for its old one.
    let ((code, report), flowing) = tokio::select! {
        done = ended_and_flowing => done,
        never = keep_on(&cluster) => match never {},
    };
    tokio::time::sleep(victim.lasts().saturating_sub(struck.elapsed())).await;
    switch_on(&cluster).await;
    cluster.becomes_whole().await;
    if has_patroni() {
        outlast_late_switchover(&cluster).await;
    }
    let whole = struck.elapsed();
    let seen = load.stop().await;
    println!(
        "{row}: held in {begun}, ended with {code}, flows after {:.1} s, whole after {:.1} s; {seen}",
        flowing.as_secs_f64(),
        whole.as_secs_f64(),
    );
    assert_eq!(seen.lost(&cluster).await, 0, "{row}: {seen}");
    goal(&format!("time without commits after {row}"), seen.longest_gap(), victim.goal());
    if !victim.breaks_connections() {
        assert!(seen.errors.is_empty(), "{row}: {:?}\n{report}", seen.errors);
    }
    cluster.nothing_paused().await;
    cluster.constraints_are_gone().await;
    if has_patroni() {
        nothing_armed(&cluster).await;
    }
    // Without etcd, a failover that has not held anybody yet just ends.
    let may_be_unanswered = step == "pause" && victim.silences_etcd(&machines);
    is_in_history(&cluster, row, victim, &begun, may_be_unanswered).await;
    // Whoever was the DC is being replaced, perhaps.
    cluster.fails_over(&[]).await;
}

/// Waits until Patroni has no request to switch over, and the cluster is whole after that.
async fn outlast_late_switchover(cluster: &Cluster) {
    eventually_within(RECOVERY, "Patroni has no request to switch over", || async {
        let read = cluster.exec("pg01", &["etcdctl", "get", "--prefix", "/service/"]).await;
        // Each key is followed by its value. Patroni leaves an empty object in this one.
        let request = read.stdout.lines().skip_while(|key| !key.ends_with("/failover")).nth(1);
        let is_open = request.is_some_and(|it| it.contains("leader"));
        if read.status == 0 && !is_open { Ok(()) } else { Err(read) }
    })
    .await;
    cluster.becomes_whole().await;
}

/// Makes sure that `pgcm status` tells how the failover ended that was struck in the step `begun`.
async fn is_in_history(
    cluster: &Cluster,
    row: &str,
    victim: Victim,
    begun: &str,
    may_be_unanswered: bool,
) {
    let mut told = cluster.status().await["last_failover"].clone();
    let history = cluster.history().await;
    // A switchover that Patroni carries out late has an entry of its own, after that of the failover.
    if victim.may_delay_patroni()
        && told["holder"].as_str().is_some_and(|it| it.contains("by the cluster manager"))
    {
        println!("{row}: Patroni has switched over late");
        assert_eq!(told["outcome"], "done", "{row}: {told}");
        let changes = history.iter().map(|it| &it["change"]).filter(|it| it["kind"] == "planned");
        let earlier = changes.filter(|it| it["started_at"] != told["started_at"]);
        told = earlier.max_by_key(|it| it["started_at"].as_str()).unwrap().clone();
    }
    let outcome = told["outcome"].as_str().unwrap_or_default();
    let mut changes = history.iter().map(|it| &it["change"]);
    let change = changes.find(|it| it["started_at"] == told["started_at"]);
    let change = change.unwrap_or_else(|| panic!("{row}: {told} is not in {history:#?}"));
    let has_held = change["clients_held_ms"].is_u64();
    assert!(has_held || outcome != "done", "{row}: {change}");
    let known = ["done", "put_back", "needs_hands", "unfinished"].contains(&outcome)
        || (may_be_unanswered && outcome == "unanswered" && !has_held);
    assert!(
        known && told["holder"].as_str().unwrap_or_default().contains("app01"),
        "{row}: {told}"
    );
    if victim == Victim::KillCoordinator {
        // It stood still before it could tell, or in a step that is told only if it lasts.
        let before = TOLD.iter().position(|told| *told == begun).unwrap_or(TOLD.len() - 1);
        let known = TOLD[..=before].iter().any(|known| told["step"] == **known);
        assert!(outcome == "unfinished" && known, "{row}: {told}");
    }
}

/// Begins a failover and holds it at `step`. Tries again after a refusal, which touches nothing: the cluster may still
/// be recovering from the row before.
async fn hold<'a>(cluster: &'a Cluster, row: &str, step: &str) -> HeldFailover<'a> {
    eventually_within(RECOVERY, "no check refuses a failover", || async {
        HeldFailover::at(cluster, step, "8s").await.inspect_err(|(code, report)| {
            assert_eq!(*code, REFUSED, "{row} ended before {step}: {report}");
            println!("{row}: refused, tries again");
        })
    })
    .await
}

/// Lets the failover go on until Patroni has its request, and holds it again.
async fn until_requested(cluster: &Cluster, failover: &HeldFailover<'_>, primary: &str) {
    let request = &format!("/run/pgcm/patroni-request-{primary}-5432");
    // One that Patroni never answered stays there.
    cluster.exec(primary, &["rm", "-f", request.as_str()]).await.done();
    let wait = format!("until [ -e {request} ]; do sleep 0.01; done");
    tokio::join!(cluster.shell(primary, &wait), failover.signal("CONT"));
    failover.signal("STOP").await;
}

async fn strike(cluster: &Cluster, failover: &HeldFailover<'_>, victim: Victim, at: &Machines) {
    let kill = async |machine: &str, unit: &str| {
        let command = ["systemctl", "kill", "--signal", "KILL", unit];
        cluster.exec(machine, &command).await.done();
    };
    match victim {
        Victim::KillCoordinator => failover.signal("KILL").await,
        Victim::TerminateCoordinator => failover.signal("TERM").await,
        Victim::FreezeCoordinator => tokio::time::sleep(FREEZE).await,
        Victim::KillPrimarySupervise => kill(&at.primary, "pgcm-supervise").await,
        Victim::KillTargetSupervise => kill(&at.target, "pgcm-supervise").await,
        Victim::KillProxy => kill("app01", "pgcm-proxy").await,
        Victim::KillPgbouncer => kill("app01", "pgbouncer").await,
        Victim::KillDc => {
            cluster.kill_controller(cluster.dc().await).await;
        }
        // Postgres goes on, and the service starts again as on a node with Restart=always.
        Victim::KillPatroni => {
            let kill = "systemctl kill --kill-whom=main --signal KILL patroni; sleep 2; systemctl start patroni";
            cluster.shell(&at.leader, kill).await;
        }
        Victim::KillEtcdLeader => kill(at.etcd_leader, "etcd").await,
        Victim::KillTargetNode => {
            cluster.kill(&at.target).await.done();
        }
        // It runs as root, and the agents and PgBouncer on its machine do not.
        Victim::CutCoordinator => {
            cut(cluster, "app01", &["OUTPUT ! -o lo -m owner --uid-owner 0"]).await;
        }
        Victim::Freeze(part) => {
            let (machine, unit, _) = at.of(part);
            let send =
                |signal: &str| format!("systemctl kill --kill-whom=main --signal {signal} {unit}");
            for_a_while(cluster, machine, FREEZE, &send("STOP"), &send("CONT")).await;
        }
        Victim::Cut(part) => {
            let (machine, _, packets) = at.of(part);
            cut(cluster, machine, packets).await;
        }
    }
}

/// Drops these packets on `machine` for [`FREEZE`].
async fn cut(cluster: &Cluster, machine: &str, packets: &[&str]) {
    let drop = packets.iter().map(|these| format!("iptables -w 10 -A {these} -j DROP"));
    let drop = drop.collect::<Vec<_>>().join(" && ");
    for_a_while(cluster, machine, FREEZE, &drop, CONNECT).await;
}

/// Cuts a machine off from all others.
pub(crate) const CUT_OFF: &str =
    "iptables -w 10 -A INPUT ! -i lo -j DROP && iptables -w 10 -A OUTPUT ! -o lo -j DROP";
/// Undoes what iptables did.
pub(crate) const CONNECT: &str = "iptables -w 10 -F";

/// Runs `begin` on `machine`, and `end` after `time`, even if the test has ended by then. Returns after `begin`.
async fn for_a_while(cluster: &Cluster, machine: &str, time: Duration, begin: &str, end: &str) {
    let script = format!(
        "{begin} && {{ setsid sh -c 'sleep {}; {end}' < /dev/null > /dev/null 2>&1 & }}",
        time.as_secs()
    );
    cluster.shell(machine, &script).await;
}

/// Makes sure that Patroni's `before_stop` would stop no Postgres now.
async fn nothing_armed(cluster: &Cluster) {
    let ask = "runuser -u postgres -- pgcm before-stop
        runuser -u postgres -- psql -XAtqc 'SELECT 1' postgres";
    cluster.shell_on_nodes(ask).await;
}

async fn etcd_leader(cluster: &Cluster) -> &'static str {
    eventually("etcd has a leader", || async {
        for node in NODES {
            let command = ["etcdctl", "endpoint", "status", "--write-out=json"];
            let said = cluster.exec(node, &command).await.stdout;
            let said: Value = serde_json::from_str(&said).ok()?;
            let status = &said[0]["Status"];
            if status["leader"] == status["header"]["member_id"] {
                return Some(node);
            }
        }
        None
    })
    .await
}

async fn keep_on(cluster: &Cluster) -> Infallible {
    loop {
        switch_on(cluster).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Switches on the machines that are off, those that were fenced as well.
async fn switch_on(cluster: &Cluster) {
    for node in NODES {
        while let Some(off) = cluster.off_for(node).await {
            if off >= BOOT {
                cluster.start(node).await;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}
