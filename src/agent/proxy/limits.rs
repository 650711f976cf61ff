//! Renders a new template in a process of its own first. The engine limits only its steps, and a template that takes
//! all memory would end `pgcm proxy`.

use std::{
    collections::HashMap,
    future::pending,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_system::command::{Call, CommandError, run_group};
use tokio::task::JoinHandle;

use crate::agent::proxy::template::{self, TemplateError};

const MEMORY_MIB: u64 = 512;
const TIME: Duration = Duration::from_secs(10);
/// How many verdicts on templates are cached. When the cache is full, it is emptied.
const KEPT: usize = 64;
/// The hidden command of pgcm that renders its input for example clusters.
pub const COMMAND: &str = "render-template";

/// Tests templates against limits on memory and CPU time, and caches the verdicts. The default has no limits.
#[derive(Debug, Default)]
pub struct Limits {
    /// The path of pgcm's own program, which renders in the child process. `None`: nothing is tested.
    program: Option<PathBuf>,
    /// For each template text that was tested, the limit that it exceeds, if any.
    known: HashMap<String, Option<String>>,
    running: Option<(String, JoinHandle<Option<String>>)>,
}

impl Limits {
    /// Limits that render a template in a child process of this program. The path stays valid when a package replaces
    /// it.
    pub fn of_this_program() -> Self {
        Self {
            program: Some(format!("/proc/{}/exe", std::process::id()).into()),
            ..Self::default()
        }
    }

    /// Whether the `text` of the template `file` may be rendered here. `None`: ask again after [`Self::progress`].
    pub(super) fn verdict(&mut self, file: &Path, text: &str) -> Option<Result<(), TemplateError>> {
        let Some(program) = self.program.as_ref().filter(|_| template::computes(text)) else {
            return Some(Ok(()));
        };
        if let Some(known) = self.known.get(text) {
            return Some(known.clone().map_or(Ok(()), |why| Err(TemplateError::beyond(file, why))));
        }
        if self.running.is_none() {
            let tried = tokio::spawn(exceeded(program.clone(), text.to_owned()));
            self.running = Some((text.to_owned(), tried));
        }
        None
    }

    /// Waits until the template that is being rendered is done. Waits for ever if there is none.
    pub(super) async fn progress(&mut self) {
        let Some((_, running)) = &mut self.running else { return pending().await };
        let exceeded = running.await.unwrap_or_default();
        if self.known.len() >= KEPT {
            self.known.clear();
        }
        self.known.extend(self.running.take().map(|(text, _)| (text, exceeded)));
    }
}

/// Renders the template `text` in a child process, and names the limit that it exceeds. Other errors show later.
async fn exceeded(program: PathBuf, text: String) -> Option<String> {
    // Processor time, because a busy machine must not make a template wrong.
    let (kib, seconds) = (MEMORY_MIB << 10, TIME.as_secs());
    let script =
        format!("ulimit -c 0; ulimit -d {kib}; ulimit -t {seconds}; exec \"$0\" {COMMAND}");
    let call = Call::new("sh", &["-c", &script, &program.display().to_string()], 30 * TIME);
    let slow = || Some(format!("it needs more than {TIME:?}"));
    match run_group(call, &text).await {
        Ok(ended)
            if ended.stderr.contains("memory allocation")
                || ended.stderr.contains("capacity overflow") =>
        {
            Some(format!("it needs more than {MEMORY_MIB} MiB of memory"))
        }
        // A signal has ended it.
        Ok(ended) if ended.status > 128 => slow(),
        Err(CommandError::TimedOut { .. }) => slow(),
        _ => None,
    }
}
