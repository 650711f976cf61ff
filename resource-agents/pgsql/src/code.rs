//! The exit codes of the OCF 1.1 resource agent API.

/// How an action ended, as Pacemaker understands it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OcfCode {
    /// Done. For a monitor: running as a standby.
    Success = 0,
    /// This node is in a wrong state. Pacemaker recovers the resource, here or on another node.
    Generic = 1,
    /// A parameter does not fit this node. Pacemaker does not try this node again.
    Arguments = 2,
    /// Unknown action.
    Unimplemented = 3,
    /// Wrong owner or permissions on this node. Pacemaker does not try this node again.
    Permission = 4,
    /// Something is missing on this node. Pacemaker does not try this node again.
    Installed = 5,
    /// The resource's parameters are wrong. Pacemaker tries no node.
    Configured = 6,
    /// Cleanly stopped.
    NotRunning = 7,
    /// Running as the primary.
    RunningPromoted = 8,
}
