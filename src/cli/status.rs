//! `pgcm status`

use std::{sync::Arc, time::Duration};

use pgcm_system::{log::discard, poll::Poller};
use serde_json::json;
use slog::Logger;

use crate::{
    cli::{
        CommandResult, OrComplain,
        args::{self, Output},
        print, say, text, watch,
    },
    config::Config,
    events::journal,
    exit::Exit,
    report::status::{
        Status,
        gather::{self, Answers, LIMIT, ask_all, only_agents, read},
        question::{Question, answer},
    },
    rpc::PeerOptions,
    store::{Snapshot, Store, StoreError},
    wiring,
};

/// Time between two questions of `--wait`.
const AGAIN: Duration = Duration::from_secs(1);

pub(crate) async fn run(config: Config, args: args::Status, log: Logger) -> CommandResult {
    let store = wiring::store(&config).or_complain(Exit::Usage)?;
    let node = wiring::node_name(&config).or_complain(Exit::Usage)?;
    // Without valid certificates, agents cannot be asked; the status shows the reason.
    let certificates = wiring::certificates(&config, &node, discard());
    let options = PeerOptions { connect_limit: LIMIT, certificates };
    if args.watch {
        return Ok(watch::run(store, &config, options, args.output, log).await);
    }
    let node = args.node.unwrap_or(node);
    let poller = Poller::new(args.wait.map_or(Duration::ZERO, |it| it.get()), AGAIN);
    let status = loop {
        let status = look(&store, &config, &options, args.check).await;
        let is_yes = |(status, asked)| check(status, asked, &node, args.output).1 == Exit::Done;
        if status.as_ref().ok().zip(args.check).is_some_and(is_yes) || !poller.again().await {
            break status.or_complain(Exit::Unreachable)?;
        }
    };
    if let Some(asked) = args.check {
        let (answer, exit) = check(&status, asked, &node, args.output);
        return Ok(say(answer, exit));
    }
    Ok(print(args.output, &status, |terminal| text::status::page(&status, terminal), Exit::Done))
}

async fn look(
    store: &Arc<Store>,
    config: &Config,
    options: &PeerOptions,
    asked: Option<Question>,
) -> Result<Status, StoreError> {
    let snapshot = read(store).await?;
    let answers = match asked {
        None | Some(Question::Cluster) => ask_all(store, &snapshot, options).await,
        // The other answers do not depend on the etcd members.
        Some(_) => only_agents(&snapshot, options).await,
    };
    Ok(assemble(&snapshot, answers, config))
}

/// The answer to `--check`, and the exit code.
pub fn check(status: &Status, asked: Question, node: &str, output: Output) -> (String, Exit) {
    let answer = answer(status, asked, node);
    let (yes, reason) = (answer.is_ok(), answer.unwrap_or_else(|reason| reason));
    let exit = if yes { Exit::Done } else { Exit::Refused };
    match output {
        Output::Text => (format!("{}: {reason}\n", if yes { "yes" } else { "no" }), exit),
        Output::Json => (format!("{}\n", json!({ "yes": yes, "reason": reason })), exit),
    }
}

/// The status, with what is wrong with the journal of events.
pub(super) fn assemble(snapshot: &Snapshot, answers: Answers, config: &Config) -> Status {
    let mut status = gather::assemble(snapshot, answers, config);
    status.problems.extend(journal::unreadable(snapshot));
    status
}
