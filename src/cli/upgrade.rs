//! `pgcm upgrade`

use std::time::Duration;

use pgcm_system::{printable::one_line, streams};
use slog::Logger;

use crate::{
    cli::{
        CommandResult, OrComplain,
        args::Output,
        aside, consent,
        operation::Command,
        print,
        setup_args::Consent,
        text::upgrade as text,
        upgrade_args::{Held, Machine, Step, Sure, Upgrade},
    },
    config::{Config, check},
    exit::Exit,
    model::{
        Check,
        upgrade::{Side, Stuck},
    },
    operation::upgrade::{
        self, UpgradeResult, Upgrader, is_overridable, login::Login, machine::MachineOptions,
    },
    report::upgrade::UpgradeStatus,
    store::Store,
    wiring,
};

/// For a switch that `abort` makes.
const ATTEMPTS: u32 = 3;

pub(crate) async fn run(mut config: Config, args: Upgrade, log: Logger) -> CommandResult {
    if let Some(name) = args.overrides.iter().find(|it| !is_overridable(&Check::named(it))) {
        aside(format_args!(
            "the check `{name}` cannot be overridden; docs/reference/checks.md lists those that can"
        ));
        return Err(Exit::Usage);
    }
    let mut attempts = ATTEMPTS;
    if let Step::Verify(held) | Step::Switch { held, .. } = &args.step {
        let Held { drain_budget, drain_timeout, disconnect_sessions, .. } = held;
        config.failover.drain_budget = drain_budget.unwrap_or(config.failover.drain_budget);
        config.failover.drain_timeout = drain_timeout.unwrap_or(config.failover.drain_timeout);
        config.failover.disconnect_sessions.extend(disconnect_sessions.iter().cloned());
        attempts = held.attempts;
        if let Some(problem) = check::problems(&config).first() {
            aside(format_args!("the flags do not fit the configuration: {problem}"));
            return Err(Exit::Usage);
        }
    }
    if matches!(args.step, Step::Status) {
        return status(&config, args.output).await;
    }
    let outcome = Box::pin(carry_out(&config, &args, attempts, log)).await?;
    print(args.output, &outcome, |terminal| text::outcome(&outcome, terminal), outcome.exit);
    Ok(outcome.exit)
}

async fn carry_out(
    config: &Config,
    args: &Upgrade,
    attempts: u32,
    log: Logger,
) -> Result<UpgradeResult, Exit> {
    let (mut command, step) = (Command::new(config, log)?.watched(args.output), &args.step);
    let options = &mut command.context.options;
    (options.attempts, options.attempt_backoff) = (attempts, Duration::ZERO);
    options.dry_run = matches!(step, Step::Switch { dry_run: true, .. });
    options.overrides.clone_from(&args.overrides);
    let must_return = match step {
        Step::Finish(sure) => ask(&command.context.store, Side::New, sure).await?,
        Step::Abort(sure) => ask(&command.context.store, Side::Old, sure).await?,
        _ => false,
    };
    // Until now a signal has simply ended the process.
    command.undo_on_signal();
    let Command { context, node, .. } = command;
    let login = Login::new(config, &args.password_file);
    let upgrader = Upgrader { context, login, tell: |line| streams::aside(one_line(line)) };
    let machine_options = |Machine { to, data, old_bindir, new_bindir }: &Machine| MachineOptions {
        version: *to,
        old_bindir: old_bindir.clone(),
        new_bindir: new_bindir.clone(),
        data: data.clone(),
    };
    Ok(match step {
        Step::Status => return Err(Exit::Usage),
        Step::Check(machine) => upgrade::check::run(&upgrader, &machine_options(machine)).await,
        Step::Prepare { machine, timeout } => {
            upgrade::prepare::run(&upgrader, &machine_options(machine), &node, timeout.get()).await
        }
        Step::Verify(_) => upgrade::verify::run(&upgrader).await,
        Step::Repair { database, tables } => {
            let database = database.clone().unwrap_or_default();
            let named = |table: &String| Stuck {
                database: database.clone(),
                table: Some(table.clone()),
                error: None,
            };
            upgrade::repair::run(&upgrader, tables.iter().map(named).collect()).await
        }
        Step::Switch { back, .. } => {
            upgrade::switch::run(&upgrader, if *back { Side::Old } else { Side::New }).await
        }
        Step::Finish(_) => upgrade::end::run(&upgrader, Side::New).await,
        Step::Abort(_) if must_return => match upgrade::switch::run(&upgrader, Side::Old).await {
            UpgradeResult { exit: Exit::Done, clients_held_ms, .. } => {
                UpgradeResult { clients_held_ms, ..upgrade::end::run(&upgrader, Side::Old).await }
            }
            stopped => stopped,
        },
        Step::Abort(_) => upgrade::end::run(&upgrader, Side::Old).await,
    })
}

/// Asks before the cluster other than `kept` is given up. Returns whether clients must move first.
async fn ask(store: &Store, kept: Side, sure: &Sure) -> Result<bool, Exit> {
    let stored = store.upgrade().await.or_complain(Exit::Unreachable)?;
    let running = stored.upgrade.filter(|it| !it.has_ended());
    let Some(active) = running.map(|it| it.active).filter(|it| *it == kept || kept == Side::Old)
    else {
        return Ok(false);
    };
    let first = if active == kept { "stay on" } else { "are held, and switched back to" };
    let plan = format!(
        "Clients {first} the {kept} cluster. The {} one stops following, for good.\n",
        kept.other()
    );
    if !sure.yes {
        consent::ask(&plan, Consent { dry_run: false, yes: false })?;
    }
    Ok(active != kept)
}

async fn status(config: &Config, output: Output) -> CommandResult {
    let store = wiring::store(config).or_complain(Exit::Usage)?;
    let status = UpgradeStatus::of(&store.upgrade().await.or_complain(Exit::Unreachable)?);
    Ok(print(output, &status, |terminal| text::status(status.as_ref(), terminal), Exit::Done))
}
