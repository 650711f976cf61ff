//! Answers the [`stop_notice`] of a cluster manager.

use std::{fs, io, os::unix::fs::PermissionsExt, path::Path, sync::Arc, time::Duration};

use pgcm_system::{files, stop_notice};
use tokio::{
    net::{UnixListener, UnixStream},
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::manager::Task;

/// Takes the clients away from this node while its cluster manager waits.
#[tonic::async_trait]
pub trait StopInterceptor: Send + Sync {
    /// Whether clients use this node, pgcm is not stopping it itself, and the last poll found no failure. It does no IO.
    fn is_ready(&self) -> bool;

    /// Runs `stop` once no client would get an error, and lets clients continue when they can. If they cannot be taken
    /// away, it drops `stop`. The cluster manager waits for `limit`.
    async fn intercept(&self, stop: Task, limit: Duration);
}

/// A cluster manager that is about to stop Postgres. It continues when this is dropped.
pub(super) struct Caller {
    stream: Arc<UnixStream>,
    beat: JoinSet<()>,
}

impl Caller {
    /// Makes it wait. That works only at once.
    pub(super) fn hold(&mut self) {
        self.hold_for(Duration::MAX);
    }

    /// The same for `limit`. It continues [`stop_notice::NEXT_LIMIT`] later.
    pub(super) fn hold_for(&mut self, limit: Duration) {
        let (stream, begun) = (Arc::clone(&self.stream), Instant::now());
        self.beat.abort_all();
        self.beat.spawn(async move {
            while begun.elapsed() < limit
                && stream.writable().await.is_ok()
                && stream.try_write(b"w").is_ok()
            {
                sleep(stop_notice::BEAT).await;
            }
        });
    }

    /// Lets it send SIGINT to its process `pid`. Returns whether the request was sent.
    pub(super) fn interrupt(&self, pid: i32) -> bool {
        self.stream.try_write(&stop_notice::interrupt_request(pid)).is_ok()
    }

    /// Whether it has given up waiting.
    pub(super) fn is_gone(&self) -> bool {
        matches!(self.stream.try_read(&mut [0]), Ok(0))
    }
}

/// Runs `answer` for each caller, until `stop`. Then waits for those that run.
///
/// # Errors
/// If it cannot listen at `socket`.
pub(super) async fn serve<F: Future<Output = ()> + Send + 'static>(
    socket: &Path,
    stop: &CancellationToken,
    answer: impl Fn(Caller) -> F,
) -> io::Result<()> {
    files::remove(socket)?;
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    let mut answers = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(_) = answers.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    answers.spawn(answer(Caller { stream: Arc::new(stream), beat: JoinSet::new() }));
                }
                Err(_) => sleep(Duration::from_millis(100)).await,
            },
        }
    }
    drop(listener);
    while answers.join_next().await.is_some() {}
    Ok(())
}
