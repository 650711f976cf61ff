//! What is struck during a failover, how it is struck, and what that may cost clients.

use std::time::Duration;

use pgcm_testing::eventually;
use serde_json::Value;

use crate::{
    docker::{
        cluster::{Cluster, NODES, has_patroni},
        held::HeldFailover,
    },
    firewall::CONNECT,
};

const EXPIRY: Duration = Duration::from_secs(8);
/// Beyond the lease of ten seconds.
const FREEZE: Duration = Duration::from_secs(12);
/// What clients may wait beyond the expiry where nothing but a process of pgcm's was struck.
const SLACK: Duration = Duration::from_secs(3);
/// Until a node is declared lost, fenced, and another one promoted and published.
const NODE_LOST: Duration = Duration::from_secs(45);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Victim {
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
pub(super) enum Part {
    PrimarySupervise,
    TargetSupervise,
    Proxy,
    /// That of the leader. Its whole machine is cut off.
    Patroni,
    EtcdLeader,
}

pub(super) const VICTIMS: [(&str, Victim); 22] = [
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
    pub(super) fn exists(self) -> bool {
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
    pub(super) fn breaks_connections(self) -> bool {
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
    pub(super) fn may_delay_patroni(self) -> bool {
        matches!(self, Self::Freeze(Part::EtcdLeader) | Self::Cut(Part::EtcdLeader | Part::Patroni))
    }

    /// Whether etcd does not answer the failover for some seconds.
    pub(super) fn silences_etcd(self, at: &Machines) -> bool {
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
    pub(super) fn goal(self) -> Duration {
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
    pub(super) fn lasts(self) -> Duration {
        match self {
            Self::CutCoordinator | Self::Freeze(_) | Self::Cut(_) => FREEZE + SLACK,
            _ => Duration::ZERO,
        }
    }
}

/// Who has which part, found before the failover begins: later there is no time.
pub(super) struct Machines {
    pub(super) primary: String,
    target: String,
    /// Where Patroni's leader is at the step.
    leader: String,
    etcd_leader: &'static str,
}

impl Machines {
    pub(super) async fn at(cluster: &Cluster, step: &str) -> Self {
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

pub(super) async fn strike(
    cluster: &Cluster,
    failover: &HeldFailover<'_>,
    victim: Victim,
    at: &Machines,
) {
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

/// Runs `begin` on `machine`, and `end` after `time`, even if the test has ended by then. Returns after `begin`.
async fn for_a_while(cluster: &Cluster, machine: &str, time: Duration, begin: &str, end: &str) {
    let script = format!(
        "{begin} && {{ setsid sh -c 'sleep {}; {end}' < /dev/null > /dev/null 2>&1 & }}",
        time.as_secs()
    );
    cluster.shell(machine, &script).await;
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
