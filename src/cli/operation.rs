//! What the commands of all operations share: their connections, their progress, and the end after a signal.

use std::{io::IsTerminal, sync::Arc};

use pgcm_system::log::discard;
use slog::Logger;

use crate::{
    cli::{OrComplain, args::Output, aside, text::screen::Live},
    config::Config,
    exit::Exit,
    operation::{context::Context, options::OperationOptions, with_lock::LENDER},
    shutdown::on_signal,
    wiring,
};

/// A command that is about to run an operation.
pub(super) struct Command {
    pub context: Context,
    /// The name of this machine.
    pub node: String,
    /// The progress on the terminal, if somebody watches.
    pub live: Option<Arc<Live>>,
}

impl Command {
    /// A command that logs its progress. It has the options of `config`, and borrows the lock of `pgcm with-lock`.
    pub(super) fn new(config: &Config, log: Logger) -> Result<Self, Exit> {
        let store = wiring::store(config).or_complain(Exit::Usage)?;
        let node = wiring::node_name(config).or_complain(Exit::Usage)?;
        let certificates = wiring::certificates(config, &node, discard());
        certificates.for_calls().or_complain(Exit::Usage)?;
        let lender = std::env::var(LENDER).ok();
        let options = OperationOptions { lender, ..OperationOptions::new(config, &node) };
        Ok(Self { context: Context::new(options, store, certificates, log), node, live: None })
    }

    /// Shows the progress instead of logging it, if the `output` is text and stderr is a terminal.
    pub(super) fn watched(mut self, output: Output) -> Self {
        if output == Output::Text && std::io::stderr().is_terminal() {
            let live = self.live.insert(Live::start());
            (self.context.progress, self.context.log) = (live.clone(), discard());
        }
        self
    }

    /// From now on a signal begins the undo, and no longer ends the process.
    pub(super) fn undo_on_signal(&mut self) {
        let live = self.live.clone();
        self.context.stop = on_signal(move || match live {
            Some(live) => live.stopping(),
            None => aside("stopping, and undoing what it began"),
        });
    }
}
