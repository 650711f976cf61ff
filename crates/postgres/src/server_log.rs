//! Reads the end of the server's log, and finds errors in it.

use std::{
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use pgcm_system::files;

use crate::log_format;

/// How much of the end of a log is read.
const TAIL_BYTES: u64 = 64 << 10;

/// Messages to clients that connected at a bad time. They never explain why a server ended.
const TO_CLIENTS: [&str; 7] = [
    "the database system is",
    "terminating ",
    "no pg_hba.conf entry",
    "password authentication failed",
    "sorry, too many clients",
    "remaining connection slots",
    "role \"",
];

/// FATAL and PANIC in the languages in which Postgres writes its log (`lc_messages`).
const SEVERE: [&str; 22] = [
    "FATAL",
    "PANIC",
    "PANIK",
    "PANICO",
    "PÂNICO",
    "FATALE",
    "FATALT",
    "KATASTROFALNY",
    "PANIKA",
    "ÖLÜMCÜL (FATAL)",
    "KRİTİK",
    "ВАЖНО",
    "ПАНИКА",
    "ФАТАЛЬНО",
    "ПАНІКА",
    "ფატალური",
    "პანიკა",
    "치명적오류",
    "致命错误",
    "灾难性错误",
    "致命錯誤",
    "嚴重錯誤",
];

/// The files of the logging collector, as named by the server, then the file with its plain `output`.
pub fn places(pgdata: &Path, output: &Path) -> Vec<PathBuf> {
    let named = files::read(&pgdata.join("current_logfiles")).unwrap_or_default();
    let collected = named.lines().filter_map(|line| line.split_once(' '));
    let collected = collected.map(|(_, path)| pgdata.join(path.trim()));
    collected.chain([output.to_owned()]).collect()
}

/// The last error of the server itself. A standby that cannot stream logs one at each attempt.
pub fn last_error(pgdata: &Path, output: &Path) -> Option<String> {
    places(pgdata, output).iter().find_map(|path| last_error_in(since(path, 0)?.lines()))
}

/// What is new in a log that was `length` bytes long before, as plain lines. If the file was replaced, all of it.
///
/// `None` if it cannot be read, or if it is not a regular file: the output may go to a pipe or to `/dev/null`.
pub fn since(path: &Path, length: u64) -> Option<String> {
    let mut file = files::open(path).ok()?;
    let found = file.metadata().ok()?.len();
    let from = if length <= found { length } else { 0 };
    file.seek(SeekFrom::Start(from.max(found.saturating_sub(TAIL_BYTES)))).ok()?;
    let mut tail = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut tail).ok()?;
    Some(log_format::plain(path, &String::from_utf8_lossy(&tail)))
}

/// The last FATAL or PANIC message that was not sent to a rejected client.
pub fn last_error_in<'a>(lines: impl DoubleEndedIterator<Item = &'a str>) -> Option<String> {
    let own = |said: &&str| !TO_CLIENTS.iter().any(|other| said.starts_with(other));
    lines.rev().filter_map(complaint).find(own).map(str::to_owned)
}

/// The text after FATAL or PANIC in a line.
pub fn complaint(line: &str) -> Option<&str> {
    SEVERE.iter().find_map(|word| {
        let (_, after) = line.split_once(word)?;
        after.strip_prefix(':').map(str::trim)
    })
}
