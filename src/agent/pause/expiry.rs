//! The expiry of a pause: ends a pause that nobody else has ended, and tries until it succeeds.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pgcm_system::error::chain;
use slog::{error, info, warn};

use crate::agent::pause::{
    Inner,
    book::{Due, Timer},
    millis,
};

/// A timer that is so late shows that this process stood still.
const STOOD_STILL: Duration = Duration::from_secs(1);
/// Then PgBouncer may still know an old primary, which would answer with errors. So long the proxy may take to find the
/// new one.
const CATCH_UP: Duration = Duration::from_secs(1);

/// Starts the task that ends the pause of `timer` when it is due, however often it takes.
pub(super) fn arm(inner: &Arc<Inner>, timer: Timer) {
    tokio::spawn(expire(Arc::clone(inner), timer));
}

async fn expire(inner: Arc<Inner>, timer: Timer) {
    const SHORTEST: Duration = Duration::from_millis(50);
    const LONGEST: Duration = Duration::from_secs(2);
    let mut pause = SHORTEST;
    // The last error that was logged.
    let mut logged = None;
    loop {
        let due = inner.book().due(timer, Instant::now());
        match due {
            Due::Obsolete => return,
            Due::Wait(left) => {
                let begun = Instant::now();
                tokio::time::sleep(left).await;
                if begun.elapsed() > left + STOOD_STILL {
                    tokio::time::sleep(CATCH_UP).await;
                }
                continue;
            }
            Due::Now => {}
        }
        let turn = inner.turn.lock().await;
        // The pause may have been resumed or taken over while this task waited for its turn.
        if inner.book().due(timer, Instant::now()) != Due::Now {
            continue;
        }
        let attempt = inner.book().owner().map(str::to_owned);
        let current = inner.gate.lock().current_failover();
        let ceiling = inner.options.adopt_ceiling;
        let put_off = current.and_then(|token| inner.book().defer(token, Instant::now() + ceiling));
        if let Some(timer) = put_off {
            info!(inner.log, "a failover has begun since this pause was found; the pause will end later";
                "event" => "pause.expire.defer", "attempt" => attempt.unwrap_or_default(),
                "expiry_ms" => millis(ceiling));
            arm(&inner, timer);
            return;
        }
        match inner.flow().await {
            Ok(()) => {
                inner.status.send_modify(|status| status.expiries += 1);
                warn!(inner.log, "a pause was ended by its expiry"; "event" => "pause.expire",
                    "attempt" => attempt.unwrap_or_else(|| "none".to_owned()));
                return;
            }
            Err(failure) => {
                let trouble = chain(&failure.error).to_string();
                if logged.as_ref() != Some(&trouble) {
                    error!(inner.log, "cannot end an expired pause, trying again until it ends";
                        "event" => "pause.expire.fail", "socket" => %failure.socket.display(),
                        "error" => &trouble);
                    logged = Some(trouble);
                }
            }
        }
        drop(turn);
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST);
    }
}
