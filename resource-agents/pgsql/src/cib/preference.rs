//! Which nodes operators want as the primary: Pacemaker's location constraints for the promoted role.

use std::{collections::BTreeMap, iter};

use pgcm_pacemaker::{
    location::preference_id,
    score::{self, INFINITY},
    xml::Element,
};
use regex_lite::Regex;

use crate::cib::{Node, rule};

/// The role's name, and its name before Pacemaker 2.1.
const ROLES: [&str; 2] = ["promoted", "master"];

/// The score instead of a ban, if only Pacemaker knows whether that ban applies now.
///
/// Such a node becomes synchronous only if no other standby can. So if the ban applies, another node can take over. But
/// the node remains a candidate. So if the ban does not apply, nothing keeps it from being promoted.
///
/// It outweighs usual preferences, and several of them do not add up to a ban.
const PERHAPS_BANNED: i64 = -10_000;

/// A constraint for the promoted role of `resource` on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Wish {
    /// The primitive.
    pub(super) resource: String,
    pub(super) score: i64,
    /// Whether a planned failover needs this node as the synchronous standby.
    pub(super) is_target: bool,
}

/// The constraints that apply to `node`.
pub(super) fn read(root: &Element, node: &Node) -> Vec<Wish> {
    let clones = ["clone", "master"].map(|kind| root.below(&["configuration", "resources", kind]));
    let primitives: BTreeMap<&str, &str> = clones
        .into_iter()
        .flatten()
        .flat_map(|clone| clone.children.iter().map(|child| (clone.attribute("id"), child)))
        .filter(|(_, child)| child.name == "primitive")
        .map(|(clone, child)| (clone, child.attribute("id")))
        .collect();
    let mut wishes = Vec::new();
    for location in root.below(&["configuration", "constraints", "rsc_location"]) {
        let direct = (location, Some(location.attribute("node") == node.name));
        let rules = location.all("rule").map(|rule| (rule, rule::applies(rule, node)));
        let elements: Vec<_> = iter::once(direct).chain(rules).collect();
        let subjects = subjects(root, location, primitives.keys().copied());
        for (resource, named_in) in subjects {
            let is_target = location.attribute("id") == preference_id(resource);
            let primitive = *primitives.get(resource).unwrap_or(&resource);
            for &(element, applies) in &elements {
                let is_promoted = [element, named_in, location]
                    .iter()
                    .any(|of| ROLES.contains(&of.attribute("role").to_lowercase().as_str()));
                if let Some(score) = score_on(element, node, applies).filter(|_| is_promoted) {
                    wishes.push(Wish { resource: primitive.to_owned(), score, is_target });
                }
            }
        }
    }
    wishes
}

/// The resources and clones that `location` is about. It names them, sets of them, tags, or a pattern for the IDs of
/// `clones`. With each one comes the element that names it, which can have the role.
fn subjects<'a>(
    root: &'a Element,
    location: &'a Element,
    clones: impl Iterator<Item = &'a str>,
) -> Vec<(&'a str, &'a Element)> {
    let tags: Vec<_> = root.below(&["configuration", "tags", "tag"]).collect();
    let sets = location.all("resource_set");
    let in_sets =
        sets.flat_map(|set| set.all("resource_ref").map(move |one| (one.attribute("id"), set)));
    let mut found = Vec::new();
    for (id, named_in) in iter::once((location.attribute("rsc"), location)).chain(in_sets) {
        let tag = tags.iter().find(|tag| tag.attribute("id") == id);
        let tagged = tag.map(|tag| tag.all("obj_ref").map(|one| one.attribute("id")).collect());
        let ids: Vec<_> = tagged.unwrap_or_else(|| vec![id]);
        found.extend(ids.into_iter().filter(|id| !id.is_empty()).map(|id| (id, named_in)));
    }
    let pattern = location.attribute("rsc-pattern");
    let (is_wanted, expression) =
        pattern.strip_prefix('!').map_or((true, pattern), |rest| (false, rest));
    if let Some(expression) = Regex::new(expression).ok().filter(|_| !pattern.is_empty()) {
        let meant = clones.filter(|id| expression.is_match(id) == is_wanted);
        found.extend(meant.map(|id| (id, location)));
    }
    found
}

/// The score that a constraint or its rule gives to `node`, if it `applies`.
fn score_on(element: &Element, node: &Node, applies: Option<bool>) -> Option<i64> {
    let score = match element.attribute("score-attribute") {
        "" => element.attribute("score"),
        name => rule::attribute(node, name)?,
    };
    let score = score::parse(score)?;
    match applies {
        Some(applies) => applies.then_some(score),
        None => (score <= -INFINITY).then_some(PERHAPS_BANNED),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_for_the_promoted_role_count_until_they_end() {
        let node = Node {
            name: "pg02".to_owned(),
            permanent: BTreeMap::from([
                ("site".to_owned(), "dr".to_owned()),
                ("wanted".to_owned(), "-INFINITY".to_owned()),
            ]),
            ..Node::default()
        };
        let ruled = |rule: &str, conditions: &str| {
            format!(
                "<rsc_location id='x' rsc='msPostgresql'><rule id='r' {rule}>{conditions}</rule></rsc_location>"
            )
        };
        let banned = |what: &str, set: &str| {
            format!(
                "<rsc_location id='a' {what} node='pg02' score='-INFINITY'>{set}</rsc_location>"
            )
        };
        let set =
            "<resource_set id='s' role='Promoted'><resource_ref id='msPostgresql'/></resource_set>";
        let here = "<expression id='e' attribute='#uname' operation='eq' value='pg02'/>";
        let until =
            |end: &str| format!("{here}<date_expression id='d' operation='lt' end='{end}'/>");
        let at_night = "<date_expression id='d' operation='date_spec'><date_spec id='s' hours='0-5'/>\
                        </date_expression>";
        let site = "<expression id='e' attribute='site' operation='eq' value='dr'/>";
        let elsewhere = "<expression id='e' attribute='#uname' operation='ne' value='pg02'/>";
        for (constraint, expected) in [
            ("<rsc_location id='a' rsc='msPostgresql' role='Promoted' node='pg02' score='-INFINITY'/>".to_owned(), Some(-INFINITY)),
            ("<rsc_location id='a' rsc='Postgresql' role='Master' node='pg02' score='50'/>".to_owned(), Some(50)),
            ("<rsc_location id='a' rsc='Postgresql' role='Master' node='pg01' score='50'/>".to_owned(), None),
            // Where the server may run is another question.
            ("<rsc_location id='a' rsc='msPostgresql' node='pg02' score='50'/>".to_owned(), None),
            (ruled("role='Promoted' score='INFINITY'", here), Some(INFINITY)),
            (ruled("role='Promoted' score='1'", &until("2999-01-01T00:00:00Z")), Some(1)),
            (ruled("role='Promoted' score='1'", &until("2001-01-01T00:00:00Z")), None),
            (ruled("role='Promoted' score='-INFINITY'", site), Some(-INFINITY)),
            (ruled("role='Promoted' score='-INFINITY'", elsewhere), None),
            (ruled("role='Promoted' score-attribute='wanted'", site), Some(-INFINITY)),
            (ruled("role='Promoted' score='-INFINITY'", at_night), Some(PERHAPS_BANNED)),
            (ruled("role='Promoted' score='1'", at_night), None),
            (banned("rsc='databases' role='Promoted'", ""), Some(-INFINITY)),
            (banned("", set), Some(-INFINITY)),
            (banned("rsc-pattern='^msPostgresql$' role='Promoted'", ""), Some(-INFINITY)),
            (banned("rsc-pattern='!^vip' role='Promoted'", ""), Some(-INFINITY)),
            (banned("rsc-pattern='^Postgresql' role='Promoted'", ""), None),
            (banned("rsc-pattern='^ms.*(sql|db)$' role='Promoted'", ""), Some(-INFINITY)),
        ] {
            let xml = format!(
                "<cib><configuration><resources><clone id='msPostgresql'><primitive id='Postgresql'/></clone>\
                 </resources><constraints>{constraint}</constraints><tags><tag id='databases'>\
                 <obj_ref id='msPostgresql'/></tag></tags></configuration></cib>"
            );
            let wish =
                |score| Wish { resource: "Postgresql".to_owned(), score, is_target: false };
            let expected: Vec<_> = expected.map(wish).into_iter().collect();
            let found = read(&Element::parse(&xml).expect("XML"), &node);
            assert_eq!(found, expected, "{constraint}");
        }
    }
}
