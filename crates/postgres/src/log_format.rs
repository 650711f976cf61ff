//! Reads the server's log in the formats of the logging collector: text, CSV and JSON.

use std::path::Path;

use serde::Deserialize;

/// The columns of a CSV log that matter: process ID, severity and message.
const COLUMNS: [usize; 3] = [3, 11, 13];

#[derive(Deserialize)]
struct Entry {
    pid: u32,
    error_severity: String,
    #[serde(default)]
    message: String,
}

/// The log in `text` as plain lines: `[PID] SEVERITY:  message`. The name of the file shows its format.
pub(crate) fn plain(path: &Path, text: &str) -> String {
    let line = |pid: &str, severity: &str, message: &str| {
        format!("[{pid}] {severity}:  {}\n", message.replace('\n', " "))
    };
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("json") => {
            let entries = text.lines().filter_map(|line| serde_json::from_str::<Entry>(line).ok());
            entries.map(|it| line(&it.pid.to_string(), &it.error_severity, &it.message)).collect()
        }
        Some("csv") => {
            let fields = rows(text).into_iter().filter_map(|row| {
                let [pid, severity, message] = COLUMNS.map(|column| row.get(column));
                Some(line(pid?, severity?, message?))
            });
            fields.collect()
        }
        _ => text.to_owned(),
    }
}

/// The rows of a CSV file. A message can contain line breaks, so `text` can begin within a row. Such a row is skipped.
fn rows(text: &str) -> Vec<Vec<String>> {
    let is_date = |line: &str| {
        line.starts_with(|first: char| first.is_ascii_digit()) && line.get(4..5) == Some("-")
    };
    let lines = std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1));
    let Some(begin) = lines.into_iter().find(|&at| is_date(&text[at..])) else { return Vec::new() };
    let (mut rows, mut row, mut field) = (Vec::new(), Vec::new(), String::new());
    let (mut is_quoted, mut last) = (false, ' ');
    for letter in text[begin..].chars() {
        match letter {
            '"' => {
                // Two quotes stand for one.
                if !is_quoted && last == '"' {
                    field.push('"');
                }
                is_quoted = !is_quoted;
            }
            ',' if !is_quoted => row.push(std::mem::take(&mut field)),
            '\n' if !is_quoted => {
                row.push(std::mem::take(&mut field));
                rows.push(std::mem::take(&mut row));
            }
            _ => field.push(letter),
        }
        last = letter;
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_formats_say_the_same() {
        let csv = "e of a message\",,,\n\
            2026-12-17 20:15:00.123 UTC,,,811,,6942.32b,3,,2026-12-17 20:14:59 UTC,,0,FATAL,58P01,\
            \"could not read file \"\"pg_replslot/x/state\"\",\nread 0 of 8\",,,,,,,,,\"\",\"startup\",,0\n";
        let json = "{\"timestamp\":\"2026-12-17 20:15:00.123 UTC\",\"pid\":811,\"error_severity\":\"FATAL\",\
            \"message\":\"could not read file \\\"pg_replslot/x/state\\\",\\nread 0 of 8\"}\n{\"half\":";
        let expected = "[811] FATAL:  could not read file \"pg_replslot/x/state\", read 0 of 8\n";
        for (name, text) in [("log/a.csv", csv), ("log/a.json", json), ("log/a.log", expected)] {
            assert_eq!(plain(Path::new(name), text), expected, "{name}");
        }
    }
}
