//! Finds the reason why a server ended, in the last lines of its log.

use pgcm_postgres::server_log::{complaint, last_error_in};

/// Why the server ended: the last error of the process whose death ended the server. If that process logged nothing,
/// how it died.
///
/// `None` if the lines contain no reason. Errors to rejected clients are skipped.
pub(crate) fn why_ended(lines: &str) -> Option<String> {
    let lines: Vec<&str> = lines.lines().collect();
    let newest_first = || lines.iter().enumerate().rev();
    let last_complaint = |pid: &str, before: usize| {
        let own = lines[..before].iter().rev().filter(|line| is_word(line, pid));
        own.copied().find_map(complaint)
    };
    if let Some((at, (pid, how))) = newest_first().find_map(|(at, line)| Some((at, death(line)?))) {
        return Some(last_complaint(pid, at).unwrap_or(how).to_owned());
    }
    // In other languages, only the process ID of a dead process can be recognised.
    let said = newest_first().find_map(|(at, line)| last_complaint(process(line)?, at));
    said.map(str::to_owned).or_else(|| last_error_in(lines.iter().copied()))
}

/// Whether the server cannot recover with the files that it has. Another start would fail too.
pub(crate) fn is_beyond_recovery(said: &str) -> bool {
    [
        "requested timeline",
        "according to history file",
        "could not locate a valid checkpoint record",
        "could not locate required checkpoint record",
        "could not read file \"",
        "could not open file \"pg_",
        "could not access status of transaction",
        "could not find redo location",
        "WAL ends before",
        "replication slot file",
        "replication checkpoint",
        "relation mapping file",
    ]
    .iter()
    .any(|sign| said.contains(sign))
}

/// Whether `line` contains `number`, and not as part of a longer number.
fn is_word(line: &str, number: &str) -> bool {
    line.split(|letter: char| !letter.is_ascii_digit()).any(|word| word == number)
}

/// The process that a line names, and that did not write it.
fn process(line: &str) -> Option<&str> {
    let (_, after) = line.split_once("PID ")?;
    let pid = after.split(|letter: char| !letter.is_ascii_digit()).next()?;
    (!pid.is_empty()).then_some(pid)
}

/// The process whose death a line reports, and how it died. Exit code 0 does not count.
fn death(line: &str) -> Option<(&str, &str)> {
    let (_, said) = line.split_once("LOG:")?;
    let (_, after) = said.split_once("(PID ")?;
    let (pid, how) = after.split_once(')')?;
    let failed = how.contains("was terminated by") || how.contains("exited with exit code");
    (failed && !how.ends_with("exit code 0")).then_some((pid, said.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_CHILD: &str = "\
2026-11-21 15:58:01.100 UTC [811] LOG:  entering standby mode
2026-11-21 15:58:01.110 UTC [811] FATAL:  requested timeline 9 is not a child of this server's history
2026-11-21 15:58:01.110 UTC [811] DETAIL:  Latest checkpoint is at 0/5000028 on timeline 8.
2026-11-21 15:58:01.112 UTC [815] app@app FATAL:  the database system is starting up
2026-11-21 15:58:01.113 UTC [807] LOG:  startup process (PID 811) exited with exit code 1
2026-11-21 15:58:01.113 UTC [807] LOG:  aborting startup due to startup process failure
2026-11-21 15:58:01.114 UTC [816] app@app FATAL:  the database system is shutting down
2026-11-21 15:58:01.120 UTC [807] LOG:  database system is shut down
";

    #[test]
    fn the_last_words_of_the_process_that_failed_count() {
        let said = why_ended(NO_CHILD).expect("a reason");
        assert_eq!(said, "requested timeline 9 is not a child of this server's history");
        assert!(is_beyond_recovery(&said));
    }

    #[test]
    fn other_languages_are_understood() {
        for (fatal, death) in [
            ("FATAL:  Zeitleiste 9", "LOG:  Startprozess (PID 811) beendete mit Status 1"),
            ("ВАЖНО:  линия времени 9", "СООБЩЕНИЕ:  стартовый процесс (PID 811) завершился"),
            ("致命错误:  时间线 9", "日志:  启动进程（PID 811）已退出，退出码为 1"),
        ] {
            let lines = format!(
                "[811] {fatal}\n[811] DETAIL:  9 ist kein Kind\n[815] FATAL:  das Datenbanksystem startet\n\
                 [807] {death}\n"
            );
            let (_, expected) = fatal.split_once(":  ").expect("a severity");
            assert_eq!(why_ended(&lines).as_deref(), Some(expected));
        }
    }

    #[test]
    fn a_panic_is_a_reason_too() {
        let lines = "[20] PANIC:  could not read file \"pg_replslot/pgcm_pg02/state\": read 0 of 8\n\
                     [7] LOG:  startup process (PID 20) was terminated by signal 6: Aborted\n";
        let said = why_ended(lines).expect("a reason");
        assert!(said.starts_with("could not read file") && is_beyond_recovery(&said), "{said}");
    }

    #[test]
    fn a_process_that_says_nothing_is_told_by_how_it_died() {
        let lines = "[9] app@app FATAL:  the database system is starting up\n\
                     [7] LOG:  startup process (PID 8) was terminated by signal 11: Segmentation fault\n\
                     [7] LOG:  aborting startup due to startup process failure\n";
        let said = why_ended(lines).expect("a reason");
        assert_eq!(said, "startup process (PID 8) was terminated by signal 11: Segmentation fault");
        assert!(!is_beyond_recovery(&said));
    }

    #[test]
    fn a_postmaster_that_gives_up_is_heard_and_clients_are_not() {
        let lines = "[7] FATAL:  could not create lock file \"postmaster.pid\": No space left on device\n\
                     [9] app@app FATAL:  no pg_hba.conf entry for host \"10.0.0.1\"\n";
        let said = why_ended(lines).expect("a reason");
        assert!(said.starts_with("could not create lock file"), "{said}");
        assert_eq!(why_ended("[7] LOG:  database system is shut down\n"), None);
        assert_eq!(why_ended(""), None);
    }
}
