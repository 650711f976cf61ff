//! How the resource agent asks the operator to choose the data of a node, and how the operator answers.
//!
//! Both are transient node attributes. Their names begin with that of the resource and a hyphen.

use pgcm_system::shell;

/// Why the agent promotes no node.
pub const UNDECIDED: &str = "undecided";
/// True on the node whose data the operator has chosen.
pub const CHOSEN: &str = "chosen";

/// The command that chooses the data of `node`.
pub fn command(resource: &str, node: &str) -> String {
    let name = format!("{resource}-{CHOSEN}");
    shell::line(&[
        "crm_attribute",
        "--node",
        node,
        "--name",
        &name,
        "--update",
        "true",
        "--lifetime",
        "reboot",
    ])
}
