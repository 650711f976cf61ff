//! Reads the XML that `cibadmin --query` prints.

use std::collections::BTreeMap;

use pgcm_pacemaker::{
    fencing, location, score,
    xml::{Element, XmlError, truth},
};

use crate::cib::{Cib, Node, management, mark, preference};

/// The status of an action that has begun, and has no result yet.
const PENDING: &str = "-1";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CibError {
    #[error("cibadmin did not print a complete CIB")]
    Xml(#[source] XmlError),
    #[error("cibadmin printed <{0}> instead of <cib>")]
    NotACib(String),
}

impl Cib {
    /// Reads the output of `cibadmin --query`.
    ///
    /// # Errors
    /// [`CibError`] if the text is not a complete CIB. Half a CIB would look like lost nodes.
    pub(crate) fn parse(xml: &str) -> Result<Self, CibError> {
        let root = Element::parse(xml).map_err(CibError::Xml)?;
        if root.name != "cib" {
            return Err(CibError::NotACib(root.name));
        }
        let configured = root.below(&["configuration", "nodes", "node"]);
        let seen = root.below(&["status", "node_state"]);
        // By id, because a node's status does not always contain its name.
        let mut nodes: BTreeMap<&str, Node> = BTreeMap::new();
        for element in configured {
            let node = node(&mut nodes, element);
            node.is_remote = element.attribute("type") == "remote";
            node.permanent = values(element, &["instance_attributes", "nvpair"]);
        }
        for element in seen {
            let node = node(&mut nodes, element);
            node.online = is_yes(element.attribute("in_ccm"), "true")
                && is_yes(element.attribute("crmd"), "online")
                && element.attribute("join") == "member";
            node.is_remote |= element.attribute("remote_node") == "true";
            node.expected = element.attribute("expected") == "member";
            node.transient =
                values(element, &["transient_attributes", "instance_attributes", "nvpair"]);
            node.promotes = element
                .below(&["lrm", "lrm_resources", "lrm_resource", "lrm_rsc_op"])
                .filter(|it| {
                    it.attribute("operation") == "promote" && it.attribute("op-status") == PENDING
                })
                .filter_map(|it| Some(it.attribute("id").strip_suffix("_last_0")?.to_owned()))
                .collect();
        }
        for node in nodes.values_mut() {
            for wish in preference::read(&root, node) {
                let sum = node.preferences.entry(wish.resource.clone()).or_default();
                *sum = score::add(*sum, wish.score);
                if wish.is_target {
                    node.target_of.insert(wish.resource);
                }
            }
        }
        let named = nodes.into_values().filter(|node| !node.name.is_empty());
        let properties =
            values(&root, &["configuration", "crm_config", "cluster_property_set", "nvpair"]);
        // The scheduler runs on the DC.
        let version = properties.get("dc-version").map_or("", String::as_str);
        let fences = fencing::properties(version).iter().find_map(|name| properties.get(*name));
        let mut sets = root.below(&["configuration", "crm_config", "cluster_property_set"]);
        let marks = sets.find(|set| set.attribute("id") == mark::SET);
        let mark = marks.map(|set| set.children.last().map_or("", |pair| pair.attribute("id")));
        Ok(Self {
            unmanaged: management::unmanaged(&root),
            has_move_by_hand: root
                .below(&["configuration", "constraints", "rsc_location"])
                .any(|it| location::is_by_hand(it.attribute("id"))),
            nodes: named.map(|node| (node.name.clone(), node)).collect(),
            fences: fences.and_then(|value| truth(value)).unwrap_or(true),
            ignores_quorum: properties.get("no-quorum-policy").is_some_and(|it| it == "ignore"),
            admin_epoch: root.attribute("admin_epoch").parse().unwrap_or(0),
            epoch: root.attribute("epoch").parse().unwrap_or(0),
            mark: mark.map(str::to_owned),
            hidden: None,
        })
    }
}

fn node<'a, 'b>(nodes: &'b mut BTreeMap<&'a str, Node>, element: &'a Element) -> &'b mut Node {
    let id = element.attribute("id");
    let node = nodes.entry(id).or_insert_with(|| Node { id: id.to_owned(), ..Node::default() });
    if node.name.is_empty() {
        element.attribute("uname").clone_into(&mut node.name);
    }
    node
}

/// Names and values of the `<nvpair>` elements at the end of `path`.
fn values(root: &Element, path: &[&str]) -> BTreeMap<String, String> {
    let pair = |element: &Element| {
        (element.attribute("name").to_owned(), element.attribute("value").to_owned())
    };
    root.below(path).map(pair).collect()
}

/// Membership is a word up to Pacemaker 2.1. Since then it is the time of joining, or 0.
fn is_yes(value: &str, word: &str) -> bool {
    value == word || value.parse::<u64>().is_ok_and(|since| since > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cib::{
        Names, Preference,
        claim::{DataStatus, Score, Status},
        durability::agreement,
    };

    const XML: &str = r#"<?xml version="1.0"?>
<cib have-quorum="1" dc-uuid="1">
  <configuration><crm_config/>
    <nodes>
      <node id="1" uname="pg01"><instance_attributes id="nodes-1">
        <nvpair id="nodes-1-a" name="Postgresql-data-status" value="LATEST"/>
      </instance_attributes></node>
      <node id="2" uname="pg02"/>
      <node id="3" uname="pg03"/>
    </nodes><resources/><constraints/>
  </configuration>
  <status>
    <node_state id="1" uname="pg01" in_ccm="true" crmd="online" join="member" expected="member">
      <transient_attributes id="1"><instance_attributes id="status-1">
        <nvpair id="s1" name="Postgresql-status" value="PRI"/>
        <nvpair id="s2" name="master-Postgresql" value="1000"/>
        <nvpair id="s3" name="Postgresql-address" value="172.17.0.4"/>
      </instance_attributes></transient_attributes>
    </node_state>
    <node_state id="2" uname="pg02" in_ccm="1795205000" crmd="1795205001" join="member"/>
    <node_state id="3" uname="pg03" in_ccm="0" crmd="0" join="down" expected="member"/>
  </status>
</cib>"#;

    #[test]
    fn nodes_and_both_kinds_of_attributes_are_read() {
        let names = Names::of("Postgresql");
        let cib = Cib::parse(XML).expect("a CIB");
        let first = cib.node("pg01").expect("there");
        assert_eq!(first.status(&names), Some(Status::Primary));
        assert_eq!(first.data_status(&names), Some(DataStatus::Latest));
        assert_eq!(first.score(&names), Some(Score::PRIMARY));
        assert_eq!(cib.primary_other_than("pg02", &names), Some(first));
        assert_eq!(cib.primary_other_than("pg01", &names), None);
    }

    #[test]
    fn membership_is_read_in_the_old_and_the_new_form() {
        let cib = Cib::parse(XML).expect("a CIB");
        let online: Vec<bool> = cib.nodes.values().map(|node| node.online).collect();
        assert_eq!(online, [true, true, false]);
    }

    #[test]
    fn of_two_nodes_one_that_is_lost_and_not_fenced_may_go_on() {
        let pair = |expected: &str, property: &str| {
            let text = format!(
                "<cib><configuration><crm_config><cluster_property_set>{property}</cluster_property_set>\
                 </crm_config><nodes><node id=\"1\" uname=\"pg01\"/><node id=\"2\" uname=\"pg02\"/></nodes>\
                 </configuration><status><node_state id=\"2\" uname=\"pg02\" in_ccm=\"0\" crmd=\"0\" \
                 join=\"down\" expected=\"{expected}\"/></status></cib>"
            );
            let cib = Cib::parse(&text).expect("a CIB");
            cib.unfenced_other("pg01").map(|node| node.name.clone())
        };
        let named = |name, value| format!("<nvpair id=\"s\" name=\"{name}\" value=\"{value}\"/>");
        let set = |value| named("stonith-enabled", value);
        assert_eq!(pair("member", "").as_deref(), Some("pg02"));
        assert_eq!(pair("member", &set("true")).as_deref(), Some("pg02"));
        assert_eq!(pair("down", &set("true")), None);
        assert_eq!(pair("member", &set("False")), None);
        for (version, old, new, fences) in [
            ("3.0.2-9a5e54bae", "false", "true", true),
            ("3.0.2-9a5e54bae", "true", "no", false),
            ("3.0.1-16e74fc4d", "true", "no", true),
            ("3.0.1-16e74fc4d", "false", "true", false),
        ] {
            let all = [named("dc-version", version), set(old), named("fencing-enabled", new)];
            assert_eq!(pair("member", &all.concat()).is_some(), fences, "{all:?}");
        }
        assert_eq!(pair("member", &[named("dc-version", "3.0.2"), set("off")].concat()), None);
        // Of three nodes, only the majority continues.
        let three = Cib::parse(XML).expect("a CIB");
        assert_eq!(three.unfenced_other("pg01"), None);
        // A node that was taken out but not removed, or a remote node, changes nothing.
        let mut odd = three.clone();
        odd.nodes.get_mut("pg02").expect("there").online = false;
        assert_eq!(odd.unfenced_other("pg01").map(|node| &*node.name), Some("pg03"));
    }

    #[test]
    fn a_ban_wins_over_every_other_constraint_for_the_node_and_a_failovers_target_over_scores() {
        let names = Names::of("Postgresql");
        let own = "pgcm-prefer-Postgresql";
        for (given, expected) in [
            ([("a", "-INFINITY"), ("b", "INFINITY")], Preference::Banned),
            ([("a", "500"), ("b", "-INFINITY")], Preference::Banned),
            ([("a", "INFINITY"), ("b", "-500")], Preference::Score(1_000_000)),
            ([("a", "50"), ("b", "-20")], Preference::Score(30)),
            ([(own, "1"), ("b", "-20")], Preference::Target),
            ([(own, "1"), ("b", "-INFINITY")], Preference::Banned),
        ] {
            let constraint = |(id, score)| {
                format!(
                    "<rsc_location id='{id}' rsc='Postgresql' role='Promoted' node='pg02' score='{score}'/>"
                )
            };
            let constraints = given.map(constraint).concat();
            let xml =
                XML.replace("<constraints/>", &format!("<constraints>{constraints}</constraints>"));
            let cib = Cib::parse(&xml).expect("a CIB");
            assert_eq!(cib.nodes["pg02"].preference(&names), expected, "{given:?}");
        }
    }

    #[test]
    fn remote_and_guest_nodes_have_no_vote() {
        let xml =
            XML.replace("</nodes>", "<node id='far' uname='far' type='remote'/></nodes>").replace(
                "</status>",
                "<node_state id='vm' uname='vm' remote_node='true' in_ccm='true'/></status>",
            );
        let cib = Cib::parse(&xml).expect("a CIB");
        assert_eq!(cib.nodes.len(), 5);
        let agreed = |others| {
            let theirs = vec![cib.clone(); others];
            let agreed =
                agreement(&cib, "pg01", &Names::of("Postgresql"), &theirs).expect("enough");
            (agreed.is_unanimous, agreed.needs_quorum)
        };
        assert_eq!([agreed(1), agreed(2)], [(false, false), (true, false)]);
    }

    #[test]
    fn only_a_promotion_without_a_result_still_runs() {
        for (operation, status, expected) in
            [("promote", -1, true), ("start", -1, false), ("promote", 0, false)]
        {
            let history = format!(
                "<lrm><lrm_resources><lrm_resource><lrm_rsc_op id='db_last_0' operation='{operation}' op-status='{status}'/>\
                 </lrm_resource></lrm_resources></lrm></node_state>"
            );
            let cib = Cib::parse(&XML.replace("</node_state>", &history)).expect("a CIB");
            assert_eq!(cib.nodes["pg01"].promotes.contains("db"), expected, "{operation} {status}");
        }
    }

    #[test]
    fn half_a_cib_is_refused() {
        let cut = &XML[..XML.len() - 20];
        assert!(matches!(Cib::parse(cut), Err(CibError::Xml(XmlError::CutShort { .. }))));
        assert_eq!(Cib::parse(""), Err(CibError::Xml(XmlError::Empty)));
        assert_eq!(Cib::parse("<html></html>"), Err(CibError::NotACib("html".to_owned())));
    }
}
