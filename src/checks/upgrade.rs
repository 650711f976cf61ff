//! What a major upgrade would lose or break, and whether one is ready for a switch. No IO.

use std::collections::BTreeSet;

use pgcm_postgres::upgrade::survey::{Capacity, Found, Kind};
use pgcm_system::printable::first_names;

use crate::model::{
    Check, ClusterView, Finding, Login,
    upgrade::{Report, Side, State, Upgrade},
};

/// If there are more names than this, the rest is only counted.
const NAMED: usize = 20;

pub(crate) fn listed(names: &[impl AsRef<str>]) -> String {
    first_names(names, NAMED)
}

/// The check for each kind of object, what would happen, and what to do.
const HARMS: [(Kind, Check, &str, &str); 29] = [
    (
        Kind::Keyless,
        Check::UpgradeIdentity,
        "UPDATE and DELETE would fail on these tables, which have no replica identity",
        "add a primary key that is not deferrable; for a table that only gets inserts, run: ALTER TABLE … REPLICA IDENTITY FULL",
    ),
    (
        Kind::PlannedIdentity,
        Check::UpgradeIdentity,
        "pgcm gives these tables a replica identity until the upgrade ends, and locks each for a moment",
        "",
    ),
    (
        Kind::GeneratedKey,
        Check::UpgradeIdentity,
        "these generated columns are part of a replica identity, but are not replicated",
        "give their tables a primary key without them, and REPLICA IDENTITY DEFAULT",
    ),
    (
        Kind::Incomparable,
        Check::UpgradeIdentity,
        "replication would stop at these columns, because they have no `=` and their tables no key",
        "add a primary key",
    ),
    (
        Kind::Unindexed,
        Check::UpgradeIdentity,
        "each replicated UPDATE or DELETE reads all of these tables, which have no key",
        "add a primary key, unless they only get inserts",
    ),
    (
        Kind::LargeObjects,
        Check::UpgradeUnsupported,
        "large objects are not replicated, and there are",
        "move them to columns of the type bytea, or upgrade with Postgres stopped",
    ),
    (
        Kind::Unconvertible,
        Check::UpgradeUnsupported,
        "pg_upgrade cannot convert the types of these columns",
        "change them to text",
    ),
    (
        Kind::Unlogged,
        Check::UpgradeUnlogged,
        "these unlogged tables are not replicated, and are empty after each switch",
        "run ALTER TABLE … SET LOGGED before the upgrade begins",
    ),
    (
        Kind::MaterializedView,
        Check::UpgradeViews,
        "these materialized views are not replicated, so `switch` first refreshes them in the other cluster",
        "",
    ),
    (
        Kind::TransactionIds,
        Check::UpgradeXids,
        "these columns have transaction IDs, which keep rising in a switch but name other transactions in the other cluster",
        "make sure that no program asks for the status or the commit time of an ID from before a switch",
    ),
    (
        Kind::Trigger,
        Check::UpgradeTriggers,
        "these triggers would fire in the passive cluster too",
        "run ALTER TABLE … ENABLE TRIGGER or ALTER EVENT TRIGGER … ENABLE, without ALWAYS or REPLICA",
    ),
    (
        Kind::Pathless,
        Check::UpgradeSchema,
        "replication calls these functions with an empty search_path, and stops if they name an object without its schema",
        "if they do, run before the upgrade begins: ALTER FUNCTION … SET search_path = …",
    ),
    (
        Kind::PrivilegedFunction,
        Check::UpgradeFunctions,
        "replication would call these functions as a superuser, because Postgres is older than 16, a table forces row \
         security, or an owner lacks a right on its table, so the roles that own them or their tables could become superusers",
        "make sure that you trust those roles, or drop the constraints, indexes and defaults that call the functions",
    ),
    (
        Kind::Impostor,
        Check::UpgradeSchema,
        "pgcm needs the names of these objects, but has not made them, or they were changed",
        "rename or drop them before an upgrade begins; during one, enable their event triggers again",
    ),
    (
        Kind::Archive,
        Check::UpgradeSettings,
        "the new cluster would damage the archive of the old one if it got these settings",
        "pgcm leaves them out; change them in each configuration that you copy, before the new cluster starts",
    ),
    (
        Kind::Scheduler,
        Check::UpgradeJobs,
        "these extensions would run their jobs in both clusters",
        "switch their jobs off until the upgrade has ended",
    ),
    (
        Kind::Job,
        Check::UpgradeJobs,
        "these jobs of pg_cron connect to the port in cron.job.nodeport, so they fail if the new cluster has another one",
        "before you switch them on again, set nodeport to the port of the cluster that clients use",
    ),
    (
        Kind::Connection,
        Check::UpgradeConnections,
        "what connects to this cluster from inside it stays with the old one after a switch, where it fails, and these can do that",
        "make sure that they lead to another cluster, or that no client needs them during the upgrade",
    ),
    (
        Kind::Recomputed,
        Check::UpgradeGenerated,
        "the other cluster computes these generated columns again, without the settings of the client, such as its time zone",
        "make sure that the functions depend only on their arguments",
    ),
    (
        Kind::UnvalidatedDomain,
        Check::UpgradeDomains,
        "replication would stop at any change of a row that violates one of these constraints, which are NOT VALID",
        "correct the rows and run ALTER DOMAIN … VALIDATE CONSTRAINT, or drop the constraints",
    ),
    (
        Kind::PartitionedReference,
        Check::UpgradeSchema,
        "a TRUNCATE of one of these tables would stop replication, because a partitioned table refers to it",
        "use DELETE during the upgrade, or run after a TRUNCATE: pgcm upgrade repair",
    ),
    (
        Kind::Partitions,
        Check::UpgradePartitions,
        "no partition can be added during the upgrade, and the present ones take rows only so far",
        "create more now, unless you finish before that",
    ),
    (
        Kind::LastPartition,
        Check::UpgradePartitions,
        "the partitions of these tables run out within a day, and then inserts fail",
        "create enough partitions for the whole upgrade",
    ),
    (
        Kind::Prepared,
        Check::UpgradeTransactions,
        "the upgrade would wait for these prepared transactions, and refuse DDL meanwhile",
        "run COMMIT PREPARED or ROLLBACK PREPARED for each",
    ),
    (
        Kind::AlwaysWritable,
        Check::UpgradeSuperusers,
        "superusers could write to the passive cluster without an error, because default_transaction_read_only is off for",
        "reset it with ALTER ROLE or ALTER DATABASE",
    ),
    (
        Kind::Tablespace,
        Check::UpgradeUnsupported,
        "pgcm does not copy tablespaces",
        "move their tables to pg_default, or upgrade with Postgres stopped",
    ),
    (
        Kind::Slot,
        Check::UpgradeUnsupported,
        "the receivers of these logical slots would miss all changes after a switch",
        "drop the slots, and create them on the new cluster after `pgcm upgrade finish`",
    ),
    (
        Kind::Subscription,
        Check::UpgradeUnsupported,
        "both clusters would compete for the changes of these subscriptions",
        "drop them, and create them on the new cluster after `pgcm upgrade finish`",
    ),
    (
        Kind::Closed,
        Check::UpgradeUnsupported,
        "these databases allow no connections, so they cannot be converted",
        "drop them, or run: ALTER DATABASE … ALLOW_CONNECTIONS true",
    ),
];

/// The kinds that may be harmless, or that pgcm takes care of.
const ONLY_WARN: [Kind; 8] = [
    Kind::MaterializedView,
    Kind::TransactionIds,
    Kind::PlannedIdentity,
    Kind::Unindexed,
    Kind::Pathless,
    Kind::Archive,
    Kind::PartitionedReference,
    Kind::Partitions,
];

/// What was `found` in a database, or in the whole server.
pub(crate) fn of_objects(database: Option<&str>, found: &Found) -> Vec<Finding> {
    let place = database.map(|name| format!("in database {name}, ")).unwrap_or_default();
    let finding = |(kind, check, harm, remedy): &(Kind, Check, &str, &str)| {
        let names = found.get(kind).filter(|it| !it.is_empty())?;
        let words = format!("{place}{harm}: {}", listed(names));
        Some(check.clone().refuse_if(!ONLY_WARN.contains(kind), words, remedy))
    };
    HARMS.iter().filter_map(finding).collect()
}

/// The fence does not stop superusers. `server` has their names and sessions, and `logins` are those of PgBouncers.
pub(crate) fn of_superusers(server: &Found, logins: &[Login]) -> Vec<Finding> {
    let of = |kind| server.get(&kind).map_or(&[][..], Vec::as_slice);
    let pooled = logins.iter().map(|it| &it.user).filter(|it| of(Kind::Superuser).contains(it));
    let pooled = Vec::from_iter(BTreeSet::from_iter(pooled));
    let mut findings = Vec::new();
    if !pooled.is_empty() {
        let words = format!(
            "clients of PgBouncer are superusers, whom no fence stops: {}",
            listed(&pooled)
        );
        findings
            .push(Check::UpgradeUnsupported.refuse(words, "let them use roles with NOSUPERUSER"));
    }
    if let sessions @ [_, ..] = of(Kind::SuperuserSession) {
        let words = format!(
            "superusers stay with the cluster that clients leave, where their writes fail, and these are connected: {}",
            listed(sessions)
        );
        findings.push(Check::UpgradeSuperusers.refuse(words, "end them, unless they only read"));
    }
    findings
}

pub(crate) fn of_capacity(capacity: &Capacity, databases: usize, slot_limit: &str) -> Vec<Finding> {
    let restart =
        |setting: String| format!("set {setting} on all nodes, and run: pgcm restart --pending");
    let mut findings = Vec::new();
    if !capacity.is_logical {
        let words = "the WAL does not have what logical replication needs";
        findings
            .push(Check::UpgradeSettings.refuse(words, restart("wal_level = logical".to_owned())));
    }
    if !capacity.limits_slots {
        let words = "the slots of the upgrade could fill the disk, because their WAL has no limit";
        let remedy =
            format!("set {slot_limit} to what the disk can spare, and to at least an hour of WAL");
        findings.push(Check::UpgradeSettings.refuse(words, remedy));
    }
    for (name, value, others) in &capacity.limits {
        let needed = *others as usize + databases;
        if (*value as usize) < needed {
            let words = format!("{name} is {value}, and {databases} databases need {needed}");
            findings
                .push(Check::UpgradeSettings.refuse(words, restart(format!("{name} = {needed}"))));
        }
    }
    findings
}

/// What the operator does between the two runs of `prepare`.
pub(crate) const START_NEW: &str = "let a cluster manager start the new cluster, add standbys and supervises \
                                    (docs/guides/upgrade.md), and run again: pgcm upgrade prepare";

/// Why the `upgrade` can be neither verified nor switched.
pub(crate) fn of_state(upgrade: Option<&Upgrade>) -> Option<Finding> {
    let (words, remedy) = match upgrade.filter(|it| !it.has_ended()) {
        None => ("no upgrade is running".to_owned(), "begin with: pgcm upgrade check"),
        Some(upgrade @ Upgrade { broken: Some(why), .. }) => {
            (format!("the upgrade is broken: {why}"), way_out(upgrade))
        }
        Some(Upgrade { state: State::Preparing, new, .. }) => {
            let remedy = if new.is_some() { START_NEW } else { "run `pgcm upgrade prepare` again" };
            ("the new cluster is not ready".to_owned(), remedy)
        }
        Some(_) => return None,
    };
    Some(Check::UpgradeState.refuse(words, remedy))
}

fn way_out(upgrade: &Upgrade) -> &'static str {
    match upgrade.active {
        Side::Old => "clients are not affected; run `pgcm upgrade abort`, and begin again",
        Side::New => "clients are not affected, but there is no way back; run: pgcm upgrade finish",
    }
}

/// `timelines` are those of the old and the new cluster now, and `schema` is the hash of their objects.
pub(crate) fn unverified(upgrade: &Upgrade, timelines: [u32; 2], schema: &str) -> Option<Finding> {
    let words = match &upgrade.verified {
        None => "the rows of both clusters were not compared yet",
        Some(it) if it.timelines != timelines => {
            "a cluster had a failover since the last comparison, which can lose replicated changes without an error"
        }
        Some(it) if it.schema != schema => "the schema has changed since the last comparison",
        Some(_) => return None,
    };
    Some(Check::UpgradeVerified.refuse(words, "run: pgcm upgrade verify"))
}

/// The `names` of objects that differ between the clusters.
pub(crate) fn different(database: Option<&str>, names: &[impl AsRef<str>]) -> Option<Finding> {
    let place = database.map(|name| format!(" in database {name}")).unwrap_or_default();
    let words = format!("the clusters differ{place}: {}", listed(names));
    let remedy = "undo the change, or repeat it in the other cluster after SET pgcm.allow_ddl = on and SET \
                  default_transaction_read_only = off; for a password, copy the secret from pg_authid";
    (!names.is_empty()).then(|| Check::UpgradeSchema.refuse(words, remedy))
}

/// The `names` of objects that were changed in both clusters, which print them differently.
pub(crate) fn possibly_different(database: &str, names: &[String]) -> Option<Finding> {
    let words = format!(
        "in database {database}, these objects were changed in both clusters, and pgcm cannot tell if they are equal: {}",
        listed(names)
    );
    let remedy = "compare them yourself, because two versions of Postgres can print one definition differently";
    (!names.is_empty()).then(|| Check::UpgradeDefinitions.refuse(words, remedy))
}

/// Whether the clusters sort text by other versions of a library.
pub(crate) fn of_collations(old: &BTreeSet<String>, new: &BTreeSet<String>) -> Option<Finding> {
    let [theirs, ours] = [old, new].map(|it| listed(&Vec::from_iter(it)));
    let words = format!(
        "one cluster sorts text by {theirs} and the other by {ours}, so indexes of the new one may be corrupt"
    );
    let remedy = "use the same release of the operating system, or run `reindexdb --all` on the new cluster before any switch";
    (old != new).then(|| Check::Collations.refuse(words, remedy))
}

pub(crate) fn without_standby(passive: &ClusterView) -> Option<Finding> {
    let words = "the passive cluster has no standby that could take over";
    let is_covered = passive.next_primary().is_some_and(|it| it.state == "streaming");
    (!is_covered)
        .then(|| Check::UpgradeStandby.refuse(words, "add standbys, and wait until they stream"))
}

/// What `pgcm status` and `pgcm upgrade status` call problems. `reports` are those of the old and the new cluster.
pub(crate) fn problems(upgrade: &Upgrade, reports: [Option<&Report>; 2]) -> Vec<Finding> {
    let mut found = Vec::new();
    if upgrade.broken.is_some() && !upgrade.has_ended() {
        return Vec::from_iter(of_state(Some(upgrade)));
    }
    for (side, report) in [Side::Old, Side::New].into_iter().zip(reports) {
        let Some(Report { node, problem, measured, .. }) = report else { continue };
        let words = |problem| format!("on {node} of the {side} cluster: {problem}");
        found.extend(problem.iter().map(|it| Check::UpgradeState.warn(words(it), "")));
        if measured.falls_behind() {
            let words = format!(
                "replication does not keep up: it lacks {} MB, and {} kB more each second",
                measured.lag_bytes >> 20,
                measured.lag_bytes_per_second >> 10
            );
            let remedy =
                "write less; the upgrade breaks when the lag reaches max_slot_wal_keep_size";
            found.push(Check::UpgradeState.warn(words, remedy));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::upgrade::{Verified, tests::replicating};

    #[test]
    fn a_comparison_counts_only_for_its_timelines_and_its_schema() {
        let verified = Some(Verified { at: String::new(), timelines: [3, 1], schema: "a".into() });
        let upgrade = Upgrade { verified, ..replicating() };
        let refuses = [([3, 1], "a"), ([4, 1], "a"), ([3, 2], "a"), ([3, 1], "b")]
            .map(|(timelines, schema)| unverified(&upgrade, timelines, schema).is_some());
        assert_eq!(refuses, [false, true, true, true]);
        assert!(unverified(&replicating(), [3, 1], "a").is_some());
    }

    #[test]
    fn each_database_needs_one_of_every_limit() {
        let limits = vec![("max_wal_senders".to_owned(), 10, 4)];
        let capacity = Capacity { is_logical: true, limits_slots: true, limits };
        assert_eq!([6, 7].map(|databases| of_capacity(&capacity, databases, "").len()), [0, 1]);
        assert_eq!(of_capacity(&Capacity::default(), 1, "").len(), 2);
    }

    #[test]
    fn text_must_sort_by_the_same_libraries() {
        let [old, new] = ["libc 2.36", "libc 2.41"].map(|it| BTreeSet::from([it.to_owned()]));
        assert_eq!(of_collations(&old, &old), None);
        assert_eq!(of_collations(&old, &new).unwrap().check, Check::Collations);
    }
}
