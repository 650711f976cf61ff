//! `pgcm poke`

use pgcm_system::poke::{self, Urgency};

use crate::{cli::complain, exit::Exit};

pub(crate) fn run() -> Exit {
    match poke::poke_all(Urgency::Soon) {
        Ok(()) => Exit::Done,
        Err(error) => complain(&error, Exit::Unreachable),
    }
}
