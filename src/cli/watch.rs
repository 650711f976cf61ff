//! `pgcm status --watch`

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use pgcm_system::{clock, error::chain, streams};
use slog::Logger;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until},
};

use crate::{
    cli::{
        args::Output,
        complain,
        status::assemble,
        text::{
            page::{Terminal, wrapped},
            status::page,
        },
        unsaid,
    },
    config::Config,
    exit::Exit,
    model::platform,
    report::status::gather::{Answers, ask_all, read},
    rpc::PeerOptions,
    shutdown::signalled,
    store::Store,
};

/// The output is never older than this.
const REDRAW: Duration = Duration::from_secs(1);
/// Agents and etcd members are asked this often. Each answer of an agent costs it calls of Pacemaker's tools.
const ASK: Duration = Duration::from_secs(3);
/// Changes within this time are shown together.
const SETTLE: Duration = Duration::from_millis(50);

/// Shows the status again whenever it changes, until Ctrl-C or until the reader closes the output.
pub(crate) async fn run(
    store: Arc<Store>,
    config: &Config,
    options: PeerOptions,
    output: Output,
    log: Logger,
) -> Exit {
    let wake = Notify::new();
    let (sender, answers) = watch::channel(Answers::default());
    tokio::select! {
        biased;
        signal = signalled() => match signal {
            Ok(_) => Exit::Done,
            Err(error) => complain(&error, Exit::ManualAction),
        },
        never = store.wake_on_change("/", &wake, &log) => match never {},
        never = ask(&store, &options, &sender, &wake) => match never {},
        error = draw(&store, config, output, answers, &wake) => unsaid(&error, Exit::Done),
    }
}

async fn ask(
    store: &Arc<Store>,
    options: &PeerOptions,
    answers: &watch::Sender<Answers>,
    wake: &Notify,
) -> Infallible {
    loop {
        if let Ok(snapshot) = read(store).await {
            answers.send_replace(ask_all(store, &snapshot, options).await);
            wake.notify_one();
        }
        sleep(ASK).await;
    }
}

/// Returns only if the output cannot be written.
async fn draw(
    store: &Store,
    config: &Config,
    output: Output,
    answers: watch::Receiver<Answers>,
    wake: &Notify,
) -> io::Error {
    let mut last = String::new();
    loop {
        let due = Instant::now() + REDRAW;
        let picture = picture(store, config, output, &answers).await;
        let shown = match output {
            Output::Text => streams::picture(format_args!("{}\n\n{picture}", clock::now_rfc3339())),
            Output::Json if picture != last => streams::out(format_args!("{picture}\n")),
            Output::Json => Ok(()),
        };
        if let Err(error) = shown {
            return error;
        }
        last = picture;
        tokio::select! {
            () = sleep_until(due) => {}
            () = wake.notified() => sleep(SETTLE).await,
        }
    }
}

/// If etcd does not answer, this is shown and the command continues: the user may be waiting for etcd.
async fn picture(
    store: &Store,
    config: &Config,
    output: Output,
    answers: &watch::Receiver<Answers>,
) -> String {
    let status = match read(store).await {
        Ok(snapshot) => assemble(&snapshot, answers.borrow().clone(), config),
        Err(error) => return failure(output, &chain(&error).to_string()),
    };
    match output {
        Output::Text => page(&status, terminal()).text,
        Output::Json => serde_json::to_string(&status).unwrap_or_default(),
    }
}

/// What is shown instead of the status while etcd does not answer.
pub fn failure(output: Output, error: &str) -> String {
    match output {
        Output::Text => wrapped(
            &format!("{} does not answer: {error}", platform::store()),
            4,
            terminal().columns,
        ),
        Output::Json => serde_json::json!({ "error": error }).to_string(),
    }
}

/// Each picture replaces the last one, so its lines must fit.
fn terminal() -> Terminal {
    let columns = Some(Terminal::of(io::stdout()).columns).filter(|it| *it != usize::MAX);
    columns.map_or(Terminal::SMALL, |columns| Terminal { columns, has_colour: false })
}
