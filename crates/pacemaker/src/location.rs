//! Location constraints: the one that pgcm makes for a move, and those that administrators left behind.

use quick_xml::escape::escape;

use crate::{score::INFINITY, xml::Element};

/// Prefix of the constraints that pgcm makes.
const OURS: &str = "pgcm-move-";
pub(crate) const REBUILD: &str = "pgcm-rebuild-";
/// Prefix of the constraints of a restore.
pub const RESTORE: &str = "pgcm-restore-";
/// Prefix of the constraints that `crm_resource --move` and `--ban` make. `crm` and `pcs` use these commands.
const BY_HAND: &str = "cli-";

/// ID of the constraint that moves the promoted role of `clone`. There is one for each clone.
pub fn move_id(clone: &str) -> String {
    format!("{OURS}{clone}")
}

/// ID of the constraint by which the resource agent makes a standby of `clone` synchronous.
pub fn preference_id(clone: &str) -> String {
    format!("pgcm-prefer-{clone}")
}

/// ID of the constraint that stops a standby of `clone` for a restart.
pub fn restart_id(clone: &str) -> String {
    format!("pgcm-restart-{clone}")
}

/// ID of the constraint that stops the standby of `clone` on the node with this ID, while its data is copied.
pub fn rebuild_id(clone: &str, node_id: &str) -> String {
    format!("{REBUILD}{clone}-{node_id}")
}

/// Whether the constraint `id`, or the rule in it, is a [`restore_ban`].
pub fn is_of_restore(id: &str) -> bool {
    id.starts_with(RESTORE)
}

/// The constraint that keeps `clone` stopped on a node until that has the data of a restored backup.
pub fn restore_ban(clone: &str, node_id: &str, node: &str) -> String {
    let [clone, node_id, node] = [clone, node_id, node].map(escape);
    let id = format!("{RESTORE}{clone}-{node_id}");
    format!(
        "<rsc_location id=\"{id}\" rsc=\"{clone}\"><rule id=\"{id}-rule\" score=\"-INFINITY\">\
         <expression id=\"{id}-node\" attribute=\"#uname\" operation=\"eq\" value=\"{node}\"/>\
         </rule></rsc_location>"
    )
}

/// A location constraint, as stored in the CIB.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    pub id: String,
    /// The resource or clone that it applies to.
    pub resource: String,
    /// When it expires, as stored in the CIB. `None` means never.
    pub until: Option<String>,
    /// The node that it names, if it names one.
    pub node: Option<String>,
}

impl Location {
    /// Whether pgcm made it to move the promoted role.
    pub fn is_ours(&self) -> bool {
        self.id.starts_with(OURS)
    }
}

/// Whether the constraint `id` is left over from a move or ban, by pgcm or by an administrator.
pub fn is_leftover(id: &str) -> bool {
    id.starts_with(OURS) || is_by_hand(id)
}

/// Whether the constraint `id` is an administrator's move or ban.
pub fn is_by_hand(id: &str) -> bool {
    id.starts_with(BY_HAND)
}

/// The location constraints in the CIB, or in a part of it.
pub fn read(root: &Element) -> Vec<Location> {
    let found = root.descendants().into_iter().filter(|element| element.name == "rsc_location");
    found
        .map(|location| {
            let parts = location.descendants();
            let date = parts.iter().find(|element| element.name == "date_expression");
            let node = parts.iter().find(|element| element.attribute("attribute") == "#uname");
            Location {
                id: location.attribute("id").to_owned(),
                resource: location.attribute("rsc").to_owned(),
                until: date.and_then(|date| date.attributes.get("end").cloned()),
                node: node.map(|node| node.attribute("value").to_owned()),
            }
        })
        .collect()
}

/// A constraint that changes the promotion score of `node` by `score`.
pub(crate) fn preference(clone: &str, role: &str, node: &str, score: i64) -> Element {
    let score = score.clamp(-INFINITY, INFINITY).to_string();
    let id = format!("{OURS}score-{node}");
    let attributes =
        [("id", &*id), ("rsc", clone), ("role", role), ("node", node), ("score", &score)];
    Element::new("rsc_location", &attributes)
}

/// A constraint that expires.
#[derive(Debug, Clone, Copy)]
pub struct MoveRule<'a> {
    pub id: &'a str,
    /// `INFINITY` moves the role. A score of 1 only tells the resource agent which standby is wanted.
    pub score: &'a str,
    pub clone: &'a str,
    /// Pacemaker's name of the promoted role, which depends on its version. Empty: the constraint is for every role.
    pub role: &'a str,
    /// Name of the node to move to.
    pub target: &'a str,
    /// When the constraint expires (RFC 3339 in UTC).
    pub until: &'a str,
}

impl MoveRule<'_> {
    pub fn xml(self) -> String {
        let [id, score, clone, role, target, until] =
            [self.id, self.score, self.clone, self.role, self.target, self.until].map(escape);
        let role = if role.is_empty() { String::new() } else { format!(" role=\"{role}\"") };
        format!(
            "<rsc_location id=\"{id}\" rsc=\"{clone}\">\
             <rule id=\"{id}-rule\"{role} score=\"{score}\" boolean-op=\"and\">\
             <expression id=\"{id}-node\" attribute=\"#uname\" operation=\"eq\" value=\"{target}\"/>\
             <date_expression id=\"{id}-until\" operation=\"lt\" end=\"{until}\"/>\
             </rule></rsc_location>"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_reads_back() {
        let rule = MoveRule {
            id: &move_id("msPostgresql"),
            score: "INFINITY",
            clone: "msPostgresql",
            role: "Promoted",
            target: "pg\"02",
            until: "2026-11-20T21:00:00Z",
        };
        let xml = format!("<constraints>{}<rsc_colocation id=\"x\"/></constraints>", rule.xml());
        let expected = Location {
            id: "pgcm-move-msPostgresql".to_owned(),
            resource: "msPostgresql".to_owned(),
            until: Some("2026-11-20T21:00:00Z".to_owned()),
            node: Some("pg\"02".to_owned()),
        };
        assert_eq!(read(&Element::parse(&xml).unwrap()), [expected]);
    }

    #[test]
    fn leftovers_are_told_from_what_was_configured() {
        let location = |id: &str| Location {
            id: id.to_owned(),
            resource: "msPostgresql".to_owned(),
            until: None,
            node: None,
        };
        assert!(is_leftover("cli-ban-msPostgresql-on-pg01"));
        assert!(!is_leftover("prefer-pg01"));
        assert!(!location("cli-prefer-msPostgresql").is_ours());
    }
}
