//! The first fields of `global/pg_control`, which are the same in all supported versions of Postgres.

use std::{io::Read, path::Path};

use pgcm_system::files;

/// Values of Postgres' `DBState`.
const SHUTTING_DOWN: u32 = 3;
const IN_PRODUCTION: u32 = 6;

/// Offsets in Postgres' `ControlFileData`, which begins with the system identifier.
const STATE_AT: usize = 16;
const CHECKPOINT_TIMELINE_AT: usize = 48;

#[derive(Debug, Clone, Copy)]
pub struct ControlFile {
    pub system_identifier: u64,
    pub checkpoint_timeline: u32,
    state: u32,
}

impl ControlFile {
    /// Reads the file of this `data` directory. It does not verify the checksum.
    pub fn read(data: &Path) -> Option<Self> {
        let mut bytes = [0; CHECKPOINT_TIMELINE_AT + 4];
        files::open(&data.join("global/pg_control")).ok()?.read_exact(&mut bytes).ok()?;
        Some(Self {
            system_identifier: u64::from_ne_bytes(*bytes.first_chunk()?),
            checkpoint_timeline: u32::from_ne_bytes(*bytes.last_chunk()?),
            state: u32::from_ne_bytes(*bytes[STATE_AT..].first_chunk()?),
        })
    }

    /// Whether this is a primary that has not finished a shutdown checkpoint.
    pub fn lacks_shutdown_checkpoint(self) -> bool {
        matches!(self.state, SHUTTING_DOWN | IN_PRODUCTION)
    }
}
