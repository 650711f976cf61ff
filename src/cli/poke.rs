//! `pgcm poke`

use pgcm_system::poke::{self, Urgency};

use crate::{
    cli::{CommandResult, OrComplain},
    exit::Exit,
};

pub(crate) fn run() -> CommandResult {
    poke::poke_all(Urgency::Soon).or_complain(Exit::Unreachable)?;
    Ok(Exit::Done)
}
