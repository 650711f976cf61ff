//! What logical replication does not carry, in a form that is the same in two versions of Postgres.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    observer::collations::{COLLATIONS, OF_INDEXES},
    upgrade::{
        Answer, Sql,
        fence::{BEFORE, READ_ONLY},
        literal,
    },
};

/// Objects such as `table public.orders`, each with a hash of what clients depend on.
pub type Objects = BTreeMap<String, String>;

/// Versions print definitions differently, so those of views, indexes and constraints are left out. `MAINTAIN` is new in
/// Postgres 17.
const OF_DATABASE: &str = r#"
    WITH own AS (SELECT oid FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'),
         relations AS (SELECT oid, relkind, relowner, relacl, relpersistence, relreplident, relrowsecurity
                         FROM pg_class WHERE relnamespace IN (TABLE own) AND relkind NOT IN ('i', 'I'))
    SELECT name, md5(form) FROM (
        SELECT CASE relkind WHEN 'S' THEN 'sequence ' WHEN 'v' THEN 'view ' WHEN 'c' THEN 'type ' ELSE 'table ' END
               || r.oid::regclass,
               concat_ws(' ', relkind, relowner::regrole, relpersistence, relreplident, relrowsecurity,
                   (SELECT string_agg(concat_ws(' ', attname, atttypid, atttypmod, attnotnull, atthasdef, attidentity),
                                      ',' ORDER BY attname)
                      FROM pg_attribute WHERE attrelid = r.oid AND attnum > 0 AND NOT attisdropped AND relkind <> 'S'),
                   (SELECT concat_ws(' ', seqtypid, seqincrement, seqmin, seqmax, seqcycle)
                      FROM pg_sequence WHERE seqrelid = r.oid),
                   ARRAY(SELECT DISTINCT (grantee::regrole || privilege_type) COLLATE "C" FROM aclexplode(relacl)
                          WHERE grantee <> relowner AND privilege_type <> 'MAINTAIN' ORDER BY 1))
          FROM relations r
        UNION ALL SELECT 'index ' || indexrelid::regclass, concat_ws(' ', indrelid::regclass, indisunique, indnatts)
          FROM pg_index WHERE indisvalid AND indrelid IN (SELECT oid FROM relations)
        UNION ALL SELECT format('constraint %I on %s', conname, conrelid::regclass), contype::text
          FROM pg_constraint
         WHERE contype IN ('c', 'f') AND conparentid = 0 AND coninhcount = 0 AND conrelid IN (SELECT oid FROM relations)
        UNION ALL SELECT format('trigger %I on %s', tgname, tgrelid::regclass), tgfoid::regproc::text
          FROM pg_trigger WHERE NOT tgisinternal AND tgparentid = 0 AND tgrelid IN (SELECT oid FROM relations)
        UNION ALL SELECT format('policy %I on %s', polname, polrelid::regclass), polcmd::text
          FROM pg_policy WHERE polrelid IN (SELECT oid FROM relations)
        UNION ALL SELECT 'type ' || enumtypid::regtype, enumtypid || array_agg(enumlabel ORDER BY enumsortorder)::text
          FROM pg_enum GROUP BY enumtypid
        UNION ALL SELECT 'function ' || oid::regprocedure, prosrc
          FROM pg_proc p
         WHERE pronamespace IN (TABLE own) AND NOT EXISTS (
               SELECT FROM pg_depend WHERE classid = 'pg_proc'::regclass AND objid = p.oid AND deptype IN ('e', 'i'))
        UNION ALL SELECT 'extension ' || extname, extversion FROM pg_extension
    ) AS objects (name, form)"#;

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
    UNION ALL SELECT concat_ws(' ', 'the settings of', 'role ' || nullif(setrole, 0)::regrole, CASE WHEN (setdatabase, setrole) = (0, 0) THEN 'all roles' END,
                                'database ' || datname),
                     md5(array_agg(one ORDER BY one COLLATE "C")::text)
      FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) AS one"#;

/// Settings of the server that clients or backups notice, and that pgcm's sessions do not replace.
const SETTINGS: &str = "
    SELECT name, reset_val FROM pg_settings
     WHERE name IN ('archive_mode', 'bytea_output', 'default_text_search_config', 'lc_monetary', 'max_connections',
                    'max_prepared_transactions', 'shared_preload_libraries', 'ssl', 'TimeZone')";

async fn pairs(sql: &Sql, query: &str) -> Answer<Objects> {
    Ok(sql.rows(query).await?.into_iter().map(<(String, String)>::from).collect())
}

pub async fn of_database(sql: &Sql) -> Answer<Objects> {
    pairs(sql, OF_DATABASE).await
}

/// Roles, databases, and their settings.
pub async fn of_server(sql: &Sql) -> Answer<Objects> {
    let of_fence = format!(
        "(setdatabase, setrole) = (0, 0) AND split_part(one, '=', 1) IN ('{READ_ONLY}', '{BEFORE}')"
    );
    pairs(sql, &format!("{OF_SERVER} WHERE NOT ({of_fence}) GROUP BY 1")).await
}

pub async fn settings(sql: &Sql) -> Answer<Objects> {
    pairs(sql, SETTINGS).await
}

/// The libraries by which this database sorts text, such as `libc 2.41`.
pub async fn collations(sql: &Sql) -> Answer<BTreeSet<String>> {
    Ok(sql.column(&format!("{COLLATIONS}; {OF_INDEXES}")).await?.into_iter().collect())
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
