//! Where PgBouncer's databases are now, and where they would be after a move. No IO.

use std::{
    collections::{BTreeSet, HashSet},
    net::IpAddr,
};

use crate::{
    model::{Check, Finding, upgrade::PASSIVE_TARGET},
    pgbouncer::{backend::Backend, files::Files, ini::Entry, shown::UNNAMED},
};

/// Which of PgBouncer's databases follow the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Placement {
    pub fixed: HashSet<String>,
    /// The databases that move with the primary. [`UNNAMED`] stands for all that are neither here nor in `fixed`.
    pub following: HashSet<String>,
    /// The databases that never move, and are at the primary now.
    pub left_behind: BTreeSet<String>,
    /// The databases that never move, and are at a standby now.
    pub read_only: BTreeSet<String>,
}

impl Placement {
    /// Whether a `database` of PgBouncer moves with the primary.
    pub(super) fn follows(&self, database: &str) -> bool {
        let is_unnamed = !self.fixed.contains(database) && self.following.contains(UNNAMED);
        self.following.contains(database) || is_unnamed
    }

    /// Whether a database stays where it is when the primary moves. If nothing is known yet, none does.
    pub(crate) fn stays(&self, database: &str) -> bool {
        let is_unnamed = !self.following.contains(database) && self.fixed.contains(UNNAMED);
        self.fixed.contains(database) || is_unnamed
    }

    /// The name of some database that follows the primary, or `postgres` if none is named.
    pub(super) fn example(&self) -> &str {
        let named = self.following.iter().filter(|name| *name != UNNAMED).min();
        named.map_or("postgres", String::as_str)
    }
}

/// A node where PgBouncer's databases are, or will be if it becomes the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub node: String,
    pub address: IpAddr,
    /// The port of its Postgres, if that is known.
    pub port: Option<u16>,
    /// PgBouncer's files if this node is the primary.
    pub files: Files,
}

impl Destination {
    /// Whether the node is reached through a pooler: a database that follows the primary has another port.
    pub(super) fn is_pooled(&self, placement: &Placement) -> bool {
        let is_it = |it: &Entry<'_>| {
            it.is_database()
                && placement.follows(it.key)
                && self.port.is_some_and(|port| it.port() != Some(port))
        };
        self.files.entries().iter().any(is_it)
    }

    /// Whether a `database` of the PgBouncer on the machine `own` leads to this Postgres.
    fn serves(&self, database: &Entry<'_>, own: &str) -> bool {
        self.is_among(&database.option("host").unwrap_or_default(), database.port(), own)
    }

    fn is_among(&self, hosts: &str, port: Option<u16>, own: &str) -> bool {
        self.port.is_some_and(|it| port == Some(it))
            && Backend::new(hosts).seen_from(own).is_at(Some(&self.node), Some(self.address))
    }
}

/// The nodes that PgBouncer must be able to log in to, and which of its databases follow the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Destinations {
    /// The primary, and then the standbys.
    pub nodes: Vec<Destination>,
    /// The primary of the passive cluster in a major upgrade.
    pub passive: Option<Destination>,
    pub placement: Placement,
    /// Whether a template has `local_or_primary`.
    pub uses_local: bool,
}

impl Destinations {
    /// Whether a database with these `hosts` on the machine `own` leads to a standby, and gets no writers. One with
    /// `local_or_primary` gets them when its node is promoted, and takes them along to the next primary.
    pub(super) fn is_for_readers(&self, hosts: &str, own: &str) -> bool {
        let is_at = |it: &Destination| Backend::new(hosts).is_at(Some(&it.node), Some(it.address));
        let is_local = |it: &Destination| {
            self.uses_local
                && it.node == own
                && Backend::new(hosts).is_only_at(None, Some(it.address))
        };
        self.nodes.iter().position(is_at).is_some_and(|place| place > 0)
            && !self.nodes.iter().any(is_local)
    }

    /// Whether each database in these `files` of the machine `own` leads directly to standbys.
    pub(super) fn are_all_standbys(&self, files: &Files, own: &str) -> bool {
        let Some((primary, standbys)) = self.nodes.split_first() else { return false };
        let mut databases = files.entries();
        databases.retain(|it| it.is_database());
        let is_at_standby = |it: &Entry<'_>| {
            let is_standby =
                |host: &str| standbys.iter().any(|node| node.is_among(host, it.port(), own));
            !primary.serves(it, own)
                && it.option("host").unwrap_or_default().split(',').all(is_standby)
        };
        files.unreadable().is_none() && !databases.is_empty() && databases.iter().all(is_at_standby)
    }

    /// A finding if databases would still lead to a node of this cluster after the switch of a major upgrade, which
    /// fences it. `own` is the name of this machine.
    pub(super) fn fenced(&self, own: &str) -> Option<Finding> {
        // That finding has the better remedy for the databases whose host follows.
        let is_told = self.kept_port(PASSIVE_TARGET).is_some();
        self.staying(&self.passive.as_ref()?.files, own, |name| {
            !(is_told && self.placement.follows(name))
        })
    }

    /// The same before the upgrade begins, for the databases that name a node of this cluster.
    pub(super) fn fixed(&self, own: &str) -> Option<Finding> {
        self.staying(&self.nodes.first()?.files, own, |name| self.placement.stays(name))
    }

    /// A finding for those databases in `files` that `count`, and lead to a node of this cluster.
    fn staying(&self, files: &Files, own: &str, count: impl Fn(&str) -> bool) -> Option<Finding> {
        let stays = |it: &&Entry<'_>| {
            it.is_database() && count(it.key) && self.nodes.iter().any(|node| node.serves(it, own))
        };
        let entries = files.entries();
        let names = Vec::from_iter(entries.iter().filter(stays).map(|it| it.key));
        let words = format!(
            "the switch would lock out the clients of these databases of PgBouncer, because their entries in \
             [databases] stay with the present cluster: {}",
            names.join(", ")
        );
        let remedy = "write host={{ host }} port={{ port }} in the template; for a read pool, take the host from \
                      docs/guides/templates.md";
        (!names.is_empty()).then(|| Check::UpgradePools.refuse(words, remedy))
    }

    /// A finding if a database would keep the port of the primary after a move to `target`, which has another one.
    pub(super) fn kept_port(&self, target: &str) -> Option<Finding> {
        let old = self.nodes.first()?.port?;
        let passive = self.passive.as_ref().filter(|_| target == PASSIVE_TARGET);
        let new = passive.or_else(|| self.nodes.iter().find(|it| it.node == target))?;
        let port = new.port.filter(|port| *port != old)?;
        let entries = new.files.entries();
        let kept = entries.iter().find(|it| {
            it.is_database() && self.placement.follows(it.key) && it.port() == Some(old)
        })?;
        let words = format!(
            "Postgres on {} has the port {port}, but PgBouncer's database {} would keep {old} as its port",
            new.node, kept.key
        );
        Some(Check::Ports.refuse(words, "write port={{ port }} in the template"))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Nodes pg01, pg02 and so on with these `ports`. PgBouncer has the same `databases` with each as the primary.
    fn nodes(ports: &[u16], databases: &str) -> Vec<Destination> {
        let texts = [("/ini".into(), format!("[databases]\n{databases}\n"))].into();
        let files = Files::of(Path::new("/ini"), &texts).expect("rendered");
        let node = |(port, n): (&u16, u8)| Destination {
            node: format!("pg0{n}"),
            address: [10, 0, 0, n].into(),
            port: Some(*port),
            files: files.clone(),
        };
        ports.iter().zip(1..).map(node).collect()
    }

    #[test]
    fn a_database_must_follow_the_port_of_the_target_unless_it_leads_to_a_pgbouncer() {
        for (option, is_refused) in
            [("port=5432", true), ("", true), ("port=5433", false), ("port=6432", false)]
        {
            let databases = format!("fixed = host=b port=5432\napp = host=a {option}");
            let placement =
                Placement { following: ["app".to_owned()].into(), ..Placement::default() };
            let all = Destinations {
                nodes: nodes(&[5432, 5433, 5432], &databases),
                placement,
                ..Destinations::default()
            };
            assert_eq!(all.kept_port("pg02").is_some(), is_refused, "{option}");
            assert_eq!(all.kept_port("pg03"), None);
        }
    }

    #[test]
    fn no_database_may_stay_with_a_postgres_that_the_switch_fences() {
        for (options, own, is_refused) in [
            ("host=10.0.0.1", "app01", true),
            ("host=pg02 port=5432", "app01", true),
            ("host=pg02.example.com", "app01", true),
            ("host='warehouse, 10.0.0.2'", "app01", true),
            ("host=pg03 port=5555", "app01", true),
            ("host=pg03", "app01", false),
            ("host=pg020", "app01", false),
            ("host=pg02 port=5433", "app01", false),
            ("host=pg02 port=6432", "app01", false),
            ("host=127.0.0.1", "app01", false),
            ("host=/run/postgresql", "app01", false),
            ("host=127.0.0.1", "pg02", true),
            ("host=localhost", "pg02", true),
            ("host=/run/postgresql", "pg02", true),
            ("", "pg02", true),
            ("port=5433", "pg02", false),
        ] {
            let all = Destinations {
                nodes: nodes(&[5432, 5432, 5555], ""),
                passive: nodes(&[5433], &format!("reports = {options}")).pop(),
                ..Destinations::default()
            };
            assert_eq!(all.fenced(own).is_some(), is_refused, "{options} on {own}");
        }
    }

    #[test]
    fn a_pool_for_readers_is_known_however_many_standbys_it_has() {
        let all = Destinations { nodes: nodes(&[5432; 3], ""), ..Destinations::default() };
        let found =
            ["pg02,pg03", "10.0.0.2", "10.0.0.1", "other"].map(|it| all.is_for_readers(it, "pg02"));
        assert_eq!(found, [true, true, false, false]);
    }

    #[test]
    fn a_pool_at_the_own_standby_gets_writers_if_the_template_has_local_or_primary() {
        let all = Destinations {
            nodes: nodes(&[5432; 3], ""),
            uses_local: true,
            ..Destinations::default()
        };
        let found =
            ["10.0.0.2", "10.0.0.2,10.0.0.3", "10.0.0.3"].map(|it| all.is_for_readers(it, "pg02"));
        assert_eq!(found, [false, true, true]);
    }

    #[test]
    fn one_database_that_may_lead_to_the_primary_makes_all_wait() {
        for (databases, expected) in [
            ("* = host=10.0.0.2,10.0.0.3", true),
            ("* = host=10.0.0.2,10.0.0.1", false),
            ("* = host=10.0.0.2,floating.example.com", false),
            ("reports = host=pg02\napp = host=pg01", false),
            ("* = host=pg02 port=6432", false),
            ("", false),
        ] {
            let all =
                Destinations { nodes: nodes(&[5432; 3], databases), ..Destinations::default() };
            assert_eq!(all.are_all_standbys(&all.nodes[0].files, "app01"), expected, "{databases}");
        }
    }

    #[test]
    fn a_kept_port_hides_no_other_database() {
        let databases = "app = host=10.0.0.1\nreports = host=pg02";
        let all = Destinations {
            nodes: nodes(&[5432, 5432], databases),
            passive: nodes(&[5433], databases).pop(),
            placement: Placement { following: ["app".to_owned()].into(), ..Placement::default() },
            ..Destinations::default()
        };
        assert!(all.kept_port(PASSIVE_TARGET).is_some());
        let found = all.fenced("app01").expect("a finding");
        assert!(found.message.ends_with(": reports"), "{found}");
    }
}
