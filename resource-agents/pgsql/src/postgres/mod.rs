//! One Postgres server, as only the agent needs it: its processes, its files and its SQL sessions.
//!
//! These modules report facts and carry out single actions. They know nothing of Pacemaker. Start with [`postmaster`]
//! for processes and files, and with [`local`] for SQL. What pgcm needs too is in [`pgcm_postgres`].

pub(crate) mod ancestry;
pub(crate) mod backup;
pub(crate) mod backup_files;
pub(crate) mod branch;
mod branch_files;
pub(crate) mod control_data;
mod directory;
pub(crate) mod divergent_wal;
pub(crate) mod divergent_wal_files;
pub(crate) mod dropped_wal;
pub(crate) mod last_words;
pub(crate) mod layout;
pub(crate) mod local;
pub(crate) mod own_files;
pub(crate) mod peer;
pub(crate) mod postmaster;
pub(crate) mod quorum;
pub(crate) mod requirements;
pub(crate) mod rewind;
pub(crate) mod rewind_files;
pub(crate) mod row;
pub(crate) mod same_wal;
pub(crate) mod server_log;
pub(crate) mod settings;
pub(crate) mod slot;
pub(crate) mod slot_sql;
pub(crate) mod timeline;
mod title;
pub(crate) mod upstream;
