//! Which resources Pacemaker leaves alone: maintenance mode, and `is-managed=false`.

use std::collections::BTreeSet;

use pgcm_pacemaker::xml::Element;

/// The words for true.
const ON: [&str; 5] = ["true", "on", "yes", "y", "1"];

pub(super) fn is_on(value: &str) -> bool {
    ON.iter().any(|word| word.eq_ignore_ascii_case(value))
}

/// The IDs of the cloned primitives that are unmanaged or in maintenance. `all`: the cluster is in maintenance mode.
pub(super) fn unmanaged(root: &Element, all: bool) -> BTreeSet<String> {
    let defaults = root.below(&["configuration", "rsc_defaults"]).next();
    let clones = ["clone", "master"].map(|kind| root.below(&["configuration", "resources", kind]));
    let mut found = BTreeSet::new();
    for clone in clones.into_iter().flatten() {
        for primitive in clone.all("primitive") {
            let levels = [Some(primitive), Some(clone), defaults];
            let value = |name| levels.into_iter().flatten().find_map(|level| meta(level, name));
            if all
                || value("maintenance").is_some_and(is_on)
                || value("is-managed").is_some_and(|value| !is_on(value) && value != "default")
            {
                found.insert(primitive.attribute("id").to_owned());
            }
        }
    }
    found
}

/// A meta attribute. Only Pacemaker knows whether a set with a rule applies.
fn meta<'a>(element: &'a Element, name: &str) -> Option<&'a str> {
    let sets = element.all("meta_attributes").filter(|set| set.child("rule").is_none());
    let mut pairs = sets.flat_map(|set| set.all("nvpair"));
    pairs.find(|pair| pair.attribute("name") == name).map(|pair| pair.attribute("value"))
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
            assert_eq!(unmanaged(&root, false).contains("db"), expected, "{levels:?}");
            assert!(unmanaged(&root, true).contains("db"));
        }
    }
}
