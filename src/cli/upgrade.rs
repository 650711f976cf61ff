//! `pgcm upgrade`

use std::{path::PathBuf, time::Duration};

use pgcm_system::{printable::one_line, streams};
use slog::Logger;

use crate::{
    cli::{
        CommandResult, OrComplain,
        args::Output,
        aside,
        operation::Command,
        print,
        restart::Screen,
        text::upgrade as text,
        upgrade_args::{Held, Machine, Step, Upgrade},
        upgrade_rollout,
    },
    config::{Config, check},
    exit::Exit,
    machine::place::Place,
    model::{
        Check, StoreKind,
        upgrade::{Side, Stuck},
    },
    operation::upgrade::{
        self, UpgradeResult, Upgrader, is_overridable, login::Login, machine::MachineOptions,
        rollout::Coordinator,
    },
    report::upgrade::UpgradeStatus,
    wiring,
};

/// For a switch that `abort` makes.
const ATTEMPTS: u32 = 3;
/// How long the store may take to delete a key whose lease has ended.
const EXPIRY: Duration = Duration::from_secs(5);

pub(crate) async fn run(mut config: Config, args: Upgrade, log: Logger) -> CommandResult {
    if config.store == StoreKind::Kubernetes {
        aside(
            "pgcm makes no major upgrade in Kubernetes, because it would have to start a second cluster with systemd; use \
             your operator's upgrade, or logical replication to a new cluster",
        );
        return Err(Exit::Refused);
    }
    if let Some(name) = args.overrides.iter().find(|it| !is_overridable(&Check::named(it))) {
        let hint = match Check::named(name) {
            Check::Other(_) => "no check has that name".to_owned(),
            _ => format!("`pgcm explain {name}` says what to do instead"),
        };
        aside(format_args!("the check `{name}` cannot be overridden; {hint}"));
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
    options.dry_run = step.is_dry_run();
    options.overrides.clone_from(&args.overrides);
    if step.changes_nodes() {
        // The lock of a command that was killed expires with its lease.
        options.lock_timeout = options.lock_timeout.max(options.lock_lease + EXPIRY);
    }
    // Until now a signal has simply ended the process.
    command.undo_on_signal();
    let Command { context, node, .. } = command;
    let login = Login::new(config, &password_file(config, args));
    let login = if matches!(step, Step::Start(_)) { login.or_new_password() } else { login };
    let upgrader = Upgrader { context, login, tell: |line| streams::aside(one_line(line)) };
    let watcher = Screen::new(config, &upgrader);
    let coordinator = |may_lack_synchronous| Coordinator {
        upgrader: &upgrader,
        watcher: &watcher,
        node: node.clone(),
        may_lack_synchronous,
    };
    let machine_options = |Machine { to, data, old_bindir, new_bindir }: &Machine| MachineOptions {
        version: *to,
        old_bindir: old_bindir.clone(),
        new_bindir: new_bindir.clone(),
        data: data.clone(),
        archive: None,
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
        Step::Start(start) => {
            upgrade_rollout::start(
                &coordinator(start.without_synchronous),
                config,
                start,
                args.output,
            )
            .await?
        }
        Step::Finish(sure) if sure.only_unmanaged => coordinator(false).end_unmanaged().await,
        Step::Finish(sure) | Step::Abort(sure) => {
            let kept = if matches!(step, Step::Finish(_)) { Side::New } else { Side::Old };
            upgrade_rollout::end(&coordinator(sure.without_synchronous), kept, sure, args.output)
                .await?
        }
    })
}

/// The file with the password. That of `start` replaces the default, because a further cluster has its own directory.
fn password_file(config: &Config, args: &Upgrade) -> PathBuf {
    let own = Place::of(Some(&config.source.path)).unwrap_or_default().usual().upgrade_password();
    let is_default = args.password_file == Place::default().upgrade_password();
    if matches!(args.step, Step::Start(_)) || (is_default && own.exists()) {
        own
    } else {
        args.password_file.clone()
    }
}

async fn status(config: &Config, output: Output) -> CommandResult {
    let store = wiring::store(config).or_complain(Exit::Usage)?;
    let status = UpgradeStatus::of(&store.upgrade().await.or_complain(Exit::Unreachable)?);
    Ok(print(output, &status, |terminal| text::status(status.as_ref(), terminal), Exit::Done))
}
