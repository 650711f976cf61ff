//! Why a subscription has failed. Only the log says that.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::upgrade::{Answer, Sql, server_files};

/// So much of the end of the log is read.
const TAIL_BYTES: i64 = 256 << 10;
const SEVERITIES: [&str; 6] = ["ERROR", "FATAL", "LOG", "WARNING", "NOTICE", "PANIC"];
/// Of a message, in characters.
const LONGEST: usize = 300;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Without the details, which have the values of rows.
    pub message: String,
    /// As Postgres names it: without quotes, and sometimes without its schema.
    pub table: Option<String>,
}

/// The end of the server's log. Empty if that is no file, as with the journal of systemd.
pub async fn log(sql: &Sql) -> Answer<String> {
    let path: String =
        sql.value("SELECT coalesce(pg_current_logfile(), '/proc/self/fd/2')").await?;
    Ok(server_files::read(sql, &path, TAIL_BYTES).await?.unwrap_or_default())
}

/// One record of the log, in the format `stderr`, `csvlog` or `jsonlog`.
struct Entry<'a> {
    severity: &'a str,
    /// In the format `stderr` it must follow a bracket, as in Postgres' default prefix.
    pid: Option<u32>,
    message: String,
    /// All its lines, without the escapes of quotes.
    text: String,
}

impl<'a> Entry<'a> {
    /// `None` if the `line` continues an earlier entry. Its details can quote a row that looks like an entry.
    fn beginning(line: &'a str) -> Option<Self> {
        let entry = |severity, pid, message| Self { severity, pid, message, text: String::new() };
        let known = |word: &str| SEVERITIES.into_iter().find(|it| word.ends_with(it));
        if line.starts_with('{') {
            let json: Value = serde_json::from_str(line).ok()?;
            let pid = json["pid"].as_u64().and_then(|it| it.try_into().ok());
            return Some(entry(
                known(json["error_severity"].as_str()?)?,
                pid,
                json["message"].as_str()?.to_owned(),
            ));
        }
        let (head, message) = line.split_once(":  ").unwrap_or((line, ""));
        for severity in SEVERITIES {
            // Five characters of SQLSTATE lie between the severity and the message.
            let Some((prefix, _)) = head.split_once(&format!(",{severity},")) else { continue };
            let quoted = line
                .get(prefix.len() + severity.len() + 7..)?
                .strip_prefix(",\"")?
                .replace("\"\"", "\0");
            let pid = prefix.split(',').nth(3).and_then(number);
            return Some(entry(severity, pid, quoted.split('"').next()?.replace('\0', "\"")));
        }
        let severity = known(head).filter(|_| !line.starts_with('\t') && !message.is_empty())?;
        Some(entry(severity, head.split('[').skip(1).find_map(number), message.to_owned()))
    }

    /// The last text in quotes that follows `words`. The context comes after the details, which can quote a row.
    fn quoted_after(&self, words: &str) -> Option<&str> {
        self.text.rsplit_once(&format!("{words}\""))?.1.split('"').next()
    }

    /// The PID of the worker of replication whose end this entry reports.
    fn ended_worker(&self) -> Option<u32> {
        let rest = self.message.split_once("\"logical replication ")?.1;
        number(rest.split_once("worker\" (PID ")?.1)
    }
}

/// The number with which `text` begins.
fn number(text: &str) -> Option<u32> {
    text.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok()
}

/// The error in `log` with which the subscription with this replication `origin` has ended last. Errors name their origin only
/// from Postgres 15 on, and only while they apply a change. So one that has ended any worker of replication counts too.
pub fn last(log: &str, origin: &str) -> Option<Failure> {
    let mut entries: Vec<Entry<'_>> = Vec::new();
    for line in log.lines() {
        entries.extend(Entry::beginning(line));
        if let Some(entry) = entries.last_mut() {
            entry.text += &line.replace("\"\"", "\"").replace("\\\"", "\"");
        }
    }
    let workers = BTreeSet::from_iter(entries.iter().filter_map(Entry::ended_worker));
    let is_ours = |it: &&Entry<'_>| match it.quoted_after("replication origin ") {
        Some(named) => named == origin,
        None => it.pid.is_some_and(|pid| workers.contains(&pid)),
    };
    let found = entries
        .iter()
        .rev()
        .filter(|it| ["ERROR", "FATAL"].contains(&it.severity))
        .find(is_ours)?;
    // Somebody has ended that worker, so what came before is over.
    if found.message.contains("due to administrator command") {
        return None;
    }
    let table = ["target relation ", "\" references "].iter().find_map(|it| found.quoted_after(it));
    Some(Failure {
        message: found.message.chars().take(LONGEST).collect(),
        table: table.map(str::to_owned),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGE: &str = "duplicate key value violates unique constraint \"note_pkey\"";
    const CONTEXT: &str = "processing remote data for replication origin \"pg_7\" during message type \"INSERT\" for \
                           replication target relation \"public.note\" in transaction 9, finished at 0/1";
    const EXIT: &str = "[1] LOG:  background worker \"logical replication worker\" (PID 2) exited with exit code 1\n";

    #[test]
    fn each_format_gives_the_message_and_the_table_but_no_row() {
        let [csv_message, csv_context] = [MESSAGE, CONTEXT].map(|it| it.replace('"', "\"\""));
        for log in [
            format!(
                "[2] ERROR:  {MESSAGE}\n[2] DETAIL:  Key (id)=(ERROR:  secret\n\tERROR:  secret)\n[2] CONTEXT:  {CONTEXT}\n{EXIT}"
            ),
            format!(
                "now,,,2,,9,ERROR,23505,\"{csv_message}\",\"Key (id)=(secret)\",,,,\"{csv_context}\",,\n"
            ),
            format!(
                r#"{{"pid":2,"error_severity":"ERROR","message":{MESSAGE:?},"detail":"secret","context":{CONTEXT:?}}}"#
            ),
        ] {
            let log = log + "\n[3] ERROR:  of a client\n";
            let expected = Failure { message: MESSAGE.into(), table: Some("public.note".into()) };
            assert_eq!(last(&log, "pg_7"), Some(expected), "{log}");
            assert_eq!(last(&log, "pg_71"), None, "{log}");
        }
    }

    #[test]
    fn an_error_without_an_origin_counts_only_if_it_has_ended_a_worker() {
        let after = |more: &str| {
            last(&format!("[7] ERROR:  {MESSAGE}\n[7] CONTEXT:  {CONTEXT}\n{more}\n{EXIT}"), "pg_7")
        };
        assert_eq!(
            after("[2] FATAL:  too late"),
            Some(Failure { message: "too late".into(), table: None })
        );
        assert_eq!(after("12:00:00.2 [3] port 2 ERROR:  of a client").unwrap().message, MESSAGE);
        assert_eq!(
            after(
                "[2] FATAL:  terminating logical replication worker due to administrator command"
            ),
            None
        );
        let truncate =
            after("[2] ERROR:  cannot truncate\n[2] DETAIL:  Table \"line\" references \"batch\".");
        assert_eq!(truncate.unwrap().table.unwrap(), "batch");
    }
}
