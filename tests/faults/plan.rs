//! What is done in a round: which fault strikes which node, when, and for how long.

use std::{fmt, ops::Range, time::Duration};

use crate::random::Random;

/// What runs Postgres. Each has its own faults, and needs its own time to notice them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Manager {
    Pacemaker,
    Patroni,
}

/// What can be done to one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    KillPostmaster,
    KillBackend,
    KillWalreceiver,
    KillPacemakerd,
    KillCorosync,
    KillContainer,
    /// SIGSTOP for every process of the node's Postgres, and later SIGCONT.
    StopPostgres,
    StopCorosync,
    /// The whole container is paused, like a virtual machine during a migration.
    PauseContainer,
    /// The node cannot reach the other machines, and they cannot reach it.
    Partition,
    /// The node can send, but receives nothing.
    DropIncoming,
    /// The node can receive, but its packets are lost.
    DropOutgoing,
    CutEtcd,
    CutCorosync,
    CutReplication,
    DiskFull,
    /// Its Postgres continues.
    KillPatroni,
    /// Its Postgres continues, until the watchdog ends it.
    StopPatroni,
    KillEtcd,
    StopEtcd,
    /// Both agents of the node.
    KillPgcm,
    StopPgcm,
}

/// The node that a fault strikes, by its role at the beginning of the round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Primary,
    Sync,
    Other,
}

const ANY: &[Target] = &[Target::Primary, Target::Primary, Target::Sync, Target::Other];
const STANDBYS: &[Target] = &[Target::Sync, Target::Other];
const PRIMARY: &[Target] = &[Target::Primary];

/// Longer than Corosync's token timeout, which is 3.65 s for three nodes.
const LONG: Range<u64> = 5_000..20_000;
/// How long the cluster has to recover by itself before a machine that is off is started.
const AFTER_A_KILL: Range<u64> = 4_000..15_000;
/// Most of these times are longer than Patroni's ttl, which is 20 s in the campaign. Some end just before it.
const AROUND_THE_TTL: Range<u64> = 17_000..30_000;

impl Fault {
    /// A change of these lists changes what each seed means.
    pub(crate) fn all(manager: Manager) -> &'static [Self] {
        match manager {
            Manager::Pacemaker => &Self::WITH_PACEMAKER,
            Manager::Patroni => &Self::WITH_PATRONI,
        }
    }

    const WITH_PACEMAKER: [Self; 16] = [
        Self::KillPostmaster,
        Self::KillBackend,
        Self::KillWalreceiver,
        Self::KillPacemakerd,
        Self::KillCorosync,
        Self::KillContainer,
        Self::StopPostgres,
        Self::StopCorosync,
        Self::PauseContainer,
        Self::Partition,
        Self::DropIncoming,
        Self::DropOutgoing,
        Self::CutEtcd,
        Self::CutCorosync,
        Self::CutReplication,
        Self::DiskFull,
    ];

    const WITH_PATRONI: [Self; 18] = [
        Self::KillPostmaster,
        Self::KillBackend,
        Self::KillWalreceiver,
        Self::KillPatroni,
        Self::KillEtcd,
        Self::KillPgcm,
        Self::KillContainer,
        Self::StopPostgres,
        Self::StopPatroni,
        Self::StopEtcd,
        Self::StopPgcm,
        Self::PauseContainer,
        Self::Partition,
        Self::DropIncoming,
        Self::DropOutgoing,
        Self::CutEtcd,
        Self::CutReplication,
        Self::DiskFull,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::KillPostmaster => "kill-postmaster",
            Self::KillBackend => "kill-backend",
            Self::KillWalreceiver => "kill-walreceiver",
            Self::KillPacemakerd => "kill-pacemakerd",
            Self::KillCorosync => "kill-corosync",
            Self::KillContainer => "kill-container",
            Self::StopPostgres => "stop-postgres",
            Self::StopCorosync => "stop-corosync",
            Self::PauseContainer => "pause-container",
            Self::Partition => "partition",
            Self::DropIncoming => "drop-incoming",
            Self::DropOutgoing => "drop-outgoing",
            Self::CutEtcd => "cut-etcd",
            Self::CutCorosync => "cut-corosync",
            Self::CutReplication => "cut-replication",
            Self::DiskFull => "disk-full",
            Self::KillPatroni => "kill-patroni",
            Self::StopPatroni => "stop-patroni",
            Self::KillEtcd => "kill-etcd",
            Self::StopEtcd => "stop-etcd",
            Self::KillPgcm => "kill-pgcm",
            Self::StopPgcm => "stop-pgcm",
        }
    }

    fn targets(self) -> &'static [Target] {
        match self {
            Self::KillWalreceiver | Self::CutReplication => STANDBYS,
            Self::KillBackend => PRIMARY,
            _ => ANY,
        }
    }

    /// Whether Patroni replaces a leader with this fault only when its ttl is over.
    pub(crate) fn needs_the_ttl(self) -> bool {
        matches!(
            self,
            Self::KillContainer
                | Self::StopPatroni
                | Self::PauseContainer
                | Self::Partition
                | Self::DropIncoming
                | Self::DropOutgoing
        )
    }

    /// Whether etcd may have to elect a new leader after this fault, and answers nobody meanwhile.
    pub(crate) fn may_silence_etcd(self) -> bool {
        matches!(
            self,
            Self::KillEtcd
                | Self::StopEtcd
                | Self::CutEtcd
                | Self::KillContainer
                | Self::PauseContainer
                | Self::Partition
                | Self::DropIncoming
                | Self::DropOutgoing
        )
    }

    /// The longest time in which no client may be able to commit. The playground on two cores needs half of
    /// it. docs/concepts/benchmarks.md#faults has the numbers.
    pub(crate) fn outage(self, hold: Duration, manager: Manager) -> Duration {
        let seconds = Duration::from_secs;
        let has_patroni = manager == Manager::Patroni;
        match self {
            _ if has_patroni && self.needs_the_ttl() => seconds(40),
            // Patroni starts a primary that has crashed again, for five minutes, and promotes no other node.
            Self::DiskFull if has_patroni => hold + seconds(20),
            Self::KillPostmaster if has_patroni => seconds(15),
            Self::KillBackend
            | Self::KillWalreceiver
            | Self::KillPacemakerd
            | Self::KillPatroni
            | Self::KillEtcd
            | Self::KillPgcm
            | Self::StopEtcd
            | Self::StopPgcm
            | Self::CutEtcd => seconds(6),
            Self::KillPostmaster => seconds(8),
            // A busy server is not dead, so no other node is promoted.
            Self::StopPostgres => hold + seconds(8),
            Self::KillCorosync
            | Self::KillContainer
            | Self::StopCorosync
            | Self::StopPatroni
            | Self::PauseContainer
            | Self::Partition
            | Self::DropIncoming
            | Self::DropOutgoing
            | Self::CutCorosync
            | Self::CutReplication
            | Self::DiskFull => seconds(20),
        }
    }

    pub(crate) fn holds(self, manager: Manager) -> Range<u64> {
        let has_patroni = manager == Manager::Patroni;
        match self {
            _ if has_patroni && (self.needs_the_ttl() || self == Self::CutEtcd) => AROUND_THE_TTL,
            Self::KillPostmaster
            | Self::KillBackend
            | Self::KillWalreceiver
            | Self::KillPacemakerd
            | Self::KillCorosync
            | Self::KillPatroni
            | Self::KillEtcd
            | Self::KillPgcm
            | Self::KillContainer => AFTER_A_KILL,
            _ => LONG,
        }
    }
}

/// One fault on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Strike {
    pub(crate) fault: Fault,
    pub(crate) target: Target,
    /// Time from the fault until it is ended.
    pub(crate) hold: Duration,
}

impl Strike {
    pub(crate) fn draw(fault: Fault, manager: Manager, random: &mut Random) -> Self {
        let target = random.pick(fault.targets());
        Self { fault, target, hold: random.time(&fault.holds(manager)) }
    }
}

impl fmt::Display for Strike {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = match self.target {
            Target::Primary => "the primary",
            Target::Sync => "the sync standby",
            Target::Other => "the other standby",
        };
        write!(f, "{} on {target} for {:.1} s", self.fault.name(), self.hold.as_secs_f64())
    }
}

/// What happens in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plan {
    One(Strike),
    /// `pgcm failover` is stopped at the beginning of `step` until the fault has struck.
    DuringSwitchover {
        step: &'static str,
        strike: Strike,
    },
    /// The second fault strikes while the cluster still recovers from the first.
    TwoInARow {
        first: Strike,
        pause: Duration,
        second: Strike,
    },
    /// The sync standby is disconnected from the primary. As soon as commits continue without it, the primary
    /// is killed. The standby lacks those commits, so its promotion would lose them.
    StaleStandby {
        after: Duration,
        hold: Duration,
    },
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(strike) => write!(f, "{strike}"),
            Self::DuringSwitchover { step, strike } => {
                write!(f, "{strike}, in the step {step} of a switchover")
            }
            Self::TwoInARow { first, pause, second } => {
                write!(f, "{first}, {} ms later {second}", pause.as_millis())
            }
            Self::StaleStandby { after, .. } => write!(
                f,
                "replication to the sync standby cut; {} ms after commits flow again the primary dies",
                after.as_millis()
            ),
        }
    }
}

/// Time until a machine that is off has been started and has joined the others.
const REBOOT: Duration = Duration::from_secs(45);

impl Plan {
    /// The longest time in which no client may be able to commit.
    pub(crate) fn outage(self, manager: Manager) -> Duration {
        let alone = |strike: Strike| strike.fault.outage(strike.hold, manager);
        match self {
            Self::One(strike) => alone(strike),
            // If a new primary dies before it has a standby, the cluster waits for it (docs/limits.md).
            Self::DuringSwitchover { strike, .. } => alone(strike) + strike.hold + REBOOT,
            // Two of three nodes may be down. Then there is no quorum until one returns.
            Self::TwoInARow { first, pause, second } => {
                alone(first) + first.hold + pause + alone(second) + second.hold + REBOOT
            }
            // Commits continue two seconds before Patroni would promote the other standby. If the primary dies in
            // between, the cluster waits for it.
            Self::StaleStandby { hold, .. } if manager == Manager::Patroni => hold + REBOOT,
            Self::StaleStandby { .. } => Fault::KillContainer.outage(Duration::ZERO, manager),
        }
    }
}
