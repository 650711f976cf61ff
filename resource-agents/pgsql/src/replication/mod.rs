//! The regular work on a running server. The action `monitor` does it, on the [`primary`] and on a [`standby`].
//!
//! The modules whose names end in `_plan` decide and do no IO. [`slots`] carries out the plan for replication
//! slots. The SQL that creates a slot is in [`crate::postgres::slot_sql`].

pub(crate) mod archive;
pub(crate) mod candidate;
mod cascade;
pub(crate) mod demoted;
pub(crate) mod departure;
pub(crate) mod minimums;
pub(crate) mod primary;
pub(crate) mod quorum_plan;
pub(crate) mod second_copy;
pub(crate) mod slot_plan;
pub(crate) mod slots;
pub(crate) mod standby;
pub(crate) mod step;
pub(crate) mod sync_plan;
