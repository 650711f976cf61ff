//! Tests the templates for every node that can become primary, before one does and before a working file is replaced.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::task::JoinHandle;

use crate::{
    agent::proxy::{
        context::Context,
        destinations::Placement,
        limits::Limits,
        mistakes,
        render::{RenderError, Template},
    },
    model::ClusterView,
    pgbouncer::{
        backend::Backend,
        files::{Files, Refusal, real},
        sandbox::{self, SandboxError},
        shown::{Place, ShownDatabase},
    },
};

/// A test that could not be carried out is repeated after this long.
const RETRY: Duration = Duration::from_secs(60);
/// With more cached test results than this, those not needed now are dropped. The same files return, for example when a
/// standby lags again.
const KEPT: usize = 32;
/// With more bytes of tested files than this, results not needed now are dropped. Files can have 100,000 databases.
const KEPT_BYTES: usize = 16 << 20;

/// The databases of a PgBouncer that reads certain files, or why it cannot.
pub type Databases = Arc<Result<Vec<ShownDatabase>, SandboxError>>;

/// Which templates can be used for every possible primary, and what is wrong with the others.
#[derive(Debug, Default)]
pub struct Judgement {
    /// Texts of the templates that can be used, by their number.
    pub good: BTreeMap<usize, String>,
    /// Fallback texts for templates without a good one, while PgBouncer refuses a file that no template renders.
    pub spare: BTreeMap<usize, String>,
    /// Why PgBouncer could not follow every primary with the templates and files as they are.
    pub refused: Option<RenderError>,
    /// An error in a template that PgBouncer does not need.
    pub additional: Option<RenderError>,
    /// The first PgBouncer's files for each possible cluster, in the order of those. Empty if they cannot be read.
    pub files: Vec<Files>,
}

/// The templates, read and rendered for each possible cluster, before a test PgBouncer has read the result.
struct Drafts {
    /// The texts of the readable templates, by their number. `errors` has the problems in the same way.
    good: BTreeMap<usize, String>,
    errors: BTreeMap<usize, RenderError>,
    /// For each possible cluster, the rendered texts by the path of their file.
    rendered: Vec<BTreeMap<PathBuf, String>>,
}

/// Tests rendered files by letting a separate PgBouncer read one set after the other, and caches the results.
#[derive(Default)]
pub struct RenderCheck {
    known: HashMap<Files, (Databases, Instant)>,
    running: Option<(Files, JoinHandle<Databases>)>,
    needed: BTreeSet<usize>,
    /// The result of a test that could not be carried out, among those of the files that were judged last.
    untested: Option<Databases>,
    limits: Limits,
}

impl RenderCheck {
    /// Creates a check that first renders each new template in a child process, within `limits`.
    pub fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Waits until the running test of files, or of a template's limits, is done. Waits for ever if there is none.
    pub async fn progress(&mut self) {
        let Some((_, running)) = &mut self.running else { return self.limits.progress().await };
        let databases = running.await;
        if let (Some((files, _)), Ok(databases)) = (self.running.take(), databases) {
            self.known.insert(files, (databases, Instant::now()));
        }
    }

    /// Ends the PgBouncer that reads files now, and removes its copies of them.
    pub async fn stop(&mut self) {
        if let Some((_, running)) = self.running.take() {
            running.abort();
            let _ = running.await;
        }
    }

    /// The databases that a test PgBouncer found in `files`, or its error. `None` if they were not tested.
    pub fn databases(&self, files: &Files) -> Option<&Databases> {
        self.known.get(files).map(|(databases, _)| databases)
    }

    /// Which databases follow the primary, and which are at the same place in all these `files`. The first files are
    /// for the current `view`. `None` if that is not known.
    pub fn placement(&self, files: &[Files], view: &ClusterView) -> Option<Placement> {
        let known: Option<Vec<_>> =
            files.iter().map(|it| self.databases(it)?.as_ref().as_ref().ok()).collect();
        let known = known?;
        let (first, others) = known.split_first()?;
        let places = |all: &&Vec<ShownDatabase>| -> HashMap<String, Place> {
            all.iter().map(|database| (database.name.clone(), database.place())).collect()
        };
        let others: Vec<_> = others.iter().map(places).collect();
        let (fixed, following): (Vec<_>, Vec<_>) = first.iter().partition(|database| {
            let place = Some(database.place());
            others.iter().all(|it| it.get(&database.name) == place.as_ref())
        });
        let name = |database: &&ShownDatabase| database.name.clone();
        let ports: HashSet<&str> = following.iter().map(|it| &*it.port).collect();
        let fixed_at = |node: &str, address: Option<IpAddr>| {
            // Another port is another server.
            let is_there = |it: &&&ShownDatabase| {
                it.host
                    .as_ref()
                    .is_some_and(|host| Backend::new(host).is_only_at(Some(node), address))
                    && ports.contains(&*it.port)
            };
            fixed.iter().filter(is_there).map(name).collect::<BTreeSet<_>>()
        };
        Some(Placement {
            left_behind: fixed_at(&view.primary.name, Some(view.primary.address)),
            read_only: view.standbys.iter().flat_map(|it| fixed_at(&it.name, it.address)).collect(),
            fixed: fixed.iter().map(name).collect(),
            following: following.iter().map(name).collect(),
        })
    }

    /// Numbers of the templates whose files PgBouncer reads.
    pub fn needed(&self) -> &BTreeSet<usize> {
        &self.needed
    }

    /// Why PgBouncer could not be asked about the templates that were judged last.
    pub fn trouble(&self) -> Option<&SandboxError> {
        self.untested.as_ref().and_then(inconclusive)
    }

    /// Starts a test of the untested `current` files, ahead of all other tests. Clients may wait for the result.
    pub fn test_first(&mut self, current: &[&Files]) {
        let Some(next) = current.iter().find(|files| self.is_due(files)) else { return };
        if let Some((files, other)) = &self.running {
            if current.contains(&files) {
                return;
            }
            other.abort();
        }
        self.start((*next).clone());
    }

    /// Whether `files` need a test, because they have had none, or one without a result a while ago.
    fn is_due(&self, files: &Files) -> bool {
        self.known.get(files).is_none_or(|(databases, since)| {
            inconclusive(databases).is_some() && since.elapsed() >= RETRY
        })
    }

    /// Lets a PgBouncer of its own read `files` in the background.
    fn start(&mut self, files: Files) {
        let read = files.clone();
        let running = tokio::spawn(async move { Arc::new(sandbox::databases(&read).await) });
        self.running = Some((files, running));
    }

    /// Judges the templates on the disk, rendered for each `possible` cluster. `started_with` has the file that each
    /// PgBouncer is started with.
    ///
    /// Returns `None` if PgBouncer must read more files first. Then call it again after [`Self::progress`].
    pub fn judge(
        &mut self,
        templates: &[Template],
        started_with: &BTreeSet<PathBuf>,
        possible: &[Context],
    ) -> Option<Judgement> {
        let Drafts { mut good, mut errors, rendered } = self.draft(templates, possible)?;
        // pgcm may be unable to read PgBouncer's file, for example if PgBouncer runs in a container.
        let of =
            |first: &PathBuf| rendered.iter().filter_map(|texts| Files::of(first, texts)).collect();
        let all: Vec<Vec<Files>> = started_with.iter().map(of).collect();
        let is_needed = |index: usize| {
            let target = real(&templates[index].target);
            (index == 0 && !all.is_empty())
                || all.iter().flatten().any(|files| files.contains(&target))
        };
        let needed = (0..templates.len()).filter(|&index| is_needed(index)).collect();
        // The files in use may be from older templates.
        self.needed.extend(&needed);
        let is_ignored = |&index: &usize| templates[index].handling.is_some() && is_needed(index);
        let ignored = (0..templates.len()).find(is_ignored).map(|index| &templates[index].target);
        let ignored = ignored.map(|file| RenderError::Ignored { file: file.clone() });
        let (mut refused, mut additional) = (None, ignored);
        for (&index, text) in good.iter().filter(|(index, _)| is_needed(**index)) {
            errors.extend(mistakes::in_text(&templates[index].source, text).map(|it| (index, it)));
        }
        for (index, error) in errors {
            good.remove(&index);
            let problem = if is_needed(index) { &mut refused } else { &mut additional };
            problem.get_or_insert(error);
        }
        let mut spare = BTreeMap::new();
        if refused.is_none() {
            refused = self.test(&all)?;
            let of = |file: &PathBuf| templates.iter().find(|it| real(&it.target) == *file);
            match &mut refused {
                None => self.needed = needed,
                Some(RenderError::Refused { file, .. }) => match of(file) {
                    Some(template) => file.clone_from(&template.source),
                    None => spare.clone_from(&good),
                },
                // The file that PgBouncer is started with may only include the one with the databases.
                Some(RenderError::Elsewhere { file }) => {
                    let its = all.iter().flatten().find(|files| files.first() == file);
                    let is_read =
                        |it: &&Template| its.is_some_and(|files| files.contains(&real(&it.target)));
                    if let Some(template) = of(file).or(templates.iter().find(is_read)) {
                        file.clone_from(&template.source);
                    }
                }
                Some(_) => {}
            }
        }
        let mut results = all.iter().flatten().filter_map(|files| self.databases(files));
        self.untested = results.find(|result| inconclusive(result).is_some()).cloned();
        if refused.is_some() {
            good.retain(|&index, _| !is_needed(index));
        }
        let files = all.into_iter().find(|sets| sets.len() == possible.len()).unwrap_or_default();
        Some(Judgement { good, spare, refused, additional, files })
    }

    /// Reads the templates, and renders them for each `possible` cluster. `None` until their limits are tested.
    fn draft(&mut self, templates: &[Template], possible: &[Context]) -> Option<Drafts> {
        let (mut good, mut errors) = (BTreeMap::new(), BTreeMap::new());
        for (index, template) in templates.iter().enumerate() {
            match template.read() {
                Ok(text) => match self.limits.verdict(&template.source, &text)? {
                    Ok(()) => drop(good.insert(index, text)),
                    Err(error) => drop(errors.insert(index, error.into())),
                },
                Err(error) => drop(errors.insert(index, error)),
            }
        }
        let mut rendered = vec![BTreeMap::new(); possible.len()];
        for (texts, context) in rendered.iter_mut().zip(possible) {
            for (&index, text) in &good {
                match templates[index].render(text, context) {
                    Ok(text) => {
                        texts.entry(real(&templates[index].target)).or_insert(text);
                    }
                    Err(error) => {
                        errors.entry(index).or_insert(error);
                    }
                }
            }
        }
        Some(Drafts { good, errors, rendered })
    }

    /// Returns what keeps a PgBouncer from following, if anything does. `all` has, for each PgBouncer, its files with
    /// different primaries.
    fn test(&mut self, all: &[Vec<Files>]) -> Option<Option<RenderError>> {
        if let Some(files) = all.iter().flatten().find(|files| self.is_due(files)) {
            if self.running.is_none() {
                self.start(files.clone());
            }
            return None;
        }
        for files in all.iter().flatten() {
            if let Err(SandboxError::Refused(Refusal { file, line, reason })) =
                &*self.known[files].0
            {
                let (file, line, reason) = (file.clone(), *line, reason.clone());
                return Some(Some(RenderError::Refused { file, line, reason }));
            }
        }
        let odd_host = |pair: &[Files]| match (&*self.known[&pair[0]].0, &*self.known[&pair[1]].0) {
            (Ok(now), Ok(later)) => mistakes::in_hosts(&pair[0], now, later),
            _ => None,
        };
        if let Some(error) = all.iter().flat_map(|sets| sets.windows(2)).find_map(odd_host) {
            return Some(Some(error));
        }
        let differ = |pair: &[Files]| match (&*self.known[&pair[0]].0, &*self.known[&pair[1]].0) {
            (Ok(one), Ok(other)) => one != other,
            _ => pair[0] != pair[1],
        };
        let fixed = all.iter().find(|sets| !sets.is_empty() && !sets.windows(2).any(differ));
        let bytes: usize = self.known.keys().map(Files::bytes).sum();
        if fixed.is_none() && (self.known.len() > KEPT || bytes > KEPT_BYTES) {
            self.known.retain(|files, _| all.iter().flatten().any(|used| used == files));
        }
        Some(fixed.map(|sets| RenderError::Elsewhere { file: sets[0].first().to_owned() }))
    }
}

/// The error of a test that could not be carried out. `None` if PgBouncer accepted or refused the files.
fn inconclusive(databases: &Databases) -> Option<&SandboxError> {
    databases.as_ref().as_ref().err().filter(|error| !matches!(error, SandboxError::Refused(_)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_test_that_failed_does_not_count_for_files_that_were_tested_since() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let [source, target] = ["template", "ini"].map(|name| dir.path().join(name));
        let template = Template { source: source.clone(), target: target.clone(), handling: None };
        let (templates, started_with) = ([template], BTreeSet::from([real(&target)]));
        let possible = Context::examples();
        let mut render_check = RenderCheck::default();
        let mut judge =
            |text: &str, result: &dyn Fn() -> Result<Vec<ShownDatabase>, SandboxError>| {
                fs::write(&source, text).expect("written");
                for context in &possible {
                    let rendered = templates[0].render(text, context).expect("rendered");
                    let files = Files::of(&target, &BTreeMap::from([(real(&target), rendered)]));
                    let known = (Arc::new(result()), Instant::now());
                    render_check.known.insert(files.expect("rendered"), known);
                }
                let judgement = render_check.judge(&templates, &started_with, &possible);
                assert!(judgement.is_some(), "all files are known");
                render_check.trouble().is_some()
            };
        let full = || Err(SandboxError::Directory(std::io::ErrorKind::StorageFull.into()));
        assert!(judge("a = host={{ host }}", &full));
        let refusal = Refusal { file: target.clone(), line: 1, reason: String::new() };
        assert!(!judge("b = host={{ host }}", &|| Err(SandboxError::Refused(refusal.clone()))));
    }

    #[test]
    fn results_are_kept_until_there_are_many_or_large_ones() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("ini");
        let files = |number: usize, length: usize| {
            let text = format!("; {number} {}", "x".repeat(length));
            let texts = BTreeMap::from([(real(&path), text)]);
            Files::of(&path, &texts).expect("rendered")
        };
        let mut render_check = RenderCheck::default();
        let mut count_after = |number: usize, length: usize| {
            let pair = vec![files(number, length), files(number + 1, length)];
            for files in &pair {
                let full = SandboxError::Directory(std::io::ErrorKind::StorageFull.into());
                render_check.known.insert(files.clone(), (Arc::new(Err(full)), Instant::now()));
            }
            assert!(render_check.test(&[pair]).is_some(), "all files are known");
            render_check.known.len()
        };
        let counts: Vec<usize> = (0..KEPT).map(|number| count_after(number, 0)).collect();
        assert_eq!(counts[..3], [2, 3, 4]);
        assert_eq!(counts[KEPT - 2..], [KEPT, 2]);
        let large = [100, 101].map(|number| count_after(number, KEPT_BYTES / 3));
        assert_eq!(large, [4, 2]);
    }

    #[test]
    fn a_test_that_could_not_be_carried_out_is_repeated() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let texts = BTreeMap::from([(real(&dir.path().join("ini")), "[databases]".to_owned())]);
        let files = Files::of(&dir.path().join("ini"), &texts).expect("rendered");
        let mut render_check = RenderCheck::default();
        let mut is_due = |error, since| {
            render_check.known.insert(files.clone(), (Arc::new(Err(error)), since));
            render_check.is_due(&files)
        };
        let full = || SandboxError::Directory(std::io::ErrorKind::StorageFull.into());
        let long_ago = Instant::now().checked_sub(RETRY).expect("a time");
        assert!(!is_due(full(), Instant::now()));
        assert!(is_due(full(), long_ago));
        let refusal = Refusal { file: PathBuf::new(), line: 1, reason: String::new() };
        assert!(!is_due(SandboxError::Refused(refusal), long_ago));
    }
}
