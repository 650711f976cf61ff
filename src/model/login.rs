//! Logins of PgBouncer to the primary.

use std::fmt;

/// Nobody has this name. PgBouncer asks Postgres for its password, as it does for each user that is not in `auth_file`.
pub const STRANGER: &str = "pgcm_unknown_user";

/// Whom PgBouncer connects as, and to which of its databases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    pub database: String,
    pub user: String,
}

impl fmt::Display for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.user.as_str() {
            STRANGER => write!(f, "database {}, auth_user and auth_query", self.database),
            user => write!(f, "database {}, user {user}", self.database),
        }
    }
}

/// What an agent knows about logins to the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Admission {
    /// Those that its PgBouncer makes for clients.
    pub needed: Vec<Login>,
    /// Those that its Postgres refuses. An empty name stands for all.
    pub barred: Vec<Login>,
}
