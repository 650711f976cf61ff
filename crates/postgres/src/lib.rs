//! What pgcm asks a Postgres server, and what it shares with the resource agent: sessions, positions and the log.
//!
//! This crate must not talk to a cluster manager, etcd or PgBouncer. It reports facts and carries out single
//! actions. Which node becomes the primary is decided elsewhere.
//!
//! Start with [`observer`], which has the questions of pgcm, and with [`session`], which opens every connection.

pub mod archive_switch;
pub mod conf;
pub mod conninfo;
pub mod control_file;
pub mod facts;
mod fast_path;
pub mod history;
pub mod installation;
pub mod local;
mod log_format;
pub mod lsn;
pub mod observer;
pub mod pgcm_conf;
pub mod pid_file;
pub mod recovery;
pub mod remote;
pub mod replay;
pub mod server_log;
pub mod session;
pub mod silent_clients;
pub mod standby;
pub mod terminated;
pub mod upgrade;
