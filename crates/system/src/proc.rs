//! The processes on this machine.

use std::{collections::HashSet, fs, os::unix::fs::MetadataExt, path::Path};

use procfs::process::{LimitValue, Process, Stat, Status};

/// All process IDs that `/proc` lists now. Empty if `/proc` is not mounted.
pub fn pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Whether a process exists and has not ended. One that has ended stays listed until its parent asks for its status.
pub fn runs(pid: u32) -> bool {
    process(pid).is_some_and(|it| it.is_alive())
}

/// The name of the program that a process runs, as `ps` shows it. `None` if it has ended.
pub fn name(pid: u32) -> Option<String> {
    stat(pid).filter(|_| runs(pid)).map(|it| it.comm)
}

/// How many seconds of a processor's time a process has used. 0 if it has ended.
pub fn cpu_seconds(pid: u32) -> u64 {
    stat(pid).map_or(0, |it| (it.utime + it.stime) / procfs::ticks_per_second())
}

/// How many files a process may have open. `None` without a limit, or if it has ended.
pub fn open_files_limit(pid: u32) -> Option<u64> {
    match process(pid)?.limits().ok()?.max_open_files.soft_limit {
        LimitValue::Value(most) => Some(most),
        LimitValue::Unlimited => None,
    }
}

/// The arguments of a process, each followed by a zero. Empty if it has ended.
///
/// [`Process::cmdline`] would drop empty arguments, and fail for text that is not UTF-8.
pub fn command_line(pid: u32) -> String {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&line).into_owned()
}

/// The children of a process that still have its command line: they have neither started a program nor set a title.
pub fn untitled_children(parent: u32) -> Vec<u32> {
    let line = command_line(parent);
    let mut children = children(parent);
    children.retain(|&pid| !line.is_empty() && command_line(pid) == line);
    children
}

/// Whether a child of a process has another command line than that process. An emulator such as QEMU hides all titles.
pub fn has_titled_child(parent: u32) -> bool {
    let line = command_line(parent);
    children(parent).into_iter().map(command_line).any(|it| !it.is_empty() && it != line)
}

/// Whether the working directory of a process is `directory`, by whatever path. False for a process of another user.
pub fn works_in(pid: u32, directory: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    identity(Path::new(&format!("/proc/{pid}/cwd")))
        .is_some_and(|it| Some(it) == identity(directory))
}

/// The children of a process that has one thread.
fn children(parent: u32) -> Vec<u32> {
    let is_child = |pid: u32| stat(pid).is_some_and(|it| it.ppid.cast_unsigned() == parent);
    // Not every kernel lists the children. Looking at thousands of processes instead takes a while.
    let listed = process(parent).and_then(|it| it.task_main_thread().ok()?.children().ok());
    listed.unwrap_or_else(|| pids().filter(|&pid| is_child(pid)).collect())
}

/// The variables that a process was started with. Empty if it has ended, or belongs to another user.
pub fn environment(pid: u32) -> Vec<(String, String)> {
    let all = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let all = String::from_utf8_lossy(&all);
    let pairs = all.split('\0').filter_map(|one| one.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Whether a process is in a group that this one is not in, so that it may read more files.
pub fn has_other_groups(pid: u32) -> bool {
    let groups = |status: Option<Status>| -> HashSet<u32> {
        let all = |it: Status| [it.rgid, it.egid, it.sgid, it.fgid].into_iter().chain(it.groups);
        status.into_iter().flat_map(all).collect()
    };
    !groups(status(pid)).is_subset(&groups(own_status()))
}

/// The ID of this boot of the kernel. Empty if unknown.
pub fn boot_id() -> String {
    procfs::sys::kernel::random::boot_id().unwrap_or_default()
}

/// A text that changes when this machine boots, also if it is a container.
pub fn boot() -> String {
    let started = stat(1).map(|init| init.starttime.to_string());
    format!("{} {}", boot_id(), started.unwrap_or_default())
}

pub(crate) fn stat(pid: u32) -> Option<Stat> {
    process(pid)?.stat().ok()
}

pub(crate) fn status(pid: u32) -> Option<Status> {
    process(pid)?.status().ok()
}

pub(crate) fn own_status() -> Option<Status> {
    Process::myself().ok()?.status().ok()
}

fn process(pid: u32) -> Option<Process> {
    Process::new(pid.try_into().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_no_other_groups_than_itself() {
        assert!(!has_other_groups(std::process::id()));
    }

    #[test]
    fn a_process_works_in_one_directory_by_any_path() {
        let own = std::process::id();
        assert!(works_in(own, Path::new("src/..")));
        assert!(!works_in(own, Path::new("src")));
        assert!(!works_in(u32::MAX, Path::new("missing")));
    }
}
