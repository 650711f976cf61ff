//! Where the server writes, and its certificate.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pgcm_system::files;

use crate::observer::Postgres;

const CERTIFICATE: &str = "
    SELECT CASE WHEN current_setting('ssl') = 'on' THEN current_setting('ssl_cert_file') END AS file";

impl Postgres {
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
