//! Makes every PgBouncer process follow its files, and verifies it.

mod open_logins;
mod postponement;

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;

use crate::{
    agent::{
        pause::Pauser,
        proxy::{
            reload::{open_logins::AtRisk, postponement::Postponement},
            render_check::Databases,
        },
    },
    pgbouncer::{
        Console, ConsoleError, Session,
        files::Refusal,
        sandbox::SandboxError,
        shown::{Place, Request, ShownDatabase, difference, forgotten},
    },
};

/// A RELOAD that did not help is repeated after this long.
const AGAIN: Duration = Duration::from_secs(5);
/// The time until the next look whether a postponed RELOAD can be sent.
pub(super) const POSTPONED_BY: Duration = Duration::from_millis(250);
/// The age at which a console session is closed, until the next poll. After SIGTERM, PgBouncer waits for all its
/// clients, also those of the console, and does not show that it does.
const SESSION: Duration = Duration::from_secs(8);

#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    #[error("cannot control the PgBouncer at {socket}")]
    Console { socket: PathBuf, source: ConsoleError },
    #[error(
        "the PgBouncer at {socket} does not follow its files: {reason}; PgBouncer's log says why it did not load them"
    )]
    Differs { socket: PathBuf, reason: String },
}

/// What the rendered files say.
#[derive(Default)]
pub struct Expected {
    /// The databases that each PgBouncer must show, by the file that it was started with. `None` while the files are
    /// being tested. Files that cannot be tested are missing.
    pub databases: HashMap<PathBuf, Option<Databases>>,
    pub primary: Option<IpAddr>,
}

/// What has changed in the files that PgBouncer reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    Nothing,
    Files,
    /// The first change of the files since the start. Their old address may still work, as when a machine joins.
    First,
    /// The address of the primary has changed, and so have the files.
    Primary,
}

/// One PgBouncer process and its open console session. A new session each second would fill PgBouncer's log.
pub struct Process {
    console: Console,
    /// Restores the settings that a RELOAD needs for a while. Without it, none is replaced.
    pauser: Option<Pauser>,
    session: Option<Session>,
    opened: Instant,
    /// Whether the console has failed at the last check.
    is_down: bool,
    /// The file that PgBouncer was started with, if it says so. It can be a link that pgcm replaces with a file, so
    /// it is resolved only when it is read.
    file: Option<PathBuf>,
    /// The change of the files that this PgBouncer has not loaded yet.
    pending: Change,
    /// Whether this PgBouncer was seen to use the present primary, and has shown no problem since.
    has_primary: bool,
    /// Whether a RELOAD may wait for open logins. Not in a loop that ends as soon as PgBouncer follows.
    pub(super) may_postpone: bool,
    /// The wait of the RELOAD for the `pending` change, once that has begun.
    postponement: Option<Postponement>,
    /// Whether this PgBouncer was sent a RELOAD since its start, and did not refuse the last one.
    reloaded: bool,
    not_before: Option<Instant>,
    reloads: u64,
    /// The databases that this PgBouncer had to show at the last check. `former` has their earlier places.
    last: Option<Databases>,
    former: HashSet<Place>,
    warning: Warning,
}

/// A problem of a PgBouncer that follows its files; `None` if there is none.
pub type Warning = Option<String>;

impl Process {
    pub fn new(console: Console) -> Self {
        Self {
            console,
            pauser: None,
            session: None,
            opened: Instant::now(),
            is_down: false,
            file: None,
            pending: Change::Nothing,
            has_primary: false,
            may_postpone: true,
            postponement: None,
            reloaded: false,
            not_before: None,
            reloads: 0,
            last: None,
            former: HashSet::new(),
            warning: None,
        }
    }

    /// The processes of the `pauser`.
    pub(super) fn all_of(pauser: &Pauser) -> Vec<Self> {
        let one = |it: &Console| Self { pauser: Some(pauser.clone()), ..Self::new(it.clone()) };
        pauser.consoles().iter().map(one).collect()
    }

    /// Number of RELOADs that this process answered.
    pub fn reloads(&self) -> u64 {
        self.reloads
    }

    /// The file that PgBouncer was started with, once it is known.
    pub fn file(&self) -> Option<&PathBuf> {
        self.file.as_ref()
    }

    /// Whether a RELOAD waits for logins.
    pub(super) fn is_postponed(&self) -> bool {
        self.postponement.is_some()
    }

    /// Whether this PgBouncer may run with earlier files, if that was its `answer` to the last check.
    pub(super) fn may_have_older_files(&self, answer: &Result<Warning, ReloadError>) -> bool {
        match answer {
            Ok(_) => self.pending != Change::Nothing,
            Err(ReloadError::Differs { .. }) => true,
            Err(ReloadError::Console { source, .. }) => {
                matches!(source, ConsoleError::TimedOut { .. })
            }
        }
    }

    /// The connections on which this PgBouncer may be waiting for Postgres.
    pub(super) async fn requests(&self) -> Result<Vec<Request>, ConsoleError> {
        match &self.session {
            Some(session) => session.requests().await,
            None if self.is_down => Ok(Vec::new()),
            None => self.console.connect().await?.requests().await,
        }
    }

    /// Sends RELOAD after a `change`, or if a database is not where it is `expected`.
    async fn follow(
        &mut self,
        expected: &Expected,
        change: Change,
    ) -> Result<Warning, ReloadError> {
        if change > Change::Nothing {
            self.pending = self.pending.max(change);
            self.has_primary &= change == Change::Files;
            self.not_before = None;
        }
        let kept = self.session.is_some();
        let mut result = self.check(expected).await;
        if self.disconnect_after(&result) && kept {
            // PgBouncer was restarted, or it closed an idle session.
            result = self.check(expected).await;
            self.disconnect_after(&result);
        }
        self.has_primary &= !matches!(result, Err(ReloadError::Differs { .. }));
        self.is_down = self.session.is_none();
        self.close_if_old();
        result
    }

    /// Closes the console session if it might keep PgBouncer from shutting down.
    fn close_if_old(&mut self) {
        // Some versions remove their socket when they begin to shut down.
        if self.opened.elapsed() >= SESSION || !self.console.socket().exists() {
            self.session = None;
        }
    }

    /// Ends the session if it is of no use after `result`. Returns whether it did.
    fn disconnect_after(&mut self, result: &Result<Warning, ReloadError>) -> bool {
        let Err(ReloadError::Console { source, .. }) = result else { return false };
        self.session = None;
        // A PgBouncer that is late still reads thousands of databases. Another one has read its files when it started.
        if !matches!(source, ConsoleError::TimedOut { .. }) {
            (self.reloaded, self.not_before) = (false, None);
            (self.has_primary, self.postponement) = (false, None);
        }
        true
    }

    /// Opens a session, and asks for the file that PgBouncer was started with.
    async fn connect(&mut self) -> Result<Session, ConsoleError> {
        let session = self.console.connect().await?;
        self.opened = Instant::now();
        self.file = session.file().await?;
        Ok(session)
    }

    /// Runs [`Self::verify`] in the open console session, or in a new one.
    async fn check(&mut self, expected: &Expected) -> Result<Warning, ReloadError> {
        let session = match self.session.take() {
            Some(session) => session,
            None => self.connect().await.map_err(|source| self.failed(source))?,
        };
        let result = self.verify(&session, expected).await;
        self.session = Some(session);
        result
    }

    fn failed(&self, source: ConsoleError) -> ReloadError {
        ReloadError::Console { socket: self.console.socket().to_owned(), source }
    }

    /// Sends RELOAD if that is due, and compares what PgBouncer shows with what is `expected`.
    async fn verify(
        &mut self,
        session: &Session,
        expected: &Expected,
    ) -> Result<Warning, ReloadError> {
        let tested = self.file.as_ref().and_then(|file| expected.databases.get(file));
        let files = FileState::of(tested);
        let mut shown = None;
        if !self.must_load(&files) {
            self.postponement = None;
            let databases = session.databases().await.map_err(|source| self.failed(source))?;
            if files.can_load() && self.problem(&files, &databases).is_some() {
                (self.pending, self.has_primary) = (Change::Files, false);
            }
            shown = Some(databases);
        }
        if self.must_load(&files) && self.not_before.is_none_or(|time| Instant::now() >= time) {
            let at_risk = self.spare_logins(session, &files, expected.primary).await;
            let Some(at_risk) = at_risk.map_err(|source| self.failed(source))? else {
                return Ok(self.warning.clone());
            };
            self.reload(session, &at_risk).await.map_err(|source| self.failed(source))?;
            shown = None;
        }
        let shown = match shown {
            Some(shown) => shown,
            None => session.databases().await.map_err(|source| self.failed(source))?,
        };
        if let Some(reason) = self.problem(&files, &shown) {
            return Err(ReloadError::Differs { socket: self.console.socket().to_owned(), reason });
        }
        if let Some(Some(tested)) = tested {
            self.remember(tested);
        }
        self.has_primary |= files.can_load();
        self.warning = self.old_database(&files, &shown);
        Ok(self.warning.clone())
    }

    /// Whether PgBouncer needs a RELOAD, and may get one with these `files`.
    fn must_load(&self, files: &FileState) -> bool {
        // If there is an error in the files, a RELOAD does harm: PgBouncer sets everything after the error to its default.
        // An old primary is worse.
        self.pending >= Change::First || self.pending == Change::Files && files.can_load()
    }

    /// Why PgBouncer does not follow its `files`, if that is known.
    fn problem(&self, files: &FileState, shown: &[ShownDatabase]) -> Option<String> {
        match files {
            FileState::Good(databases) => difference(databases, shown),
            FileState::Refused(refusal) => Some(refusal.to_string()),
            FileState::InTest => None,
            FileState::Unknown => (!self.reloaded).then(|| "it has not loaded them".to_owned()),
        }
    }

    /// Sends RELOAD, and keeps the next one from following too soon.
    async fn reload(&mut self, session: &Session, at_risk: &AtRisk) -> Result<(), ConsoleError> {
        self.not_before = Some(Instant::now() + AGAIN);
        let answer = self.send_reload(session, at_risk).await;
        self.note_reload(answer)
    }

    /// Notes the `answer` to a RELOAD. A refusal is no error here, because what PgBouncer shows may still be right.
    fn note_reload(&mut self, answer: Result<(), ConsoleError>) -> Result<(), ConsoleError> {
        let is_refused = matches!(answer, Err(ConsoleError::Refused { .. }));
        // If the answer is late, PgBouncer still reads thousands of databases. Another RELOAD would delay it.
        let is_late = matches!(answer, Err(ConsoleError::TimedOut { .. }));
        if answer.is_ok() || is_refused || is_late {
            (self.pending, self.reloaded) = (Change::Nothing, !is_refused);
        }
        if answer.is_ok() || is_refused {
            self.reloads += 1;
            return Ok(());
        }
        answer
    }

    /// Remembers where databases were before the files became those that were `tested`.
    fn remember(&mut self, tested: &Databases) {
        if let Some(last) = self.last.replace(Arc::clone(tested))
            && !Arc::ptr_eq(&last, tested)
        {
            // Thousands of databases are usually at the same place.
            let places = last.iter().flat_map(|all| all.chunk_by(ShownDatabase::is_beside));
            self.former.extend(places.map(|same| same[0].place()));
        }
    }

    /// The warning about a database that PgBouncer still has at an old primary.
    fn old_database(&self, files: &FileState, shown: &[ShownDatabase]) -> Warning {
        let FileState::Good(databases) = files else { return None };
        let database = forgotten(databases, shown, &self.former)?;
        Some(format!(
            "the PgBouncer at {} still has database {} at {}, an old primary, though no file names it any more; \
             restart PgBouncer, which until then uses an entry `*` that was removed from [databases]",
            self.console.socket().display(),
            database.name,
            database.host.as_deref().unwrap_or("a Unix socket")
        ))
    }
}

/// What is known about the files of a PgBouncer.
enum FileState<'a> {
    /// The files passed their test. A PgBouncer that reads them has these databases.
    Good(&'a [ShownDatabase]),
    Refused(&'a Refusal),
    InTest,
    /// The files cannot be tested. Only an accepted RELOAD proves that PgBouncer has read them.
    Unknown,
}

impl<'a> FileState<'a> {
    /// The state of files whose test has this result.
    fn of(tested: Option<&'a Option<Databases>>) -> Self {
        match tested {
            None => Self::Unknown,
            Some(None) => Self::InTest,
            Some(Some(result)) => match &**result {
                Ok(databases) => Self::Good(databases),
                Err(SandboxError::Refused(refusal)) => Self::Refused(refusal),
                Err(_) => Self::Unknown,
            },
        }
    }

    /// Whether a RELOAD is safe, because no error in the files is known and their test is over.
    fn can_load(&self) -> bool {
        matches!(self, Self::Good(_) | Self::Unknown)
    }
}

/// Reloads and verifies all PgBouncer `processes` in parallel. The answers are in their order.
pub async fn follow(
    processes: &mut [Process],
    expected: Expected,
    change: Change,
) -> Vec<Result<Warning, ReloadError>> {
    join_all(processes.iter_mut().map(|process| process.follow(&expected, change))).await
}

/// Asks all `processes` for the file that they were started with. Those that do not answer are asked again later.
pub async fn identify(processes: &mut [Process]) {
    let asked = processes.iter_mut().map(|process| async move {
        if process.session.is_none() {
            process.session = process.connect().await.ok();
        }
        process.close_if_old();
    });
    join_all(asked).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// PgBouncer 1.24 accepts every RELOAD, newer versions do not.
    #[test]
    fn a_refused_reload_proves_nothing_if_the_files_cannot_be_tested() {
        let console = Console::new(PathBuf::new(), String::new(), AGAIN);
        let mut process = Process::new(console);
        let mut problem = |answer| {
            process.note_reload(answer).expect("an answer");
            process.problem(&FileState::Unknown, &[])
        };
        let refused = || ConsoleError::Refused { command: "RELOAD", message: String::new() };
        assert_eq!(problem(Err(refused())).as_deref(), Some("it has not loaded them"));
        assert_eq!(problem(Ok(())), None);
        assert!(problem(Err(refused())).is_some());
    }

    #[test]
    fn a_pgbouncer_that_is_late_is_not_reloaded_again_at_once() {
        let failed = |source| Err(ReloadError::Console { socket: PathBuf::new(), source });
        let (command, limit) = ("RELOAD", Duration::from_secs(2));
        let later = Some(Instant::now() + AGAIN);
        for (source, kept) in
            [(ConsoleError::TimedOut { command, limit }, true), (ConsoleError::ShuttingDown, false)]
        {
            let console = Console::new(PathBuf::new(), String::new(), limit);
            let mut process = Process::new(console);
            (process.reloaded, process.not_before) = (true, later);
            assert!(process.disconnect_after(&failed(source)));
            assert_eq!((process.reloaded, process.not_before == later), (kept, kept));
        }
    }
}
