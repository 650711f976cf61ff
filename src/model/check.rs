//! The catalogue of checks. Their names are an interface, and each has a section in `docs/reference/checks.md`.

use std::collections::BTreeSet;

use crate::model::Effect;

/// How the findings of a check are treated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quality {
    /// An operator may override it by name. That costs time, or causes errors that the operator accepts. It never loses
    /// a commit, leaves clients paused or on an old primary, or asks for a move that cannot happen.
    Overridable,
    /// The same, but only in a major upgrade. It loses what the finding names.
    UpgradeOverridable,
    /// It names what a move ends or empties. That is shown before the move, and in the history.
    Loss,
    /// It also refuses in the second after a restart or a reload, so a failover looks again.
    Transient,
    /// It refuses if an answer is late, which a busy machine causes too. So a hand-over looks again.
    Late,
    /// It refuses because clients are at work, so a later attempt may succeed.
    Busy,
    /// It concerns only its own node, so it only warns if that node takes no part in the move.
    Local,
    /// Its warning says what a failover would meet now, not that something is wrong.
    Momentary,
}

macro_rules! catalogue {
    ($(#[doc = $doc:literal] $check:ident $name:literal $($quality:ident)* $(=> $effect:ident)?,)*) => {
        /// What was examined. Checks that others depend on come first, and `pgcm doctor` keeps this order.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Check {
            $(#[doc = $doc] $check,)*
            /// A check that only another version of pgcm has.
            Other(String),
        }

        impl Check {
            pub const ALL: &[Self] = &[$(Self::$check,)*];

            pub fn name(&self) -> &str {
                match self {
                    $(Self::$check => $name,)*
                    Self::Other(name) => name,
                }
            }

            /// The check concerns only operations with this effect. `None`: it concerns all.
            pub fn effect(&self) -> Option<Effect> {
                match self {
                    $(Self::$check => None$(.or(Some(Effect::$effect)))?,)*
                    Self::Other(_) => None,
                }
            }

            pub fn is(&self, quality: Quality) -> bool {
                let qualities: &[Quality] = match self {
                    $(Self::$check => &[$(Quality::$quality),*],)*
                    Self::Other(_) => &[],
                };
                qualities.contains(&quality)
            }
        }
    };
}

catalogue! {
    /// Refuses or warns: this machine's settings or files are wrong (`doctor` only).
    Configuration "configuration",
    /// Refuses: the store does not answer, whichever it is (`doctor` only).
    Etcd "etcd",
    /// Refuses if etcd is full, and warns from three quarters on.
    EtcdSpace "etcd-space",
    /// Refuses: a node has no `pgcm supervise`.
    AgentMissing "agent-missing" Transient,
    /// Refuses: a registered agent does not answer.
    AgentHealth "agent-health" Transient Late Local,
    /// Refuses: this side of the cluster has no quorum.
    Quorum "quorum" => Stop,
    /// Refuses: Pacemaker does not answer or is electing its DC, or Postgres is in a group.
    Pacemaker "pacemaker" Late => Stop,
    /// Refuses: Patroni does not answer or obey, or has another request.
    Patroni "patroni" Late Local => Stop,
    /// Refuses: no node is promoted, or several are.
    Primary "primary" => Stop,
    /// Refuses: no primary is published.
    NoPrimary "no-primary",
    /// Refuses for the primary: a Postgres does not answer.
    Postgres "postgres" Late Local => Stop,
    /// Refuses, or warns if only degraded: an agent reports a problem of itself or of what it depends on.
    Health "health" Overridable,
    /// The same about quorum or constraints.
    ClusterHealth "health" Overridable => Stop,
    /// The same about etcd.
    EtcdHealth "health" Overridable Local,
    /// The same about the cluster manager of its node.
    ManagerHealth "health" Overridable Local => Stop,
    /// The same about PgBouncer.
    PgbouncerHealth "health" Overridable,
    /// The same about Postgres.
    PostgresHealth "health" Overridable Local => Stop,
    /// Refuses: a registration is invalid, or another agent answers at its address.
    AgentAddress "agent-address",
    /// Refuses: an agent does not report its findings.
    AgentChecks "agent-checks" Late Local,
    /// Refuses: an agent of a machine that has joined, or of `failover.expected-agents`, is not registered.
    AgentExpected "agent-expected" Overridable Transient,
    /// Refuses: an agent or this pgcm is too old for the other.
    AgentFormat "agent-format",
    /// Refuses: one of `failover.endpoints` is neither supervise nor proxy.
    AgentKind "agent-kind",
    /// Refuses: two machines have the same name.
    AgentName "agent-name",
    /// Refuses if archiving fails or 20 WAL segments wait, because a shutdown waits for them.
    Archive "archive" Overridable => Stop,
    /// Warns: the move ends a dump or a backup.
    Backups "backups" Loss Momentary => Disconnect,
    /// Warns: the failover ends a session that blocks the replay on the target.
    BlockedReplay "blocked-replay" Loss => Promotion,
    /// Warns 30 days before a certificate of pgcm expires, and 14 days before one of Postgres.
    Certificate "certificate",
    /// Warns afterwards: clients left a PgBouncer without an answer, or the pause ended a login of their pool.
    ClientErrors "client-errors",
    /// Refuses if a timeout of PgBouncer is below `pause-expiry`, and warns below twice that.
    ClientLimits "client-limits" Overridable,
    /// Warns: clients get other settings on the target, such as `search_path`.
    ClientSettings "client-settings" => Promotion,
    /// Warns if clocks differ by a second, and refuses if the move constraint could expire too early.
    Clocks "clocks" => Stop,
    /// Refuses for the target: a standby sorts text differently, so its indexes may be corrupt.
    Collations "collations" Overridable => Promotion,
    /// Refuses if a constraint would prevent or reverse the move, and warns if one delays it.
    Constraints "constraints" Overridable => Promotion,
    /// Warns: Corosync notices a lost node after more than 15 s, or less than 1 s, or its `consensus` is too short.
    Corosync "corosync" => Stop,
    /// Refuses for the target: a standby's replay is paused or delayed.
    Delay "delay" Overridable => Promotion,
    /// Warns of sessions that bypass PgBouncer, and refuses if a transaction is as old as `pause-timeout`.
    DirectSessions "direct-sessions" Overridable Loss Busy Momentary => Disconnect,
    /// Warns if a disk is nearly full, and refuses below 256 MB on the primary and the target.
    DiskSpace "disk-space" Overridable => Stop,
    /// Warns: pgcm has undone an edit of a file that it writes, and kept a copy.
    EditedFile "edited-file",
    /// Warns if clients come by a floating address of the primary's node, and refuses if vip-manager moves it.
    FloatingAddress "floating-address" Overridable,
    /// Warns: etcd keeps values that are older than a week.
    EtcdCompaction "etcd-compaction",
    /// Warns: a member of etcd does not work.
    EtcdMembers "etcd-members",
    /// Warns: pgcm cannot list its leases in Consul or Kubernetes, so the lock of a dead command may stay.
    StoreLeases "store-leases",
    /// Refuses: the target lacks the files or a preloaded library of an extension.
    Extensions "extensions" Overridable => Promotion,
    /// Warns: the resource has failed before.
    FailCount "fail-count" => Stop,
    /// Refuses: your command for this event refuses, or cannot run.
    FailoverRequested "failover-requested" Overridable,
    /// Warns: Patroni's `failsafe_mode` is off.
    FailsafeMode "failsafe-mode" => Stop,
    /// Warns: fencing is off, untested, slow, or has failed.
    Fencing "fencing" => Stop,
    /// Warns: the primary keeps no WAL for a standby that is away.
    KeptWal "kept-wal" => Stop,
    /// Warns: the target has more than 64 MB to replay, or all standbys lack more than `maximum_lag_on_failover`.
    Lag "lag" => Promotion,
    /// Warns: a load balancer chooses a PgBouncer by the role of its node, or seems to.
    LoadBalancer "load-balancer",
    /// Refuses a dry run: the failover lock is held elsewhere.
    Lock "lock" Momentary,
    /// Warns that the move disconnects a subscriber, and refuses if it is 16 MB behind without a slot on the target.
    LogicalReplication "logical-replication" Overridable Loss => Stop,
    /// Refuses: the target has no usable copy of a logical slot.
    LogicalSlots "logical-slots" Overridable Loss Transient => Promotion,
    /// Warns: `server_login_retry` is more than a second.
    LoginRetry "login-retry",
    /// Refuses: the cluster manager would move nothing.
    Maintenance "maintenance" => Stop,
    /// Refuses: the predicted wait of clients is longer than `--max-wait`.
    MaxWait "max-wait" => Stop,
    /// Refuses: `pause-expiry` leaves less than twice the median of past moves.
    MoveTime "move-time" => Stop,
    /// Refuses: `etcd.namespace` is the prefix of a Patroni cluster.
    Namespace "namespace",
    /// Refuses: there is no `pgcm proxy` with a PgBouncer.
    NoProxy "no-proxy" Transient,
    /// Warns: Pacemaker's `no-quorum-policy` is `ignore`.
    NoQuorumPolicy "no-quorum-policy" => Stop,
    /// Refuses: no standby is known to have every commit.
    NoSynchronousStandby "no-synchronous-standby" Transient => Promotion,
    /// Warns: a node is offline, or in standby or maintenance mode.
    Nodes "nodes" => Stop,
    /// Warns of open transactions, and refuses if they outlast `drain-timeout`, or `pause-timeout` with a single try.
    OpenTransactions "open-transactions" Overridable Busy,
    /// Warns: a Postgres needs a restart, or is scheduled for one.
    PendingRestart "pending-restart" => Stop,
    /// Refuses: PgBouncer's console does not answer.
    PgbouncerAnswer "pgbouncer-answer" Late,
    /// Warns: a database was disabled on PgBouncer's console.
    PgbouncerDisabled "pgbouncer-disabled",
    /// Refuses if a PgBouncer may not follow the primary, and warns of a fixed address.
    PgbouncerFollows "pgbouncer-follows" Late,
    /// Refuses for the target: PgBouncer could not log in after the move.
    PgbouncerLogin "pgbouncer-login" Overridable,
    /// Refuses: somebody else has paused PgBouncer or one of its databases.
    PgbouncerPaused "pgbouncer-paused",
    /// Refuses: a PgBouncer process is missing in `pgbouncer.admin-sockets`.
    PgbouncerProcesses "pgbouncer-processes",
    /// Refuses: PgBouncer has an old password of a user. Or it has a new one, with which no client has logged in yet.
    PgbouncerSecrets "pgbouncer-secrets" Overridable,
    /// Warns: the target lacks a physical slot, such as Barman's.
    PhysicalSlots "physical-slots" Loss Momentary => Promotion,
    /// Warns: the pools of all PgBouncers together may open more connections than the primary accepts.
    PoolSizes "pool-sizes",
    /// Refuses: the target has another port than the primary, and a PgBouncer would keep the old one.
    Ports "ports",
    /// Warns: two-phase transactions keep their locks across the move.
    PreparedTransactions "prepared-transactions" => Stop,
    /// Refuses: another node is promoted than the published one.
    PrimaryDisagreement "primary-disagreement" => Stop,
    /// Refuses: a node has a PgBouncer, but no `pgcm proxy`.
    ProxyMissing "proxy-missing" Transient,
    /// Refuses for the target: `default_transaction_read_only` is on.
    ReadOnly "read-only" Overridable => Promotion,
    /// Warns of commands that a promotion runs, and refuses if `restore_command` takes 0.2 s.
    RecoveryCommands "recovery-commands" Overridable => Promotion,
    /// Refuses for the target: a standby has a `recovery_target` setting.
    RecoveryTarget "recovery-target" => Promotion,
    /// Refuses for the target: a node does not accept another one as its standby.
    ReplicationLogin "replication-login" Overridable => Promotion,
    /// Warns: the resource has a password, a misplaced option, or a rare monitor.
    ResourceOptions "resource-options" => Stop,
    /// Warns if connections or the WAL of a slot run out, and refuses if the target has no free walsender.
    Resources "resources" => Stop,
    /// Only suggests: a safeguard against client errors is off (`doctor` only).
    Safeguards "safeguards",
    /// Warns: the log of a Postgres is lost.
    ServerLog "server-log" => Stop,
    /// Refuses without `disconnect-sessions`: clients keep a server connection for their whole session.
    SessionPools "session-pools" Overridable Loss,
    /// Refuses: several servers stream under one name.
    StandbyName "standby-name" => Stop,
    /// Refuses for the primary: a Postgres would not start again, because of a setting, a library or a certificate.
    Start "start" Overridable => Stop,
    /// Warns of a problem that `pgcm status` shows (`doctor` only).
    Status "status",
    /// Warns: only the target streams, so commits have no second copy after the move.
    SyncAfterMove "sync-after-move" Momentary => Promotion,
    /// Warns: `synchronous_commit` is `off` or `local`, so a crash can lose commits.
    SynchronousCommit "synchronous-commit" => Stop,
    /// Refuses if the target may not be promoted, and warns if it must become synchronous first.
    Target "target" Transient => Promotion,
    /// Refuses, after waiting up to 20 s: clients would use the target's own PgBouncer, and that one takes none.
    TargetPgbouncer "target-pgbouncer" Overridable,
    /// Warns: a PgBouncer before 1.24 needs more than five minutes to notice a dead machine.
    TcpTimeouts "tcp-timeouts",
    /// Warns: PgBouncer's `tcp_user_timeout` disconnects healthy clients, such as an export whose reader pauses.
    TcpUserTimeout "tcp-user-timeout",
    /// Warns: another check could not run, or could not look into every database.
    Unchecked "unchecked",
    /// Warns: every failover empties unlogged tables and sequences.
    UnloggedTables "unlogged-tables" Loss Momentary => Promotion,
    /// Refuses for the target: Postgres does not listen at the address of its node.
    Unreachable "unreachable" => Promotion,
    /// Refuses: the old cluster archives its WAL, and the new one does not. Warns on the way back.
    UpgradeArchive "upgrade-archive" UpgradeOverridable,
    /// Refuses: a setting that can change what statements do differs between the clusters. Warns of other settings.
    UpgradeConfiguration "upgrade-configuration" UpgradeOverridable,
    /// Refuses: a foreign server or dblink may connect to this cluster, and would not follow a switch.
    UpgradeConnections "upgrade-connections" UpgradeOverridable,
    /// Refuses: an object was changed in both clusters, and their versions print it differently.
    UpgradeDefinitions "upgrade-definitions" UpgradeOverridable,
    /// Refuses: a domain has a constraint that is `NOT VALID`, at which replication can stop.
    UpgradeDomains "upgrade-domains" UpgradeOverridable,
    /// Refuses: replication would run a function of an ordinary role as a superuser.
    UpgradeFunctions "upgrade-functions" UpgradeOverridable,
    /// Refuses: a generated column calls a function of the application, which may give another result in the copy.
    UpgradeGenerated "upgrade-generated" UpgradeOverridable,
    /// Refuses: no replica identity would work for a table. Warns of those that pgcm sets, and of slow ones.
    UpgradeIdentity "upgrade-identity",
    /// Refuses: an extension such as pg_cron writes, or runs DDL, by itself.
    UpgradeJobs "upgrade-jobs" UpgradeOverridable,
    /// Refuses: the role `pgcm_upgrade` cannot log in.
    UpgradeLogin "upgrade-login",
    /// Refuses: this machine lacks a program, an extension, or room for the copy.
    UpgradeMachine "upgrade-machine",
    /// Refuses: `finish` cannot reach or restart all nodes. The override skips those that `pgcm leave` has removed.
    UpgradeNodes "upgrade-nodes" UpgradeOverridable,
    /// Refuses: the partitions of a table run out within a day. Otherwise it says when they do.
    UpgradePartitions "upgrade-partitions" UpgradeOverridable,
    /// Refuses: a database of PgBouncer would stay with the cluster that clients leave.
    UpgradePools "upgrade-pools" UpgradeOverridable,
    /// Refuses: a superuser has a setting that overrides the read-only default of the passive cluster.
    UpgradeReadOnly "upgrade-read-only" UpgradeOverridable,
    /// Refuses: `pg_upgrade` fails on a copy of the schema. With the override, it is not tried.
    UpgradeRehearsal "upgrade-rehearsal" UpgradeOverridable,
    /// Warns: replication to the passive cluster is stuck or suspended. Refuses in `prepare` if it is stuck at a table.
    UpgradeReplication "upgrade-replication",
    /// Refuses: roles, databases or their objects differ between the clusters. Warns of functions and foreign keys that can stop replication.
    UpgradeSchema "upgrade-schema",
    /// Refuses: a setting leaves no room for logical replication, or does not limit slots. Warns of an archive.
    UpgradeSettings "upgrade-settings",
    /// Refuses: the passive cluster has no standby that could take over.
    UpgradeStandby "upgrade-standby" UpgradeOverridable,
    /// Refuses: the upgrade is broken, or not ready for this command.
    UpgradeState "upgrade-state",
    /// Refuses: a superuser has a session, which would not follow a switch.
    UpgradeSuperusers "upgrade-superusers" UpgradeOverridable,
    /// Refuses: somebody has left a prepared transaction.
    UpgradeTransactions "upgrade-transactions" UpgradeOverridable,
    /// Refuses: a trigger would fire in both clusters.
    UpgradeTriggers "upgrade-triggers" UpgradeOverridable,
    /// Refuses: unlogged tables would become empty.
    UpgradeUnlogged "upgrade-unlogged" UpgradeOverridable,
    /// Refuses: there are large objects, tablespaces, other logical replication, or pools of a superuser.
    UpgradeUnsupported "upgrade-unsupported",
    /// Refuses: `pgcm upgrade verify` has not run since the last failover of either cluster.
    UpgradeVerified "upgrade-verified" UpgradeOverridable,
    /// Refuses: a materialized view cannot be refreshed in the passive cluster. With the override, `switch` refreshes none.
    UpgradeViews "upgrade-views" UpgradeOverridable,
    /// Warns: a column has transaction IDs, whose status the other cluster does not know.
    UpgradeXids "upgrade-xids" UpgradeOverridable,
    /// Warns: versions of pgcm differ.
    Versions "versions",
    /// Warns: commits wait more than 10 s for a standby that hangs.
    WalSenderTimeout "wal-sender-timeout" => Stop,
    /// Warns that the move disconnects a receiver of WAL, and refuses if it is 16 MB behind.
    Walsenders "walsenders" Overridable Loss => Stop,
}

impl Check {
    /// The check that an agent, the history or an operator calls `name`.
    pub fn named(name: &str) -> Self {
        let known = Self::ALL.iter().find(|check| check.name() == name);
        known.map_or_else(|| Self::Other(name.to_owned()), Clone::clone)
    }

    /// All names, in alphabetical order.
    pub fn names() -> BTreeSet<&'static str> {
        Self::ALL.iter().map(Self::name).collect()
    }

    /// The names that `--override` accepts.
    pub fn overridable() -> Vec<&'static str> {
        let all = Self::ALL.iter().filter(|check| check.is(Quality::Overridable));
        Vec::from_iter(BTreeSet::from_iter(all.map(Self::name)))
    }

    /// The check that judges this component of an agent's health.
    pub fn of_component(name: &str) -> Self {
        match name {
            "certificate" => Self::Certificate,
            "constraints" | "quorum" => Self::ClusterHealth,
            "etcd" | "consul" | "kubernetes" => Self::EtcdHealth,
            "patroni" => Self::ManagerHealth,
            "pause" | "pgbouncer" => Self::PgbouncerHealth,
            "postgres" => Self::PostgresHealth,
            "resources" => Self::Resources,
            _ => Self::Health,
        }
    }

    /// Whether its messages name the agent that they are about.
    pub fn names_agent(&self) -> bool {
        matches!(self, Self::AgentHealth | Self::AgentChecks)
    }

    /// The checks that say more about the same cause.
    pub fn details(&self) -> &'static [Self] {
        use Check as C;
        match self {
            C::ClusterHealth => &[C::Constraints, C::Maintenance, C::Pacemaker, C::Quorum],
            C::ManagerHealth => &[C::Maintenance, C::Patroni],
            C::PgbouncerHealth => &[C::PgbouncerAnswer, C::PgbouncerFollows, C::PgbouncerPaused],
            C::PostgresHealth => &[C::Postgres, C::ReadOnly, C::StandbyName, C::Unreachable],
            C::NoPrimary => &[C::Pacemaker, C::Patroni, C::Primary, C::Quorum],
            C::NoSynchronousStandby => &[C::StandbyName, C::Target],
            C::Target => &[C::StandbyName],
            C::LogicalReplication => &[C::LogicalSlots],
            _ => &[],
        }
    }
}
