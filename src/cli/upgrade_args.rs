//! The flags of `pgcm upgrade`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::{
    cli::{args::Output, setup_args::Consent},
    config::section::Span,
};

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
    /// Make a highly available copy with the new version next to the cluster, let it follow, and compare all rows
    ///
    /// Run it as root on any node, after you have installed the new Postgres on all of them. It shows its plan, and asks
    /// once. It goes on if the terminal is lost. If it stops, run it again.
    Start(Start),

    /// Name everything that prevents `prepare`; runs on the machine of the new primary, and changes nothing
    ///
    /// It tries pg_upgrade on a copy of the schema, in a temporary directory next to the new data directory.
    Check(Machine),

    /// Make a new cluster that you set up yourself, and let it follow; can be repeated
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

        /// It asks nothing anyway; this lets a script call all steps alike
        #[arg(long, short, hide = true)]
        yes: bool,

        #[command(flatten)]
        held: Held,
    },

    /// Stay on the new cluster, give up the way back, and allow DDL again
    ///
    /// After `start`, it also stops the old cluster, and gives the new one its port, units and files.
    Finish(Sure),

    /// Stay on the old cluster, or switch back to it, and allow DDL again
    ///
    /// After `start`, it also removes the new cluster, and undoes all changes to the old one.
    Abort(Sure),
}

fn major(text: &str) -> Result<u32, String> {
    text.parse().map_err(|_| "name only the major version, such as 18; pgcm takes the minor release that is installed".to_owned())
}

impl Step {
    pub fn is_dry_run(&self) -> bool {
        match self {
            Self::Start(Start { consent, .. })
            | Self::Finish(Sure { consent, .. })
            | Self::Abort(Sure { consent, .. }) => consent.dry_run,
            _ => matches!(self, Self::Switch { dry_run: true, .. }),
        }
    }

    /// Whether it may work on the nodes for a long time, and goes on where an earlier run has died.
    pub fn changes_nodes(&self) -> bool {
        matches!(self, Self::Start(_) | Self::Finish(_) | Self::Abort(_))
    }
}

#[derive(Debug, Args)]
pub struct Machine {
    /// The new major version; default: the newest one on this machine
    #[arg(long, value_name = "VERSION", value_parser = major)]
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
pub struct Start {
    /// The new major version; default: the newest one on this machine
    #[arg(long, value_name = "VERSION", value_parser = major)]
    pub to: Option<u32>,

    /// The port of the new cluster until `finish`; default: the next free one
    #[arg(long)]
    pub port: Option<u16>,

    /// The nodes that get the new cluster, such as new machines that have joined; default: all
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub nodes: Vec<String>,

    /// The archive_command of the new cluster, which needs an archive of its own
    #[arg(long, value_name = "COMMAND")]
    pub archive_command: Option<String>,

    /// The restore_command that goes with it
    #[arg(long, value_name = "COMMAND", requires = "archive_command")]
    pub restore_command: Option<String>,

    /// Restart a synchronous standby although no other one can take its role
    #[arg(long)]
    pub without_synchronous: bool,

    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct Sure {
    /// Delete the data of the cluster that is given up; also after the upgrade has ended
    #[arg(long)]
    pub delete_data: bool,

    /// For the timer of a node: only complete the part of `finish` in which the cluster manager does not act
    #[arg(long, hide = true)]
    pub only_unmanaged: bool,

    /// Restart a synchronous standby although no other one can take its role
    #[arg(long)]
    pub without_synchronous: bool,

    #[command(flatten)]
    pub consent: Consent,
}
