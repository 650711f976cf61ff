//! `pgcm restart`

use std::{io::IsTerminal, sync::Arc};

use pgcm_system::{printable::one_line, streams};
use slog::Logger;

use crate::{
    cli::{
        CommandResult,
        args::Output,
        aside,
        failover::unknown_overrides,
        failover_args,
        operation::Command,
        print,
        text::{restart::page, screen::Live},
    },
    config::Config,
    exit::Exit,
    operation::{
        context::Context,
        progress::{Progress, Silent},
        restart::{self, RestartOptions, Watcher, health::ClusterStatus},
    },
    report::status::{
        Status,
        gather::{LIMIT, ask_all, assemble, read},
    },
    rpc::PeerOptions,
    shutdown::on_signal,
    store::{Store, StoreError},
};

/// Runs its arguments with their output on stderr, so that stdout has only the report.
const TO_STDERR: [&str; 4] = ["sh", "-c", "exec \"$@\" >&2", "sh"];

pub(crate) async fn run(
    config: Config,
    args: failover_args::Restart,
    log: Logger,
) -> CommandResult {
    if let Some(problem) = unknown_overrides(&args.overrides).first() {
        aside(problem);
        return Err(Exit::Usage);
    }
    if !args.command.is_empty() && !args.command.iter().any(|it| it.contains("{node}")) {
        aside("the command does not say for which node it runs; write {node} where that belongs");
        return Err(Exit::Usage);
    }
    let Command { mut context, node, .. } = Command::new(&config, log)?;
    context.stop = on_signal(|| {});
    (context.options.dry_run, context.options.overrides) = (args.dry_run, args.overrides.clone());
    context.options.disconnect_sessions.extend(args.disconnect_sessions.iter().cloned());
    let watcher = Screen::new(&config, &context);
    let report = restart::run(options(node, &args), &context, &watcher).await;
    print(args.output, &report, |terminal| page(&report, terminal), report.exit);
    Ok(report.exit)
}

fn options(own_node: String, args: &failover_args::Restart) -> RestartOptions {
    let wrapper =
        TO_STDERR.into_iter().filter(|_| args.output == Output::Json && !args.command.is_empty());
    RestartOptions {
        own_node,
        only_pending: args.pending,
        command: wrapper.map(str::to_owned).chain(args.command.iter().cloned()).collect(),
        typed: args.command.clone(),
        moves_back: args.move_back,
        begins_anew: args.anew,
        may_lack_synchronous: args.without_synchronous,
        timeout: args.timeout.get(),
    }
}

/// Shows a rolling restart on the terminal.
pub(super) struct Screen<'a> {
    config: &'a Config,
    store: Arc<Store>,
    peers: PeerOptions,
}

impl<'a> Screen<'a> {
    pub(super) fn new(config: &'a Config, context: &Context) -> Self {
        let peers = PeerOptions { connect_limit: LIMIT, ..context.peers() };
        Self { config, store: Arc::clone(&context.store), peers }
    }
}

#[tonic::async_trait]
impl Watcher for Screen<'_> {
    async fn look(&self) -> Result<ClusterStatus, StoreError> {
        let snapshot = read(&self.store).await?;
        let answers = ask_all(&self.store, &snapshot, &self.peers).await;
        let Status { cluster, agents, problems, .. } = assemble(&snapshot, answers, self.config);
        Ok(ClusterStatus { view: cluster, agents, problems })
    }

    fn tell(&self, line: &str) {
        streams::aside(one_line(line));
    }

    fn progress(&self) -> Arc<dyn Progress> {
        if std::io::stderr().is_terminal() { Live::start() } else { Arc::new(Silent) }
    }
}
