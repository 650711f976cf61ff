//! Roles, databases and collations, which logical replication does not carry, in a form that is the same in two versions of Postgres.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    observer::collations::{COLLATIONS, OF_INDEXES},
    upgrade::{
        Answer, Sql,
        fence::{BEFORE, READ_ONLY, UNSET},
        literal,
    },
};

/// Objects such as `role app`, each with a hash of what clients depend on.
pub type Objects = BTreeMap<String, String>;

/// PgBouncer needs the same secret in both clusters, not only the same password.
const OF_SERVER: &str = r#"
    SELECT 'role ' || rolname,
           md5(concat_ws(' ', rolsuper, rolinherit, rolcanlogin, rolbypassrls, rolconnlimit, rolpassword,
               rolreplication, rolcreatedb, rolcreaterole, rolvaliduntil AT TIME ZONE 'UTC',
               ARRAY(SELECT DISTINCT roleid::regrole::text COLLATE "C" FROM pg_auth_members WHERE member = a.oid ORDER BY 1)))
      FROM pg_authid a WHERE rolname !~ '^pg_'
    UNION ALL SELECT 'database ' || datname,
                     concat_ws(' ', datdba::regrole,
                         ARRAY(SELECT DISTINCT (grantee::regrole || privilege_type) COLLATE "C"
                                 FROM aclexplode(coalesce(datacl, acldefault('d', datdba))) ORDER BY 1))
      FROM pg_database WHERE datallowconn
    UNION ALL SELECT concat_ws(' ', 'the settings of', 'role ' || pg_get_userbyid(nullif(setrole, 0)), CASE WHEN (setdatabase, setrole) = (0, 0) THEN 'all roles' END,
                                'database ' || datname),
                     md5(array_agg(one ORDER BY one COLLATE "C")::text)
      FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) AS stored"#;

async fn pairs(sql: &Sql, query: &str) -> Answer<Objects> {
    Ok(sql.rows(query).await?.into_iter().map(<(String, String)>::from).collect())
}

/// Roles, databases, and their settings.
pub async fn of_server(sql: &Sql) -> Answer<Objects> {
    // A fenced database counts with the default that it gets back.
    let effective = format!(
        "CASE WHEN stored = '{BEFORE}={UNSET}' THEN NULL
              WHEN starts_with(stored, '{BEFORE}=') THEN replace(stored, '{BEFORE}', '{READ_ONLY}')
              WHEN starts_with(stored, '{READ_ONLY}=') AND strpos(setconfig::text, '{BEFORE}=') > 0 THEN NULL ELSE stored END"
    );
    let query = format!(
        "{OF_SERVER}, LATERAL (SELECT {effective}) AS effective (one) WHERE one IS NOT NULL GROUP BY 1"
    );
    pairs(sql, &format!("SET LOCAL quote_all_identifiers = on; {query}")).await
}

/// The libraries by which the databases of this server sort text, such as `libc 2.41`. Ask once for each server.
pub async fn collations_of_databases(sql: &Sql) -> Answer<BTreeSet<String>> {
    Ok(sql.column(COLLATIONS).await?.into_iter().collect())
}

/// The same for the indexes of this database.
pub async fn collations_of_indexes(sql: &Sql) -> Answer<BTreeSet<String>> {
    Ok(sql.column(OF_INDEXES).await?.into_iter().collect())
}

/// The names that only one side has, or that have another value there.
pub fn differences<'a>(one: &'a Objects, other: &'a Objects) -> Vec<&'a str> {
    let names = BTreeSet::from_iter(one.keys().chain(other.keys()));
    names
        .into_iter()
        .filter(|name| one.get(*name) != other.get(*name))
        .map(String::as_str)
        .collect()
}

/// The names of the options that Postgres itself has given to columns of this database, such as `pg_attver`.
pub async fn own_options(sql: &Sql) -> Answer<Vec<String>> {
    sql.column("SELECT DISTINCT split_part(o, '=', 1) FROM pg_attribute, unnest(attoptions) o WHERE o ~ '^pg_'")
        .await
}

/// Takes an option from all columns. They are then like those that a release without that option has made.
pub async fn drop_option(sql: &Sql, name: &str) -> Answer<()> {
    let (name, all) =
        (literal(name), "SELECT o FROM unnest(attoptions) o WHERE split_part(o, '=', 1)");
    sql.run(&format!(
        "UPDATE pg_attribute SET attoptions = nullif(ARRAY({all} <> {name}), '{{}}') WHERE EXISTS ({all} = {name})"
    ))
    .await
}
