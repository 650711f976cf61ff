//! How long Corosync waits for a node that no longer answers, from its configuration.

use std::{path::Path, time::Duration};

use pgcm_system::files;

pub(crate) const CONFIGURATION: &str = "/etc/corosync/corosync.conf";

/// Defaults of Corosync 3.1 in milliseconds: the timeout, and how much longer it is for each node after the second.
const TOKEN_MS: u64 = 3000;
const TOKEN_COEFFICIENT_MS: u64 = 650;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// A node that is silent for this long counts as lost.
    pub token: Duration,
    /// After that, the others need this long to continue without it. When a node returns, all have this long to agree.
    pub consensus: Duration,
    /// How many nodes Corosync has.
    pub nodes: u64,
}

/// The name of the section that begins in `line`. Corosync accepts `node {` and `node{`.
pub(crate) fn section(line: &str) -> Option<&str> {
    line.split_once('{').map(|(name, _)| name.trim())
}

/// The value that `line` gives to `key`. Corosync accepts spaces on both sides of the colon.
pub(crate) fn value<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    let (name, value) = line.split_once(':')?;
    (name.trim() == key).then(|| value.trim())
}

impl Timeouts {
    /// Reads them on this node. `None` if it has no Corosync.
    pub fn read() -> Option<Self> {
        files::read(Path::new(CONFIGURATION)).ok().map(|text| Self::of(&text))
    }

    fn of(text: &str) -> Self {
        let number = |key: &str| {
            let number = text.lines().find_map(|line| value(line, key)?.parse::<u32>().ok());
            number.map(u64::from)
        };
        let nodes: u64 = text.lines().map(|line| u64::from(section(line) == Some("node"))).sum();
        let coefficient = number("token_coefficient").unwrap_or(TOKEN_COEFFICIENT_MS);
        // For a timeout, Corosync takes 0 to mean the default.
        let timeout = |key: &str| number(key).filter(|ms| *ms > 0);
        let token = timeout("token").unwrap_or(TOKEN_MS) + nodes.saturating_sub(2) * coefficient;
        let consensus = timeout("consensus").unwrap_or(token * 12 / 10);
        let [token, consensus] = [token, consensus].map(Duration::from_millis);
        Self { token, consensus, nodes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeouts_grow_with_the_number_of_nodes() {
        let nodes = |count| format!("nodelist {{\n{}}}\n", "    node {\n    }\n".repeat(count));
        for (text, count, token_ms, consensus_ms) in [
            (nodes(2), 2, 3000, 3600),
            (nodes(3), 3, 3650, 4380),
            (nodes(3) + "totem {\n    token: 0\n    consensus: 0\n}\n", 3, 3650, 4380),
            (nodes(3) + "totem {\n    token: 10000\n    consensus: 300\n}\n", 3, 10_650, 300),
            (nodes(5) + "totem {\n    token_coefficient: 0\n}\n", 5, 3000, 3600),
            (nodes(3).replace(" {", "{") + "totem{\n    token : 10000\n}\n", 3, 10_650, 12_780),
        ] {
            let expected = Timeouts {
                token: Duration::from_millis(token_ms),
                consensus: Duration::from_millis(consensus_ms),
                nodes: count,
            };
            assert_eq!(Timeouts::of(&text), expected, "{text}");
        }
    }
}
