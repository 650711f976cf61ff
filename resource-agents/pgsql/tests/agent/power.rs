//! What the agent wrote is still there after a power loss.
//!
//! Killed processes do not lose the kernel's cache, so the other tests would not notice a missing sync. These
//! tests record the system calls of an action, and compute from them what the disk may have lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use pgcm_testing::blocking::eventually;

use crate::{
    cluster::{Cluster, text},
    follows,
    rejoin::{diverged, mark},
    tail::half_a_record,
};

/// The calls that change files, and the calls that make changes permanent.
const CALLS: &str = "trace=openat,mkdir,mkdirat,write,writev,pwrite64,copy_file_range,sendfile,ftruncate,fallocate,fsync,\
                     fdatasync,sync_file_range,rename,renameat,renameat2,link,linkat,execve";

/// A disk that keeps only what was synced.
#[derive(Debug, Default)]
struct Disk {
    /// Files whose content a power loss would remove.
    content: BTreeSet<PathBuf>,
    /// Directories whose new names a power loss would remove.
    names: BTreeSet<PathBuf>,
    /// Files that were renamed before their content was on disk. After a power loss they may be empty.
    empty: BTreeSet<PathBuf>,
}

impl Disk {
    /// What would be missing below `root` after a power loss now.
    fn lacks(&self, root: &Path) -> Vec<&Path> {
        let all = self.content.iter().chain(&self.names).chain(&self.empty);
        all.map(PathBuf::as_path).filter(|path| path.starts_with(root)).collect()
    }

    /// Applies one system call, as strace prints it with `-y`.
    fn take(&mut self, call: &str) {
        let Some((name, rest)) = call.split_once('(') else { return };
        let Some((arguments, result)) = rest.rsplit_once(" = ") else { return };
        if result.starts_with('-') {
            return;
        }
        let quoted: Vec<PathBuf> =
            arguments.split('"').skip(1).step_by(2).map(PathBuf::from).collect();
        // `7</path>` is the first argument, or the second if the call reads from the first.
        let opened = |place: usize| {
            let argument = arguments.split("</").nth(place + 1)?;
            Some(PathBuf::from(format!("/{}", argument.split('>').next()?)))
        };
        match name {
            "openat" if arguments.contains("O_CREAT") => self.named(quoted.first()),
            "mkdir" | "mkdirat" => self.named(quoted.first()),
            "write" | "writev" | "pwrite64" | "ftruncate" | "fallocate" | "sendfile" => {
                self.content.extend(opened(0));
            }
            "copy_file_range" => self.content.extend(opened(1)),
            "fsync" | "fdatasync" => {
                if let Some(path) = opened(0) {
                    self.content.remove(&path);
                    self.names.remove(&path);
                }
            }
            "rename" | "renameat" | "renameat2" | "link" | "linkat" => {
                let [from, to] = &quoted[..] else { panic!("two paths: {call}") };
                if self.content.remove(from) {
                    self.empty.insert(to.clone());
                }
                self.named(Some(to));
                if name.starts_with("rename") {
                    self.named(Some(from));
                }
            }
            _ => {}
        }
    }

    fn named(&mut self, path: Option<&PathBuf>) {
        self.names.extend(path.and_then(|path| path.parent()).map(Path::to_owned));
    }
}

/// The calls of processes named `pgcm…`, in order. Calls that were interrupted by others are joined again.
fn calls(record: &str) -> Vec<String> {
    let mut begun: BTreeMap<&str, &str> = BTreeMap::new();
    let mut calls = Vec::new();
    for line in record.lines() {
        let Some((process, call)) = line.split_once(' ') else { continue };
        let call = call.trim_start();
        if !process.contains("<pgcm") {
            continue;
        }
        if let Some(beginning) = call.strip_suffix(" <unfinished ...>") {
            if beginning.starts_with("execve") {
                // Its end has the name of the new program.
                calls.push(beginning.to_owned());
            }
            begun.insert(process, beginning);
        } else if let Some((_, end)) = call.split_once(" resumed>") {
            calls.push(format!("{}{end}", begun.remove(process).unwrap_or_default()));
        } else {
            calls.push(call.to_owned());
        }
    }
    calls
}

/// Starts the server of `node`, and records the system calls of the agent, which must end with one of `codes`.
fn recorded_start(cluster: &Cluster, node: &str, codes: &[i32]) {
    let record = cluster.path("system-calls");
    let tracer = [
        // The test must see at once that the agent has ended, because the server that it starts is traced for
        // longer.
        "strace",
        "--daemonize",
        "--follow-forks",
        "--seccomp-bpf",
        "--decode-fds=path",
        "--decode-pids=comm",
        "--string-limit=0",
        "-e",
        CALLS,
        "-o",
        &text(&record),
    ];
    cluster.start_under(&tracer, node, codes);
}

fn recorded(cluster: &Cluster) -> Vec<String> {
    calls(&fs::read_to_string(cluster.path("system-calls")).expect("a record"))
}

#[test]
fn wal_that_was_moved_aside_and_new_settings_survive_a_power_loss() {
    let (cluster, name, _) = half_a_record();
    cluster.act("pg01", "promote").with(0);
    cluster.act("pg01", "monitor").with(8);
    cluster.act("pg02", "stop").with(0);
    let settings = cluster.data("pg02").join("pgcm.conf");
    fs::remove_file(&settings).expect("removed");

    recorded_start(&cluster, "pg02", &[0]);
    let calls = recorded(&cluster);
    let aside = cluster.data("pg02").join("pg_wal/pgcm-divergent").join(&name);
    assert!(aside.exists() && settings.exists(), "both were written");
    let mut disk = Disk::default();
    let mut renamed = 0;
    for call in &calls {
        renamed += usize::from(call.starts_with("rename") && call.contains(&*text(&settings)));
        disk.take(call);
    }
    assert!(renamed > 0, "the record shows what the agent did: {calls:#?}");
    assert_eq!(disk.lacks(&cluster.data("pg02")), [] as [&Path; 0], "{calls:#?}");
    follows(&cluster, "pg01", "pg02");
}

/// Without the mark, a data directory that is only half rewound would look complete.
#[test]
fn the_mark_of_an_unfinished_rewind_survives_a_power_loss() {
    let mut cluster = diverged();
    let begun = cluster.path("rewind-has-begun");
    let script = format!(
        "case $* in *--dry-run*) exec $REAL \"$@\" ;; esac\ntouch {}\nexit 1",
        text(&begun)
    );
    let programs = cluster.programs_with("pg_rewind", &script);
    cluster.parameters.extend([("rewind", "true".to_owned()), ("bindir", programs)]);
    // On a slow machine the start returns before the rewind fails.
    recorded_start(&cluster, "pg01", &[0, 1]);
    eventually("pg_rewind has begun", || begun.exists());
    let calls = recorded(&cluster);
    let mark = mark(&cluster);
    assert!(mark.exists(), "pg_rewind was to fail: {calls:#?}");
    let begins = calls.iter().rposition(|call| call.contains("/pg_rewind\""));
    let mut disk = Disk::default();
    calls[..begins.expect("pg_rewind was run")].iter().for_each(|call| disk.take(call));
    let lost = disk.lacks(Path::new("/"));
    let needed: Vec<_> = mark.ancestors().take(3).filter(|path| lost.contains(path)).collect();
    assert_eq!(needed, [] as [&Path; 0], "{calls:#?}");
}

#[test]
fn without_its_syncs_a_written_file_would_be_lost() {
    let record = "7<pgcm> openat(AT_FDCWD</>, \"/d/new\", O_WRONLY|O_CREAT|O_EXCL, 0640) = 3</d/new>\n\
                  7<pgcm> write(3</d/new>, \"\"..., 9 <unfinished ...>\n\
                  8<postgres> write(3</d/other>, \"\"..., 9) = 9\n\
                  7<pgcm> <... write resumed>) = 9\n\
                  7<pgcm> fsync(3</d/new>) = 0\n\
                  7<pgcm> rename(\"/d/new\", \"/d/old\") = 0\n\
                  7<pgcm> fsync(4</d>) = 0";
    let after = |without: &str| {
        let mut disk = Disk::default();
        let kept = calls(record).into_iter().filter(|call| without.is_empty() || call != without);
        kept.for_each(|call| disk.take(&call));
        disk.lacks(Path::new("/d")).into_iter().map(Path::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(after(""), [] as [PathBuf; 0]);
    assert_eq!(after("fsync(3</d/new>) = 0"), [PathBuf::from("/d/old")]);
    assert_eq!(after("fsync(4</d>) = 0"), [PathBuf::from("/d")]);
}
