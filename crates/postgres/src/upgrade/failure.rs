//! Why a subscription has failed. Only the log says that.

use crate::upgrade::{Answer, Sql, server_files};

/// So much of the end of the log is read.
const TAIL_BYTES: i64 = 256 << 10;
/// What comes before the message of an error, in the formats `stderr`, `csvlog` and `jsonlog`.
const MARKS: [&str; 3] = ["ERROR:  ", ",ERROR,", "\"error_severity\":\"ERROR\""];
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

/// The last error in `log` of the subscription with this replication `origin`. Errors name their origin only from Postgres
/// 15 on, and only while they apply a change. So one that has ended any worker of replication counts too.
pub fn last(log: &str, origin: &str) -> Option<Failure> {
    let marks = MARKS.iter().flat_map(|mark| log.match_indices(mark));
    let mut marks = Vec::from_iter(marks);
    marks.sort_unstable();
    let mut end = log.len();
    marks.into_iter().rev().find_map(|(start, mark)| {
        let entry = &log[start + mark.len()..std::mem::replace(&mut end, start)];
        let plain = entry.replace("\"\"", "\"").replace("\\\"", "\"");
        let ends_worker =
            |line: &str| line.contains("logical replication") && line.contains("exit code 1");
        let is_ours = quoted_after(&plain, "replication origin ")
            .map_or_else(|| plain.lines().any(ends_worker), |it| it == origin);
        let table =
            ["target relation ", "\" references "].iter().find_map(|it| quoted_after(&plain, it));
        let message = message(entry, mark).filter(|_| is_ours)?.chars().take(LONGEST).collect();
        Some(Failure { message, table: table.map(str::to_owned) })
    })
}

/// The text in the quotes that follow `words`.
fn quoted_after<'a>(text: &'a str, words: &str) -> Option<&'a str> {
    text.split_once(&format!("{words}\""))?.1.split('"').next()
}

/// The message of the `entry` that follows one of the [`MARKS`].
fn message(entry: &str, mark: &str) -> Option<String> {
    match MARKS.iter().position(|it| *it == mark)? {
        0 => entry.lines().next().map(str::to_owned),
        1 => {
            let text = entry.split_once('"')?.1.replace("\"\"", "\0");
            Some(text.split('"').next()?.replace('\0', "\""))
        }
        _ => {
            let text = entry.split_once("\"message\":")?.1;
            serde_json::Deserializer::from_str(text).into_iter().next()?.ok()
        }
    }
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
                "[2] ERROR:  {MESSAGE}\n[2] DETAIL:  Key (id)=(secret)\n[2] CONTEXT:  {CONTEXT}\n{EXIT}"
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
    fn a_later_error_without_an_origin_counts_if_it_has_ended_a_worker() {
        let log = format!(
            "ERROR:  {MESSAGE}\nCONTEXT:  {CONTEXT}\n{EXIT}ERROR:  could not connect\n{EXIT}"
        );
        assert_eq!(
            last(&log, "pg_7"),
            Some(Failure { message: "could not connect".into(), table: None })
        );
        let log = format!(
            "ERROR:  cannot truncate\nDETAIL:  Table \"line\" references \"batch\".\n{EXIT}"
        );
        assert_eq!(last(&log, "pg_7").unwrap().table.unwrap(), "batch");
    }
}
