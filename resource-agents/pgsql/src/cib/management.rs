//! Which resources Pacemaker leaves alone: maintenance mode, and `is-managed=false`.

use std::collections::BTreeSet;

use pgcm_pacemaker::{
    score,
    xml::{Element, truth},
};

/// This set of properties comes before all others.
const FIRST_SET: &str = "cib-bootstrap-options";

pub(super) fn is_on(value: &str) -> bool {
    truth(value) == Some(true)
}

/// The IDs of the cloned primitives that are unmanaged or in maintenance.
pub(super) fn unmanaged<'a>(root: &'a Element) -> BTreeSet<String> {
    let section = |name| root.below(&["configuration", name]).next();
    let properties = root.below(&["configuration", "crm_config", "cluster_property_set"]);
    let is_in_maintenance = values(root, properties, "maintenance-mode").into_iter().any(is_on);
    let clones = ["clone", "master"].map(|kind| root.below(&["configuration", "resources", kind]));
    let mut found = BTreeSet::new();
    for clone in clones.into_iter().flatten() {
        let group = clone.child("group");
        for primitive in group.unwrap_or(clone).all("primitive") {
            let mut templates = root.below(&["configuration", "resources", "template"]);
            let template =
                templates.find(|it| it.attribute("id") == primitive.attribute("template"));
            let levels = [Some(primitive), template, group, Some(clone), section("rsc_defaults")];
            let nearest = |name| {
                let of = |level: &'a Element| values(root, level.all("meta_attributes"), name);
                levels.into_iter().flatten().map(of).find(|it| !it.is_empty()).unwrap_or_default()
            };
            if is_in_maintenance
                || nearest("maintenance").into_iter().any(is_on)
                || nearest("is-managed").into_iter().any(|value| !is_on(value))
            {
                found.insert(primitive.attribute("id").to_owned());
            }
        }
    }
    found
}

/// The values of `name` in the `sets` with the highest rank. Which of those wins depends on Pacemaker's version. Only
/// Pacemaker knows whether a set with a rule applies.
fn values<'a>(
    root: &'a Element,
    sets: impl Iterator<Item = &'a Element>,
    name: &str,
) -> Vec<&'a str> {
    let mut found = Vec::new();
    for set in sets.map(|set| resolve(root, set)).filter(|set| set.child("rule").is_none()) {
        let rank =
            (set.attribute("id") == FIRST_SET, score::parse(set.attribute("score")).unwrap_or(0));
        for pair in set.all("nvpair") {
            let shared = resolve(root, pair);
            let own_name =
                pair.attributes.get("name").map_or(shared.attribute("name"), String::as_str);
            let value = shared.attribute("value");
            if own_name == name && !value.trim_start_matches('#').eq_ignore_ascii_case("default") {
                found.push((rank, value));
            }
        }
    }
    let highest = found.iter().map(|(rank, _)| *rank).max();
    found.into_iter().filter(|(rank, _)| Some(*rank) == highest).map(|(_, value)| value).collect()
}

/// The element that `element` stands for, if it has an `id-ref`.
fn resolve<'a>(root: &'a Element, element: &'a Element) -> &'a Element {
    let Some(id) = element.attributes.get("id-ref") else { return element };
    root.descendants().into_iter().find(|it| it.attribute("id") == id).unwrap_or(element)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_meta_attribute_counts() {
        let set = |pair: Option<(&str, &str)>| {
            let pair = pair.map(|(name, value)| format!("<nvpair name='{name}' value='{value}'/>"));
            format!("<meta_attributes>{}</meta_attributes>", pair.unwrap_or_default())
        };
        let (off, on) = (Some(("is-managed", "false")), Some(("is-managed", "true")));
        for (levels, expected) in [
            ([None, None, None], false),
            ([off, None, None], true),
            ([None, Some(("maintenance", "Yes")), None], true),
            ([None, None, off], true),
            ([None, on, off], false),
        ] {
            let [primitive, clone, defaults] = levels.map(set);
            let xml = format!(
                "<cib><configuration><resources><clone>{clone}<primitive id='db'>{primitive}</primitive></clone>\
                 </resources><rsc_defaults>{defaults}</rsc_defaults></configuration></cib>"
            );
            let root = Element::parse(&xml).expect("XML");
            assert_eq!(unmanaged(&root).contains("db"), expected, "{levels:?}");
        }
    }

    #[test]
    fn a_setting_also_counts_through_a_template_a_group_or_a_reference_but_not_under_a_rule() {
        let off = "<meta_attributes id='set'><nvpair id='pair' name='is-managed' value='no'/></meta_attributes>";
        let db = |meta: &str| format!("<primitive id='db' template='pg'>{meta}</primitive>");
        let other = format!("<primitive id='other'>{off}</primitive>");
        let on =
            |score| off.replace("id='set'", &format!("score='{score}'")).replace("'no'", "'yes'");
        let mode = "<nvpair name='maintenance-mode' value='true'/>";
        for (properties, beside, cloned, expected) in [
            ("", other.clone(), db(""), false),
            ("", format!("<template id='pg'>{off}</template>"), db(""), true),
            ("", String::new(), format!("<group>{off}{}</group>", db("")), true),
            ("", other.clone(), db("<meta_attributes id-ref='set'/>"), true),
            ("", other, db("<meta_attributes><nvpair id-ref='pair'/></meta_attributes>"), true),
            ("", String::new(), db(&format!("{}{off}", on(0))), true),
            ("", String::new(), db(&format!("{}{off}", on(5))), false),
            ("", String::new(), db(&off.replace("'no'", "'#Default'")), false),
            (mode, String::new(), db(""), true),
            (&format!("<rule/>{mode}"), String::new(), db(""), false),
        ] {
            let xml = format!(
                "<cib><configuration><crm_config><cluster_property_set>{properties}</cluster_property_set>\
                 </crm_config><resources>{beside}<clone>{cloned}</clone></resources></configuration></cib>"
            );
            let root = Element::parse(&xml).expect("XML");
            assert_eq!(unmanaged(&root).contains("db"), expected, "{xml}");
        }
    }
}
