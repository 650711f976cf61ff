//! Notices at once when somebody has written a file.

use std::{io, os::unix::ffi::OsStrExt, path::PathBuf, time::Duration};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::{io::AsyncReadExt, net::unix::pipe::Receiver, time::sleep};

/// Time after each call. A caller whose own write fails would otherwise wake itself without a pause.
const REST: Duration = Duration::from_millis(100);

/// Calls `wake` whenever one of the `paths` has been written or replaced, and sometimes without such a reason.
///
/// # Errors
/// If the kernel cannot watch, for example because this user has too many watchers. It does not return otherwise.
pub async fn on_change(paths: &[PathBuf], wake: impl Fn()) -> io::Result<()> {
    let watcher = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
    for directory in paths.iter().filter_map(|it| it.parent()) {
        watcher.add_watch(directory, AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO)?;
    }
    let (mut events, mut bytes) = (Receiver::from_owned_fd_unchecked(watcher.into())?, [0; 4096]);
    loop {
        // Each event ends with the name of its file and a zero.
        let length = events.read(&mut bytes).await?;
        let has = |name: &[u8]| bytes[..length].split(|it| *it == 0).any(|it| it.ends_with(name));
        if paths.iter().filter_map(|it| it.file_name()).any(|it| has(it.as_bytes())) {
            wake();
            sleep(REST).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcm_testing::ends;
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn each_write_wakes() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (paths, woken) = ([dir.path().join("file")], Notify::new());
        let writes = async {
            for text in ["one", "two"] {
                std::fs::write(&paths[0], text).expect("written");
                ends("the watcher wakes", woken.notified()).await;
            }
        };
        tokio::select! {
            biased;
            ended = on_change(&paths, || woken.notify_one()) => panic!("{ended:?}"),
            () = writes => {}
        }
    }
}
