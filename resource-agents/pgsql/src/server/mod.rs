//! What several actions do with the server of this node: start it, ask it, stop it, and show where it listens.
//!
//! [`unfinished`] remembers a start or a promotion that takes longer than its action.

pub(crate) mod launch;
pub(crate) mod own_address;
pub(crate) mod reachable;
pub(crate) mod shutdown;
pub(crate) mod state;
pub(crate) mod unfinished;
