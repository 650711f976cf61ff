//! The flags of the commands that add and remove machines.

use std::path::PathBuf;

use clap::Args;

use crate::{config::section::Span, model::invitation::Role};

/// How long a token is valid by default.
pub(super) const LIFETIME: &str = "2h";

#[derive(Debug, Clone, Copy, Args)]
pub struct Consent {
    /// Show what would be done; change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Do not ask
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct Pooler {
    /// A database of PgBouncer that leads to the primary, although pgcm cannot see that; may be given several times
    #[arg(long = "database", value_name = "NAME")]
    pub databases: Vec<String>,

    /// File with the password of PgBouncer's `auth_user`, if PgBouncer has no `auth_file`
    #[arg(long, value_name = "PATH")]
    pub auth_password_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Init {
    /// The cluster, if this machine has several
    #[arg(long, value_name = "NAME")]
    pub cluster: Option<String>,

    #[command(flatten)]
    pub pooler: Pooler,

    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct Join {
    /// What `pgcm init` or `pgcm token` has printed; all local users can see an argument [default: read it from standard
    /// input]
    pub token: Option<String>,

    /// File with the token
    #[arg(long, value_name = "PATH", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,

    #[command(flatten)]
    pub pooler: Pooler,

    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct Leave {
    /// Another machine, which is gone for good [default: this one]
    pub machine: Option<String>,

    /// Leave PgBouncer pointed at the present primary, because its old way there is gone. It will not follow the next one
    #[arg(long, conflicts_with = "machine")]
    pub stay_at_primary: bool,

    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct LoadBalancer {
    /// The port of the PgBouncers on the nodes
    #[arg(long, value_name = "PORT", default_value_t = 6432)]
    pub port: u16,

    /// Change only this section, which may be one for readers; may be given several times [default: all that lead to that port of the primary's node]
    #[arg(long = "section", value_name = "NAME")]
    pub sections: Vec<String>,

    /// Put the old lines back
    #[arg(long)]
    pub undo: bool,

    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct Token {
    /// What machines join as
    #[arg(value_enum)]
    pub role: Role,

    /// How many machines may join with it
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub uses: u32,

    /// How long it is valid; at most seven days
    #[arg(long, value_name = "SPAN", default_value = LIFETIME)]
    pub lifetime: Span,
}

#[derive(Debug, Args)]
pub struct Rebuild {
    /// Continue although the old data cannot be kept
    #[arg(long)]
    pub delete_data: bool,

    /// Maximum time for the copy
    #[arg(long, value_name = "SPAN", default_value = "24h")]
    pub timeout: Span,

    #[command(flatten)]
    pub consent: Consent,
}
