//! The server's files: where it writes, its configuration and its certificate.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pgcm_system::files;
use serde::Deserialize;

use crate::observer::{Postgres, PostgresError};

const CERTIFICATE: &str = "
    SELECT CASE WHEN current_setting('ssl') = 'on' THEN current_setting('ssl_cert_file') END AS file";

const CONFIG_FILES: &str = "
    SELECT pg_read_file(current_setting('config_file')) AS main, pg_read_file(current_setting('hba_file')) AS hba,
           coalesce(pg_read_file(current_setting('ident_file'), 0, 1 << 24, true), '') AS ident,
           (SELECT string_agg(format('%s = ''%s''', name, current_setting(name)), chr(10))
              FROM pg_settings WHERE context NOT IN ('internal', 'postmaster', 'sighup')) AS of_sessions";

/// The texts of `postgresql.conf`, `pg_hba.conf` and `pg_ident.conf`. They can contain passwords.
#[derive(Deserialize)]
pub struct ConfigFiles {
    pub main: String,
    pub hba: String,
    pub ident: String,
    /// A line `name = 'value'` for each setting that sessions have, with the value in effect.
    pub of_sessions: String,
}

impl Postgres {
    /// What the files say now. The server may not have read that yet.
    pub async fn config_files(&self) -> Result<ConfigFiles, PostgresError> {
        self.one("read its configuration files", CONFIG_FILES).await
    }

    /// Makes the server read its configuration files again.
    pub async fn reload(&self) -> Result<(), PostgresError> {
        self.query("reload its configuration", "SELECT pg_reload_conf()", &[]).await.map(drop)
    }

    /// The directories of the tablespaces. Empty if the server is on another machine.
    pub async fn tablespaces(&self) -> Vec<PathBuf> {
        self.with_data(tablespaces).await.unwrap_or_default()
    }

    /// The file with the server's certificate, and its content. `None` if the server uses no TLS or is on another
    /// machine, or if the file cannot be read.
    pub async fn certificate(&self) -> Option<(PathBuf, Vec<u8>)> {
        let file = self.one("name the file of its certificate", CERTIFICATE);
        let file: String = file.await.unwrap_or(None)?;
        let read = move |data: &Path| {
            let path = data.join(&file);
            let content = files::read_bytes(&path).ok()?;
            Some((path, content))
        };
        self.with_data(read).await
    }
}

/// Where the links to the tablespaces lead. Reads nothing there, because the other disk may hang.
fn tablespaces(data: &Path) -> Option<Vec<PathBuf>> {
    let links = data.join("pg_tblspc");
    let found = fs::read_dir(&links).ok()?.flatten();
    let targets = found.filter_map(|link| fs::read_link(link.path()).ok());
    // A link can be relative.
    Some(targets.map(|target| links.join(target)).collect())
}
