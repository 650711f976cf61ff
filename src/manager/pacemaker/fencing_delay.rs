//! Decides whether Pacemaker waits too long before it fences a lost primary. No IO. Each finding says what to do.

use std::time::Duration;

use pgcm_pacemaker::{interval, xml::Element};

use crate::{
    manager::pacemaker::resource::options,
    model::{Check, Finding},
};

/// A shorter delay hardly matters next to the other steps of a recovery.
const NOTABLE: Duration = Duration::from_secs(5);

/// A random delay of up to this time, and a fixed one.
const MAX: &str = "pcmk_delay_max";
const BASE: &str = "pcmk_delay_base";

/// The devices that wait before they fence `primary`. The cluster has `nodes` nodes.
pub(super) fn findings(cib: &Element, primary: &str, nodes: usize) -> Vec<Finding> {
    let all = cib.descendants().into_iter().filter(|it| it.name == "primitive");
    let devices = all.filter(|it| it.attribute("class") == "stonith" && fences(it, primary));
    let finding = |device: &Element| {
        let (name, delay) = delay(device, primary).filter(|(_, delay)| *delay >= NOTABLE)?;
        let device = device.attribute("id");
        let remove = format!("crm_resource --resource {device} --delete-parameter {name}");
        let remedy = if nodes > 2 {
            format!("only the side with quorum fences, so no delay is needed; run: {remove}")
        } else if name == MAX {
            format!(
                "two nodes need a delay, or they could fence each other, but a few seconds for one of them are enough: \
                 set {BASE} there, and run: {remove}"
            )
        } else {
            return None;
        };
        let words = format!(
            "{device} waits up to {delay:?} before it fences {primary} ({name}). If that machine dies, clients \
             wait that much longer for a new primary"
        );
        Some(Check::Fencing.warn(words, remedy))
    };
    devices.filter_map(finding).collect()
}

fn parameter<'a>(device: &'a Element, name: &str) -> &'a str {
    let mut all = options(device, "instance_attributes");
    all.find(|(own, _)| *own == name).map_or("", |(_, value)| value)
}

/// Whether `device` is for `node`. One without a list can be for every node.
fn fences(device: &Element, node: &str) -> bool {
    let lists = ["pcmk_host_list", "pcmk_host_map"].map(|name| parameter(device, name));
    let mut names = lists.iter().flat_map(|list| list.split([' ', ',', ';', ':', '=']));
    lists.concat().is_empty() || names.any(|name| name.eq_ignore_ascii_case(node))
}

/// The longest delay before `device` fences `node`, and the parameter that causes it.
fn delay(device: &Element, node: &str) -> Option<(&'static str, Duration)> {
    let max = interval::parse(parameter(device, MAX)).filter(|max| !max.is_zero());
    let base = parameter(device, BASE);
    // Either one time, or one for each node: `pg01:10s;pg02:0s`.
    let mut pairs = base.split([' ', ';']).filter_map(|pair| pair.split_once(':'));
    let own = pairs.find(|(name, _)| name.eq_ignore_ascii_case(node));
    let base = interval::parse(own.map_or(base, |(_, time)| time));
    max.map(|max| (MAX, max)).or(base.map(|base| (BASE, base)))
}

#[cfg(test)]
mod tests {
    use pgcm_testing::Says;

    use super::*;

    #[test]
    fn a_device_that_waits_before_it_fences_the_primary_is_named() {
        type Parameters<'a> = &'a [(&'a str, &'a str)];
        let found = |parameters: Parameters<'_>, nodes| {
            let pair =
                |(name, value): &(&str, &str)| format!("<nvpair name='{name}' value='{value}'/>");
            let pairs: String = parameters.iter().map(pair).collect();
            let xml = format!(
                "<cib><primitive id='ipmi' class='stonith'><instance_attributes>{pairs}</instance_attributes>\
                 </primitive></cib>"
            );
            let found = findings(&Element::parse(&xml).expect("XML"), "pg01", nodes);
            found.into_iter().map(|finding| finding.to_string()).collect::<String>()
        };
        let cases: [(Parameters<'_>, &str); 9] = [
            (&[], ""),
            (&[(BASE, "4s")], ""),
            (&[(BASE, "5")], "ipmi waits up to 5s before it fences pg01 (pcmk_delay_base)"),
            (&[(BASE, "5"), (MAX, "8s")], "up to 8s before it fences pg01 (pcmk_delay_max)"),
            (&[(BASE, "pg01:10s;pg02:0s")], "up to 10s before"),
            (&[(BASE, "pg02:10s")], ""),
            (&[(BASE, "9s"), ("pcmk_host_list", "pg02 pg03")], ""),
            (&[(BASE, "9s"), ("pcmk_host_list", "pg02,PG01")], "up to 9s before"),
            (&[(BASE, "9s"), ("pcmk_host_map", "pg01:7;pg02:8")], "up to 9s before"),
        ];
        for (parameters, words) in cases {
            let message = found(parameters, 3);
            let fits = message.contains(words) && message.is_empty() == words.is_empty();
            assert!(fits, "{parameters:?}: {message}");
        }
        assert!(
            found(&[(BASE, "5s")], 3).says("no delay is needed; run: crm_resource --resource ipmi")
        );
        assert_eq!(found(&[(BASE, "5s")], 2), "", "this is how two nodes do not fence each other");
        assert!(found(&[(MAX, "30s")], 2).says("set pcmk_delay_base there, and run: crm_resource"));
    }
}
