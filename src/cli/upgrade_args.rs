//! The flags of `pgcm upgrade`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::{cli::args::Output, config::section::Span};

#[derive(Debug, Args)]
pub struct Upgrade {
    #[command(subcommand)]
    pub step: Step,

    /// File with the password of the role `pgcm_upgrade`
    #[arg(
        long,
        global = true,
        value_name = "PATH",
        default_value = "/etc/pgsql-cluster-manager/upgrade.password"
    )]
    pub password_file: PathBuf,

    /// Continue although this check refuses; may be given several times
    #[arg(long = "override", global = true, value_name = "CHECK")]
    pub overrides: Vec<String>,

    /// Format of the result
    #[arg(long, global = true, value_enum, default_value = "text")]
    pub output: Output,
}

#[derive(Debug, Subcommand)]
pub enum Step {
    /// Name everything that prevents an upgrade; runs on the machine of the new primary, and changes nothing
    ///
    /// It tries pg_upgrade on a copy of the schema, in a temporary directory next to the new data directory.
    Check(Machine),

    /// Make the new cluster, and let it follow; can be repeated
    ///
    /// The first run refuses DDL from then on, copies the primary to this machine, and converts the copy. Run it again once
    /// the new cluster has a manager, standbys and supervises. Clients notice nothing else.
    Prepare {
        #[command(flatten)]
        machine: Machine,

        /// How long to wait for the new cluster, or for its lag to shrink
        #[arg(long, value_name = "DURATION", default_value = "10m")]
        timeout: Span,
    },

    /// Show both clusters, the lag, and what does not expire
    Status,

    /// Compare all rows of both clusters; clients wait once, for a moment
    Verify(Held),

    /// Copy the tables at which replication is stuck to the passive cluster again
    ///
    /// The writers of each table wait for up to 0.1 s at a time, until pgcm has a snapshot. Replication of its database waits until the copy ends.
    Repair {
        /// The database of the tables that you name
        #[arg(long, value_name = "NAME", requires = "tables")]
        database: Option<String>,

        /// Copy this table in any case; may be given several times
        #[arg(long = "table", value_name = "NAME", requires = "database")]
        tables: Vec<String>,
    },

    /// Move clients to the new cluster; they wait, and no query fails
    Switch {
        /// Move them to the old cluster
        #[arg(long)]
        back: bool,

        /// Run the checks; change nothing
        #[arg(long)]
        dry_run: bool,

        #[command(flatten)]
        held: Held,
    },

    /// Stay on the new cluster, give up the way back, and allow DDL again
    Finish(Sure),

    /// Stay on the old cluster, or switch back to it, and allow DDL again
    Abort(Sure),
}

#[derive(Debug, Args)]
pub struct Machine {
    /// The new major version; default: the newest one on this machine
    #[arg(long, value_name = "VERSION")]
    pub to: Option<u32>,

    /// Data directory of the new cluster; default: /var/lib/postgresql/VERSION/main, or /var/lib/pgsql/VERSION/data
    #[arg(long, value_name = "PATH")]
    pub data: Option<PathBuf>,

    /// Directory with the programs of the old version, if no package has installed them
    #[arg(long, value_name = "PATH")]
    pub old_bindir: Option<PathBuf>,

    /// The same for the new version
    #[arg(long, value_name = "PATH")]
    pub new_bindir: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Held {
    /// How often to try if clients would wait too long
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub attempts: u32,

    /// Instead of `failover.drain-budget`; also the longest wait for the last changes, which is otherwise 1 s
    #[arg(long, value_name = "DURATION")]
    pub drain_budget: Option<Span>,

    /// Instead of `failover.drain-timeout`: how long to look for a moment at which all transactions end soon
    #[arg(long, value_name = "DURATION")]
    pub drain_timeout: Option<Span>,

    /// A database of PgBouncer whose session pools pgcm may disconnect; may be given several times
    #[arg(long, value_name = "DATABASE")]
    pub disconnect_sessions: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Sure {
    /// Do not ask
    #[arg(long, short)]
    pub yes: bool,
}
