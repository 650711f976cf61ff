//! gRPC between agents, over TLS. This module also contains the generated code.

pub mod agent;
pub mod answer;
pub mod authority;
pub mod client;
pub mod convert;
mod moves;

pub use crate::rpc::client::{Peer, PeerError, PeerOptions, host_of};

/// The generated messages, client and server of `proto/pgcm/v1/`.
#[expect(clippy::too_many_lines, reason = "generated code")]
pub mod pb {
    tonic::include_proto!("pgcm.v1");

    /// The description of all services, for code that needs a list of all methods.
    pub const DESCRIPTOR: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/agent_descriptor.bin"));
}

/// Metadata key with the exact reason, for status codes that have several meanings.
pub const REASON: &str = "pgcm-reason";
/// The call's fencing token is lower than one that the agent has seen.
pub const STALE_TOKEN: &str = "stale-token";
/// Open transactions did not end in time. Clients are running again.
pub const BUSY: &str = "busy";
/// Another attempt holds the pause.
pub const TAKEN: &str = "taken";
/// The agent has no component for such a call.
pub const NO_PART: &str = "no-part";

/// What a [`PeerError`] calls the request to pause all clients.
pub const PAUSE: &str = "pause";
