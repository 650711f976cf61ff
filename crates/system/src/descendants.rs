//! The processes that this process started, directly or indirectly.

use std::collections::HashSet;

use nix::unistd::{Pid, getpid, getsid};
use procfs::process::Stat;

use crate::proc;

/// From now on, an orphan among our descendants becomes our child, so it stays a descendant. Nobody reaps these
/// children when they end. Call this only when this process is about to end.
pub fn adopt_orphans() {
    // This cannot fail on Linux 3.4 or later.
    let _ = nix::sys::prctl::set_child_subreaper(true);
}

/// All descendants of this process.
pub fn all() -> HashSet<Pid> {
    below(&processes(), getpid()).collect()
}

/// How often the processes that this one started, directly or indirectly, have been given a processor. A process that
/// waits for an answer, or for a disk that hangs, is not given one.
pub fn activity() -> u64 {
    let switches = |pid: Pid| {
        let status = proc::status(pid.as_raw().try_into().ok()?)?;
        Some(status.voluntary_ctxt_switches? + status.nonvoluntary_ctxt_switches?)
    };
    all().into_iter().filter_map(switches).sum()
}

/// Running processes that `leader` started. `leader` is a child of this process and may have ended already.
///
/// This covers its process group and those of our descendants that are not in `bystanders`. A process in a session of
/// its own is a daemon. It is left out, because it is meant to outlive its parent.
pub fn running(leader: Pid, bystanders: &HashSet<Pid>) -> Vec<Pid> {
    let processes = processes();
    let family: HashSet<Pid> = below(&processes, getpid()).collect();
    let sessions = [getsid(None).unwrap_or(leader), leader];
    let counts = |stat: &Stat| {
        let [pid, group, session] = [stat.pid, stat.pgrp, stat.session].map(Pid::from_raw);
        let stems = family.contains(&pid) && !bystanders.contains(&pid);
        let has_ended = matches!(stat.state, 'Z' | 'X');
        (!has_ended && sessions.contains(&session) && (stems || group == leader)).then_some(pid)
    };
    processes.iter().filter_map(counts).collect()
}

fn processes() -> Vec<Stat> {
    proc::pids().filter_map(proc::stat).collect()
}

fn below(all: &[Stat], root: Pid) -> impl Iterator<Item = Pid> {
    let mut family = HashSet::from([root.as_raw()]);
    loop {
        let before = family.len();
        let children = all.iter().filter(|stat| family.contains(&stat.ppid)).map(|stat| stat.pid);
        let children: Vec<i32> = children.collect();
        family.extend(children);
        if family.len() == before {
            let pids = all.iter().map(|stat| Pid::from_raw(stat.pid));
            return pids.filter(move |pid| *pid != root && family.contains(&pid.as_raw()));
        }
    }
}

#[cfg(test)]
mod tests {
    use procfs::FromRead;

    use super::*;

    #[test]
    fn children_of_children_are_descendants_in_whatever_order_they_are_listed() {
        let stat = |pid: i32, parent: i32| {
            let text = format!("{pid} (x) S {parent}{}", " 1".repeat(48));
            Stat::from_read(text.as_bytes()).expect("all fields")
        };
        let all = [stat(30, 20), stat(10, 1), stat(20, 10), stat(40, 1), stat(50, 40)];
        let found: Vec<i32> = below(&all, Pid::from_raw(10)).map(Pid::as_raw).collect();
        assert_eq!(found, [30, 20]);
    }
}
