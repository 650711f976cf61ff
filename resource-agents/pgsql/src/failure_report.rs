//! The report of a failed action: its reason, and a note for `pgcm status`.

use std::path::Path;

use pgcm_pacemaker::failure_note::{self, FailedAction};
use pgcm_system::{disk, user::Identity};
use slog::{Logger, warn};

use crate::{
    failure::Failure,
    parameters::{Environment, Parameters, resource, state_dir},
};

/// Adds that a disk is full, if one is: that explains most failures.
pub(crate) fn complete(env: &Environment, mut failure: Failure) -> Failure {
    let reason = failure.reason.replace('\n', " ");
    failure.reason = match Parameters::from_environment(env).ok().and_then(|of| shortage(&of)) {
        Some(full) => format!("{full}: {reason}"),
        None => reason,
    };
    failure
}

fn shortage(parameters: &Parameters) -> Option<String> {
    let config = parameters.config_file();
    let places = [
        parameters.in_pgdata("pg_wal"),
        parameters.pgdata.clone(),
        config.parent().unwrap_or(Path::new("/")).to_owned(),
    ];
    let (path, free) = disk::shortage(&places)?;
    Some(format!("no space left on {} ({} MiB free), free some space", path.display(), free >> 20))
}

/// Saves the failure and its commands for supervise, which runs as the user of Postgres.
pub(crate) fn keep(action: &str, env: &Environment, failure: &Failure, log: &Logger) {
    let note = FailedAction {
        node: env.get("OCF_RESKEY_CRM_meta_on_node").cloned().unwrap_or_default(),
        action: action.to_owned(),
        reason: failure.reason.clone(),
        commands: failure.commands.clone(),
    };
    let parameters = Parameters::from_environment(env).ok();
    let reader = parameters.and_then(|of| Identity::of(&of.pgdba).ok());
    let readers = reader.map_or(0, |user| user.gid);
    let kept = failure_note::keep(&state_dir(env), resource(env), &note, readers);
    if let Err(error) = kept {
        warn!(log, "cannot save the reason for pgcm status"; "event" => "agent.action.note",
            "error" => %error);
    }
}

/// Deletes the saved failure.
pub(crate) fn forget(env: &Environment) {
    failure_note::forget(&state_dir(env), resource(env));
}
