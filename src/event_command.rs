//! Runs one command of the operator for one event.

use pgcm_system::command::{Call, CommandError, run_group};

use crate::{config::EventCommand, model::event::Event};

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("`{program}` ended with {status}: {words}")]
    Status {
        program: String,
        status: i32,
        /// The last line that it printed.
        words: String,
    },
    #[error("cannot run the command")]
    Command(#[source] CommandError),
}

/// Runs `command`, which gets the facts of `event` as environment variables and as JSON on its standard input.
///
/// # Errors
/// If it does not end with status 0 within its time limit. It may have done its work in spite of that.
pub async fn run(command: &EventCommand, event: &Event) -> Result<(), RunError> {
    let limit = command.timeout.get();
    let mut words = command.command.iter().cloned();
    // `config::check` does not accept an empty command.
    let program = words.next().unwrap_or_default();
    let call = Call {
        program: program.clone(),
        args: words.collect(),
        variables: event.variables(),
        limit,
    };
    let output = run_group(call, &event.message()).await.map_err(RunError::Command)?;
    if output.success() {
        return Ok(());
    }
    let words = Some(output.last_words()).filter(|words| !words.is_empty());
    let words = words.unwrap_or("it printed nothing").to_owned();
    Err(RunError::Status { program, status: output.status, words })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pgcm_system::error::chain;

    use super::*;
    use crate::{config::section::Span, model::EventKind};

    async fn said(script: &str, limit: Duration) -> String {
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        let command = EventCommand { command, timeout: Span(limit), ..EventCommand::default() };
        let event = Event::new(EventKind::StandbyLost, "lost", [("node", "pg02")]);
        match run(&command, &event).await {
            Ok(()) => "done".to_owned(),
            Err(error) => chain(&error).to_string(),
        }
    }

    #[tokio::test]
    async fn a_command_sees_the_event_and_what_it_says_is_kept() {
        let long = pgcm_testing::hang_limit();
        assert_eq!(said("grep -q '\"text\":\"lost\"'", long).await, "done");
        let script = "echo $PGCM_EVENT of $PGCM_NODE; exit 3";
        assert_eq!(said(script, long).await, "`sh` ended with 3: standby-lost of pg02");
        assert_eq!(said("exit 1", long).await, "`sh` ended with 1: it printed nothing");
        let late = said("sleep 30", Duration::from_millis(50)).await;
        assert_eq!(late, "cannot run the command: `sh` did not end within 50ms and was killed");
    }
}
