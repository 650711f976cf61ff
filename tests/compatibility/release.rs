//! The releases with their samples, and the few samples that must not work any more.

use std::{
    collections::BTreeSet,
    env,
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
};

/// What stays changed since [`CHANGED_SINCE`]: the sample, how the broken entry begins, and the words with which
/// `CHANGELOG.md` explains it.
const EXCEPTIONS: [(&str, &str, &str); 15] = [
    // Certificates replace tokens.
    ("default.toml", "api.token-file", "`api.token-file`"),
    ("changed.toml", "api.token-file", "`api.token-file`"),
    ("log-events.txt", "api.token.missing", "`api.token.missing`"),
    ("command-lines.txt", "3 --config-file no-certificates.toml", "`pgcm status`"),
    // Queries can contain passwords, and another machine could suggest any command.
    ("json.txt", "failover .terminated[].query", "`query`"),
    ("stored", "history .terminated[].query", "`query`"),
    ("stored", "history .findings[].message", "`open-transactions`"),
    ("log-events.txt", "failover.blocker.terminate query", "`query`"),
    ("log-events.txt", "move.blocker.terminate query", "`query`"),
    ("grpc.txt", "pgcm.v1.Terminated.query", "`query`"),
    ("grpc.txt", "pgcm.v1.FailedAction.commands", "`commands`"),
    // Every user of the machine can read the parameters of a resource.
    ("agent-parameters.txt", "primary_conninfo_opt=password=", "`passfile="),
    // The two releases disagree, and the newer one counts.
    ("agent.txt", "default logfile", "`logfile=/dev/null`"),
    ("agent.txt", "default replication_slots", "`replication_slots=false`"),
    ("agent.txt", "default slot_wal_limit", "`slot_wal_limit=16GB`"),
];
const CHANGED_SINCE: &str = "7f4ecbd";

/// The directory with the samples of one release.
pub(crate) struct Release(pub(crate) PathBuf);

impl Release {
    pub(crate) fn read(&self, file: &str) -> String {
        read(&self.0.join(file))
    }

    /// The lines of `file`, without comments.
    pub(crate) fn lines(&self, file: &str) -> Vec<String> {
        let is_entry = |line: &&str| !line.is_empty() && !line.starts_with('#');
        self.read(file).lines().filter(is_entry).map(str::to_owned).collect()
    }
}

pub(crate) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The top of the checkout.
pub(crate) fn root() -> &'static Path {
    let mut above = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    above.find(|dir| dir.join("tests/compatibility").is_dir()).expect("a checkout")
}

/// What is in `dir`, in order.
pub(crate) fn entries(dir: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    entries.map(|entry| entry.expect("an entry").path()).collect()
}

/// Fails unless `broken` finds, in `sample` of every release, just the exceptions.
pub(crate) fn assert_kept(sample: &str, mut broken: impl FnMut(&Release) -> Vec<String>) {
    let mut releases = entries(&root().join("tests/compatibility"));
    releases.retain(|path| path.is_dir());
    assert!(releases.iter().any(|dir| dir.ends_with(CHANGED_SINCE)), "{releases:?}");
    let page = read(&root().join("CHANGELOG.md"));
    let mut wrong = Vec::new();
    for dir in releases {
        let name = dir.file_name().expect("a name").to_string_lossy().into_owned();
        let mut found = broken(&Release(dir));
        for (_, begin, words) in EXCEPTIONS.iter().filter(|it| it.0 == sample) {
            assert!(page.contains(words), "CHANGELOG.md does not explain {words}");
            if name != CHANGED_SINCE {
                continue;
            }
            if !found.iter().any(|entry| entry.starts_with(begin)) {
                wrong.push(format!("{name}/{sample}: must stay changed, but works: {begin}"));
            }
            found.retain(|entry| !entry.starts_with(begin));
        }
        wrong
            .extend(found.iter().map(|entry| format!("{name}/{sample}: no longer works: {entry}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Fails unless `today` has each line that the list `file` of a release has.
pub(crate) fn assert_listed(file: &str, today: &BTreeSet<String>) {
    if let Some(dir) = env::var_os("PGCM_SAMPLES") {
        let mut list = File::create_new(Path::new(&dir).join(file)).expect("a new file");
        today.iter().try_for_each(|line| writeln!(list, "{line}")).expect("writable");
    }
    assert_kept(file, |release| {
        release.lines(file).into_iter().filter(|line| !today.contains(line)).collect()
    });
}
