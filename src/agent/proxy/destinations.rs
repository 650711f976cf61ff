//! Where PgBouncer's databases are now, and where they would be after a move. No IO.

use std::collections::{BTreeSet, HashSet};

use crate::{
    model::{Check, Finding, upgrade::PASSIVE_TARGET},
    pgbouncer::{files::Files, shown::UNNAMED},
};

/// Which of PgBouncer's databases follow the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Placement {
    pub fixed: HashSet<String>,
    /// [`UNNAMED`] stands for all that are in neither set.
    pub following: HashSet<String>,
    /// Those of the fixed ones that are at the primary now.
    pub left_behind: BTreeSet<String>,
    /// Those of the fixed ones that are at a standby now.
    pub read_only: BTreeSet<String>,
}

impl Placement {
    pub(super) fn follows(&self, database: &str) -> bool {
        let is_unnamed = !self.fixed.contains(database) && self.following.contains(UNNAMED);
        self.following.contains(database) || is_unnamed
    }

    /// Whether a database stays where it is when the primary moves. If nothing is known yet, none does.
    pub(crate) fn stays(&self, database: &str) -> bool {
        let is_unnamed = !self.following.contains(database) && self.fixed.contains(UNNAMED);
        self.fixed.contains(database) || is_unnamed
    }

    /// A database that follows the primary.
    pub(super) fn example(&self) -> &str {
        let named = self.following.iter().filter(|name| *name != UNNAMED).min();
        named.map_or("postgres", String::as_str)
    }
}

/// A node where PgBouncer's databases are, or will be if it becomes the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub node: String,
    /// The port of its Postgres, if that is known.
    pub port: Option<u16>,
    /// PgBouncer's files if this node is the primary.
    pub files: Files,
}

/// Where PgBouncer has to log in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Destinations {
    /// The primary, and then the standbys.
    pub nodes: Vec<Destination>,
    /// The primary of the passive cluster in a major upgrade.
    pub passive: Option<Destination>,
    pub placement: Placement,
}

impl Destinations {
    /// A finding if a database would keep the port of the primary after a move to `target`, which has another one.
    pub(super) fn kept_port(&self, target: &str) -> Option<Finding> {
        let old = self.nodes.first()?.port?;
        let passive = self.passive.as_ref().filter(|_| target == PASSIVE_TARGET);
        let new = passive.or_else(|| self.nodes.iter().find(|it| it.node == target))?;
        let port = new.port.filter(|port| *port != old)?;
        let entries = new.files.entries();
        let kept = entries.iter().find(|it| {
            it.is_database()
                && self.placement.follows(it.key)
                && it.option("port").unwrap_or("5432").parse() == Ok(old)
        })?;
        let words = format!(
            "Postgres on {} has the port {port}, but PgBouncer's database {} would keep {old}",
            new.node, kept.key
        );
        Some(Check::Ports.refuse(words, "write port={{ port }} in the template"))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn a_database_must_follow_the_port_of_the_target_unless_it_leads_to_a_pgbouncer() {
        for (option, is_refused) in
            [("port=5432", true), ("", true), ("port=5433", false), ("port=6432", false)]
        {
            let text = format!("[databases]\nfixed = host=b port=5432\napp = host=a {option}\n");
            let files = Files::of(Path::new("/ini"), &[("/ini".into(), text)].into());
            let files = files.expect("rendered");
            let at =
                |node: &str, port| Destination { node: node.into(), port, files: files.clone() };
            let nodes =
                vec![at("pg01", Some(5432)), at("pg02", Some(5433)), at("pg03", Some(5432))];
            let placement =
                Placement { following: ["app".to_owned()].into(), ..Placement::default() };
            let all = Destinations { nodes, passive: None, placement };
            assert_eq!(all.kept_port("pg02").is_some(), is_refused, "{option}");
            assert_eq!(all.kept_port("pg03"), None);
        }
    }
}
