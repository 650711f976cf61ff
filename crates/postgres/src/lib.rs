//! One Postgres server: its processes, its files and its SQL sessions.
//!
//! This crate must not talk to Pacemaker, etcd or PgBouncer. It reports facts and carries out single
//! actions. Which node becomes the primary is decided elsewhere.
//!
//! Start with [`postmaster`] for a server's processes and files, and with [`local`] and [`observer`] for its SQL
//! sessions.

pub mod ancestry;
pub mod backup;
pub mod backup_files;
pub mod conninfo;
pub mod control_data;
pub mod divergent_wal;
pub mod divergent_wal_files;
pub mod facts;
pub mod last_words;
pub mod layout;
pub mod local;
pub mod log_format;
pub mod lsn;
pub mod observer;
pub mod own_files;
pub mod pid_file;
pub mod postmaster;
pub mod process;
pub mod quorum;
pub mod receiver;
pub mod replay;
pub mod requirements;
pub mod rewind;
pub mod rewind_files;
pub mod row;
pub mod same_wal;
pub mod server_log;
pub mod session;
pub mod settings;
pub mod slot;
pub mod slot_sql;
pub mod standby;
pub mod terminated;
pub mod timeline;
mod title;
