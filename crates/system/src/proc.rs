//! The processes on this machine.

use std::{collections::HashSet, fs};

/// All process IDs that `/proc` lists now. Empty if `/proc` is not mounted.
pub fn pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Whether a process exists and has not ended. One that has ended stays listed until its parent asks for its status.
pub fn runs(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with(['Z', 'X']))
}

/// How many seconds of a processor's time a process has used. 0 if it has ended.
pub fn cpu_seconds(pid: u32) -> u64 {
    used_seconds(&fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default())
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
    let status = |of: &str| fs::read_to_string(format!("/proc/{of}/status")).unwrap_or_default();
    !groups(&status(&pid.to_string())).is_subset(&groups(&status("self")))
}

/// Reads the text of `/proc/PID/status`.
fn groups(status: &str) -> HashSet<&str> {
    let lists =
        status.lines().filter_map(|it| it.strip_prefix("Groups:").or(it.strip_prefix("Gid:")));
    lists.flat_map(str::split_whitespace).collect()
}

/// A text that changes when this machine boots, also if it is a container.
pub fn boot() -> String {
    let read = |file| fs::read_to_string(format!("/proc/{file}")).unwrap_or_default();
    let init = read("1/stat");
    let started = init.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(19));
    format!("{} {}", read("sys/kernel/random/boot_id").trim(), started.unwrap_or_default())
}

/// Reads the text of `/proc/PID/stat`.
fn used_seconds(stat: &str) -> u64 {
    // The program name is in parentheses, and may contain parentheses itself.
    let (_, after_name) = stat.rsplit_once(") ").unwrap_or_default();
    let (user, system) = (after_name.split(' ').nth(11), after_name.split(' ').nth(12));
    let hundredths = [user, system].into_iter().flatten().filter_map(|it| it.parse::<u64>().ok());
    hundredths.sum::<u64>() / 100
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_main_group_and_the_others_count() {
        let status = "Uid:\t26\t26\t26\t26\nGid:\t27\t27\t27\t27\nGroups:\t104 998 \nNgid:\t0\n";
        assert_eq!(groups(status), HashSet::from(["27", "104", "998"]));
        assert!(!has_other_groups(std::process::id()));
    }

    #[test]
    fn the_time_of_the_program_and_of_the_kernel_for_it_counts() {
        let stat =
            "4711 (postgres) :-)) D 812 4711 4711 0 -1 4194304 9 8 7 6 1250 3260 5 4 20 0 1 0";
        assert_eq!(used_seconds(stat), 45);
        assert_eq!(used_seconds(""), 0);
    }
}
