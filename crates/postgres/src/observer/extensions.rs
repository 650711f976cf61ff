//! The files of extensions. A standby has the catalog of its primary, but not its files, so queries that work on the
//! primary can fail on the next one.

use tokio_postgres::error::SqlState;

use crate::observer::{
    Postgres, PostgresError,
    catalogs::FEW,
    databases::{Question, Survey},
    row::names,
};

/// Libraries of this database's functions that are not here, and extensions that are newer than their files. Older ones
/// work with newer files. Like Postgres, this looks for a library with and without `.so`, and for a bare name in each
/// directory of `dynamic_library_path`. From Postgres 18 on it does so for a name in `$libdir` too.
const MISSING: &str = r"
    SELECT probin AS name
      FROM (SELECT DISTINCT probin FROM pg_proc
             WHERE prolang = (SELECT oid FROM pg_language WHERE lanname = 'c')) AS used
     WHERE NOT EXISTS (
           SELECT FROM pg_config, unnest(ARRAY['', '.so']) AS ending,
                       unnest(string_to_array(current_setting('dynamic_library_path') || ':', ':')) AS directory,
                       unnest(ARRAY[probin, directory || '/' || replace(probin, '$libdir/', '')]) AS path
            WHERE name = 'PKGLIBDIR'
              AND (pg_stat_file(replace(path, '$libdir', setting) || ending, true)).size IS NOT NULL)
     UNION ALL
    SELECT name || ' ' || installed_version || ' (its files are of ' || default_version || ')'
      FROM pg_available_extensions
     WHERE default_version IS NOT NULL
       AND ARRAY(SELECT (regexp_matches(installed_version, '\d+', 'g'))[1]::numeric)
         > ARRAY(SELECT (regexp_matches(default_version, '\d+', 'g'))[1]::numeric)";

/// The libraries and the versions of extensions that this server has.
const INSTALLED: &str = "
    SELECT file AS name FROM pg_config, pg_ls_dir(setting) AS file WHERE name = 'PKGLIBDIR' AND file LIKE '%.so'
     UNION ALL
    SELECT name || ' ' || default_version FROM pg_available_extensions WHERE default_version IS NOT NULL
     ORDER BY name";

const PRELOADED: &str = "SELECT current_setting('shared_preload_libraries') AS libraries";

impl Postgres {
    /// What the databases use and this server lacks, such as `$libdir/postgis-3`.
    pub async fn missing_files(&self) -> Result<Survey, PostgresError> {
        let what = "look for the files of extensions";
        self.ask_databases(Question {
            what,
            sql: MISSING,
            kind: |it| Some(it.files.clone()),
            meaning: missing_for_all,
        })
        .await
    }

    /// The files of extensions that this server has, if [`Self::missing_files`] may not know of a new extension. That is so only
    /// with many databases.
    pub async fn installed_files(&self) -> Result<Vec<String>, PostgresError> {
        const WHAT: &str = "list the files of extensions";
        if self.databases().await?.len() <= FEW {
            return Ok(Vec::new());
        }
        names(WHAT, &self.query(WHAT, INSTALLED, &[]).await?)
    }

    /// The value of `shared_preload_libraries`.
    pub async fn preloaded_libraries(&self) -> Result<String, PostgresError> {
        self.one("list the libraries that it preloads", PRELOADED).await
    }
}

/// What Postgres says if every statement in a database needs a missing file, such as the library of TimescaleDB.
///
/// `None` for other errors. For example, a database that is being dropped accepts no session.
fn missing_for_all(error: &PostgresError) -> Option<String> {
    let source = match error {
        PostgresError::Connect(error) => error.refusal()?,
        PostgresError::Query { source, .. } => source,
        _ => return None,
    };
    let said = source.as_db_error().filter(|said| *said.code() == SqlState::UNDEFINED_FILE)?;
    Some(said.message().to_owned())
}
