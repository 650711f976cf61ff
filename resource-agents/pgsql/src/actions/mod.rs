//! The resource agent `ocf:pgcm:pgsql`: one file per OCF action.
//!
//! Every action is idempotent, ends within the operation's own timeout, and never moves or deletes the data
//! directory. `resource-agents/README.md` says what each action guarantees when it returns.

mod demote;
mod monitor;
mod notify;
mod promote;
mod start;
mod stop;
mod validate_all;

use std::time::Duration;

use pgcm_pacemaker::copy;
use pgcm_system::{span::millis, streams};
use slog::{Logger, error, info, warn};
use tokio::time::Instant;

use crate::{
    code::OcfCode,
    context::Agent,
    failure::{Failure, OldData},
    failure_report, meta_data,
    parameters::{
        BadParameter, Environment, Parameters, budget, is_notified, is_probe, monitor_budget,
    },
    postgres::postmaster::Process,
    rejoin::background,
    repair,
};

/// One call of the agent by Pacemaker.
#[derive(Clone, Copy)]
struct Request<'a> {
    action: &'a str,
    env: &'a Environment,
    log: &'a Logger,
    begun: Instant,
}

/// Runs one OCF action with the environment that Pacemaker set.
///
/// If the action fails, the reason goes to stderr as `ocf-exit-reason:`, and Pacemaker shows it.
pub(crate) async fn run(action: &str, env: &Environment, log: &Logger) -> OcfCode {
    let request = Request { action, env, log, begun: Instant::now() };
    let result = match action {
        background::ACTION => return background::run(env, log).await,
        copy::ACTION => return print_copy(request).await,
        "meta-data" => {
            let xml = meta_data::xml(pgcm_version::of_this_build!());
            let printed = streams::out(format_args!("{xml}\n"));
            return if printed.is_ok() { OcfCode::Success } else { OcfCode::Generic };
        }
        "start" | "stop" | "monitor" | "status" | "promote" | "demote" | "notify"
        | "reload-agent" | "validate-all" => match Parameters::from_environment(env) {
            Ok(parameters) => perform(request, &parameters, is_probe(env)).await,
            Err(wrong) => perform_despite(request, &wrong).await,
        },
        _ => Err(Failure::new(OcfCode::Unimplemented, format!("unknown action `{action}`"))),
    };
    let elapsed_ms = millis(request.begun.elapsed());
    match result {
        Ok(code) => {
            if action == "start" {
                failure_report::forget(env);
            }
            if !matches!(action, "monitor" | "status" | "validate-all") {
                info!(log, "action done"; "event" => "agent.action.end", "action" => action,
                    "code" => code as u8, "elapsed_ms" => elapsed_ms);
            }
            code
        }
        Err(failure) => {
            let failure = failure_report::complete(env, failure);
            error!(log, "action failed"; "event" => "agent.action.fail", "action" => action,
                "code" => failure.code as u8, "reason" => &failure.reason,
                "commands" => failure.commands.join(" && "), "elapsed_ms" => elapsed_ms);
            failure_report::keep(action, env, &failure, log);
            streams::aside(format_args!("ocf-exit-reason:{}", failure.reason));
            failure.code
        }
    }
}

/// A failure is not kept for `pgcm status`, because no action of Pacemaker has failed.
async fn print_copy(Request { env, log, begun, .. }: Request<'_>) -> OcfCode {
    let printed = async {
        let parameters = Parameters::from_environment(env)
            .map_err(|wrong| Failure::new(OcfCode::Arguments, wrong.to_string()))?;
        repair::print_copy(&Agent::new(env, parameters, begun + budget(env), log).await?).await
    };
    printed.await.unwrap_or_else(|failure| {
        streams::aside(&failure.reason);
        failure.code
    })
}

/// Runs an action although a parameter has a wrong value.
///
/// If an action returned [`OcfCode::Configured`], Pacemaker would stop the resource on all nodes. If `stop` failed, it
/// would fence the node. So only `start` fails, and only for its own node. Pacemaker does not call `validate-all`.
async fn perform_despite(request: Request<'_>, wrong: &BadParameter) -> Result<OcfCode, Failure> {
    let Request { action, env, log, .. } = request;
    match action {
        "start" => return Err(Failure::new(OcfCode::Arguments, wrong.to_string())),
        "validate-all" => return Err(Failure::new(OcfCode::Configured, wrong.to_string())),
        _ => {}
    }
    error!(log, "a parameter is wrong; until it is corrected, monitors change nothing";
        "event" => "agent.parameter.wrong", "error" => %wrong);
    match (action, Parameters::without_wrong(env)) {
        ("notify" | "reload-agent", _) | ("stop" | "demote", None) => Ok(OcfCode::Success),
        // Without a path of the data directory nothing was started.
        (_, None) => Ok(OcfCode::NotRunning),
        (_, Some(parameters)) => perform(request, &parameters, true).await,
    }
}

/// `only_looks`: a monitor reports the role, but does not do the regular work of that role.
async fn perform(
    Request { action, env, log, begun }: Request<'_>,
    parameters: &Parameters,
    only_looks: bool,
) -> Result<OcfCode, Failure> {
    let validates = action == "validate-all";
    if validates && !validate_all::is_deep(env) {
        return Ok(OcfCode::Success);
    }
    if let Some(secret) = &parameters.secret {
        if matches!(action, "start" | "validate-all") {
            return Err(Failure::new(OcfCode::Arguments, secret.to_string()));
        }
        warn!(log, "a parameter contains a password"; "event" => "agent.parameter.secret",
            "remedy" => %secret);
    }
    // A signal to the postmaster and a last check must fit in after the budget's inner limits.
    let can_leave_work = matches!(action, "monitor" | "status" | "notify" | "reload-agent");
    let budget = if can_leave_work { monitor_budget(env) } else { budget(env) };
    let deadline = begun + budget.max(Duration::from_millis(500));
    let agent = Agent::new(env, parameters.clone(), deadline, log).await;
    // A directory that cannot be read is not treated as missing.
    let has_data = !matches!(parameters.pgdata.join("PG_VERSION").try_exists(), Ok(false));
    // A server, or a part of one, may still run although its data directory is gone.
    let runs = |agent: &Agent| agent.postmaster.process().0 != Process::Gone;
    if !validates && !has_data && !agent.as_ref().is_ok_and(runs) {
        return without_data(action, parameters, agent.ok().as_ref()).await;
    }
    let mut agent = agent?;
    if matches!(action, "start" | "promote") {
        // These fail without an answer of Pacemaker's tools, so a slow answer is better than none.
        agent.attributes.limit = agent.left() / 2;
    }
    let done = match action {
        "start" => start::run(&agent).await,
        "stop" => stop::run(&agent).await,
        "promote" => promote::run(&agent, is_notified(env)).await,
        "demote" => demote::run(&agent).await,
        "notify" => notify::run(&agent, env).await,
        "reload-agent" => monitor::reload(&agent).await,
        "validate-all" => validate_all::run(&agent, env).await,
        _ => monitor::run(&agent, only_looks, is_notified(env)).await,
    };
    match done {
        Err(failure) => Err(repair::complete(&agent, failure).await),
        done => done,
    }
}

/// Runs an action when there is no data directory and nothing runs in it. Only `start` and `promote` fail.
async fn without_data(
    action: &str,
    parameters: &Parameters,
    agent: Option<&Agent>,
) -> Result<OcfCode, Failure> {
    let missing = async |code| {
        let failure = Failure::new(code, validate_all::no_data(parameters));
        let Some(agent) = agent else { return Err(failure) };
        Err(repair::complete(agent, failure.needs_copy(OldData::MayBeDeleted)).await)
    };
    match action {
        "stop" | "demote" | "notify" => Ok(OcfCode::Success),
        "monitor" | "status" => Ok(OcfCode::NotRunning),
        "promote" => missing(OcfCode::NotRunning).await,
        _ => missing(OcfCode::Installed).await,
    }
}
