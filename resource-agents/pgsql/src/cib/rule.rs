//! Evaluates the rule of a location constraint for one node, as Pacemaker does.

use std::cmp::Ordering;

use pgcm_pacemaker::{date, xml::Element};

use crate::cib::Node;

/// Whether `rule` applies to `node`. `None` if only Pacemaker knows, for example because it depends on the day of the
/// week.
pub(super) fn applies(rule: &Element, node: &Node) -> Option<bool> {
    let answers: Vec<_> = rule.children.iter().map(|condition| holds(condition, node)).collect();
    // With `or`, one condition that holds decides. With `and`, one that does not hold decides.
    let decisive = rule.attribute("boolean-op").eq_ignore_ascii_case("or");
    if answers.contains(&Some(decisive)) {
        Some(decisive)
    } else if answers.is_empty() || answers.contains(&None) {
        None
    } else {
        Some(!decisive)
    }
}

fn holds(condition: &Element, node: &Node) -> Option<bool> {
    match condition.name.as_str() {
        "rule" => applies(condition, node),
        "expression" => compare(condition, node),
        "date_expression" if condition.attribute("operation") == "lt" => {
            Some(!date::is_over(Some(condition.attribute("end"))))
        }
        _ => None,
    }
}

/// Compares an attribute of `node` with a value.
fn compare(expression: &Element, node: &Node) -> Option<bool> {
    let name = expression.attribute("attribute");
    let actual = attribute(node, name);
    let is_literal = ["", "literal"].contains(&expression.attribute("value-source"));
    // Pacemaker calculates more attributes whose names begin with `#`.
    if !is_literal || actual.is_none() && name.starts_with('#') {
        return None;
    }
    let value = expression.attribute("value");
    let is_equal = actual.is_some_and(|actual| actual.eq_ignore_ascii_case(value));
    let order = |actual: &str| {
        let (actual, value): (f64, f64) = (actual.parse().ok()?, value.parse().ok()?);
        actual.partial_cmp(&value)
    };
    match (expression.attribute("operation"), actual) {
        ("defined", _) => Some(actual.is_some()),
        ("not_defined", _) => Some(actual.is_none()),
        ("eq", _) => Some(is_equal),
        ("ne", _) => Some(!is_equal),
        (_, None) => Some(false),
        ("lt", Some(actual)) => order(actual).map(Ordering::is_lt),
        ("lte", Some(actual)) => order(actual).map(Ordering::is_le),
        ("gt", Some(actual)) => order(actual).map(Ordering::is_gt),
        ("gte", Some(actual)) => order(actual).map(Ordering::is_ge),
        _ => None,
    }
}

/// The attribute of `node` that has this name in rules.
pub(super) fn attribute<'a>(node: &'a Node, name: &str) -> Option<&'a str> {
    match name {
        "#uname" => Some(&node.name),
        "#id" => Some(&node.id),
        // If both exist, Pacemaker uses the transient one.
        _ => node.transient.get(name).or_else(|| node.permanent.get(name)).map(String::as_str),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_rule_applies_to_a_node_as_pacemaker_says() {
        let attributes = |name: &str, value: &str| BTreeMap::from([(name.into(), value.into())]);
        let node = Node {
            id: "2".to_owned(),
            name: "pg02".to_owned(),
            transient: attributes("pingd", "90"),
            permanent: attributes("site", "dr"),
            ..Node::default()
        };
        let is = |attribute: &str, operation: &str, value: &str| {
            format!("<expression attribute='{attribute}' operation='{operation}' value='{value}'/>")
        };
        let (yes, no) = (is("site", "eq", "DR"), is("site", "ne", "dr"));
        let unknown =
            "<date_expression operation='date_spec'><date_spec hours='9-16'/></date_expression>";
        let nested = format!("<rule boolean-op='or'>{no}{yes}</rule>");
        for (operator, conditions, expected) in [
            ("and", is("#uname", "ne", "pg01"), Some(true)),
            ("and", is("#uname", "ne", "pg02"), Some(false)),
            ("and", is("#id", "eq", "2"), Some(true)),
            ("and", is("rack", "ne", "a"), Some(true)),
            ("and", "<expression attribute='site' operation='defined'/>".to_owned(), Some(true)),
            (
                "and",
                "<expression attribute='site' operation='not_defined'/>".to_owned(),
                Some(false),
            ),
            // As numbers: as text, 100 comes before 90.
            ("and", is("pingd", "lt", "100"), Some(true)),
            ("and", is("pingd", "gte", "100"), Some(false)),
            ("and", is("rack", "lt", "100"), Some(false)),
            ("and", is("#is_dc", "eq", "true"), None),
            ("and", format!("{yes}{no}"), Some(false)),
            ("or", format!("{yes}{no}"), Some(true)),
            ("and", format!("{yes}{nested}"), Some(true)),
            // What is not known matters only if the other conditions do not decide.
            ("and", format!("{no}{unknown}"), Some(false)),
            ("and", format!("{yes}{unknown}"), None),
            ("or", format!("{yes}{unknown}"), Some(true)),
            ("or", format!("{no}{unknown}"), None),
        ] {
            let rule = format!("<rule boolean-op='{operator}'>{conditions}</rule>");
            let found = applies(&Element::parse(&rule).expect("XML"), &node);
            assert_eq!(found, expected, "{rule}");
        }
        let elsewhere = Element::parse("<rule id-ref='other'/>").expect("XML");
        assert_eq!(applies(&elsewhere, &node), None);
    }
}
