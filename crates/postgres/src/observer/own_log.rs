//! The server's own log.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tokio::{task::spawn_blocking, time::timeout};

use crate::{observer::Postgres, pid_file::PidFile, server_log};

impl Postgres {
    /// The last error in the server's log. A standby that cannot stream logs one at each attempt. `None` if the server
    /// logs elsewhere.
    pub async fn last_error(&self) -> Option<String> {
        let read = |data: &Path| server_log::last_error(data, &output(data)?);
        self.with_data(read).await
    }

    /// Whether everything that the server prints is lost.
    pub(super) async fn prints_nowhere(&self) -> bool {
        self.with_data(output).await.is_some_and(|output| output == Path::new("/dev/null"))
    }

    /// Calls `read` with the data directory. `None` if that takes too long: the disk may hang.
    pub(super) async fn with_data<T: Send + 'static>(
        &self,
        read: impl Fn(&Path) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let data = self.data_directory().await.ok()??;
        let read = spawn_blocking(move || read(&data));
        timeout(self.options.query_timeout, read).await.ok()?.ok()?
    }
}

/// The file or pipe that the running server prints to.
fn output(data: &Path) -> Option<PathBuf> {
    let pid = PidFile::read(data)?.pid;
    Some(fs::read_link(format!("/proc/{pid}/fd/2")).unwrap_or_default())
}
