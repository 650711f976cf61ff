//! Finds a PgBouncer that the primary no longer admits. Postgres says that only after the password, which pgcm does not
//! have. So the agents say what they know, and this compares it. No IO.

use crate::pgbouncer::login::Login;

/// What an agent knows about logins to the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Admission {
    /// Those that its PgBouncer makes for clients.
    pub needed: Vec<Login>,
    /// Those that its Postgres refuses. An empty name stands for all.
    pub barred: Vec<Login>,
}

/// A sentence if the `primary` bars all logins that the PgBouncer of `host` needs. Somebody may have meant to bar a few.
pub fn locked_out(host: &str, proxy: &Admission, primary: &Admission) -> Option<String> {
    let fits = |pattern: &str, name: &str| pattern.is_empty() || pattern == name;
    let is_barred = |login: &Login| {
        primary
            .barred
            .iter()
            .any(|it| fits(&it.user, &login.user) && fits(&it.database, &login.database))
    };
    let first = proxy.needed.first().filter(|_| proxy.needed.iter().all(is_barred))?;
    Some(format!(
        "PgBouncer on {host} cannot log in to the primary ({first}); look at LOGIN, VALID UNTIL and CONNECTION LIMIT of \
         the role, and at ALLOW_CONNECTIONS and CONNECTION LIMIT of the database"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pgbouncer_is_locked_out_if_none_of_its_logins_is_admitted() {
        let logins = |all: &[(&str, &str)]| {
            let login = |&(user, database): &(&str, &str)| Login {
                user: user.into(),
                database: database.into(),
            };
            all.iter().map(login).collect()
        };
        let primary =
            Admission { barred: logins(&[("old", ""), ("", "closed")]), ..Admission::default() };
        for (needed, is_out) in [
            (&[][..], false),
            (&[("old", "shop")], true),
            (&[("old", "shop"), ("new", "closed")], true),
            (&[("old", "shop"), ("new", "shop")], false),
        ] {
            let proxy = Admission { needed: logins(needed), ..Admission::default() };
            assert_eq!(locked_out("app01", &proxy, &primary).is_some(), is_out, "{needed:?}");
        }
    }
}
