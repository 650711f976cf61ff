//! `pgcm upgrade-task`

use std::io::{self, Read};

use crate::{
    cli::{CommandResult, say},
    exit::Exit,
    model::rollout::Answer,
    setup::upgrade::answer,
};

const LONGEST_REQUEST_BYTES: u64 = 64 << 10;

/// Reads one request, and prints the answer. A failed task is an answer too.
pub(super) async fn run() -> CommandResult {
    // The error could quote the password.
    let answer = match serde_json::from_reader(io::stdin().take(LONGEST_REQUEST_BYTES)) {
        Ok(request) => Box::pin(answer(request)).await,
        Err(_) => Answer::Failed(
            "this pgcm knows no such task; restart supervise after an update".to_owned(),
        ),
    };
    // Nobody may be left to read it.
    Ok(say(serde_json::json!(answer), Exit::Done))
}
