//! `pgcm history`

use pgcm_system::streams;
use serde_json::{Value, json};

use crate::{
    cli::{self, Output},
    command::{complain, parts, say, say_json},
    config::Config,
    etcd::Snapshot,
    exit::Exit,
    failover::report::add_missing_name,
    history::{change::without_statements, store, text::text},
};

pub(crate) async fn run(config: Config, args: cli::History) -> Exit {
    let etcd = match parts::etcd(&config) {
        Ok(etcd) => etcd,
        Err(error) => return complain(&error, Exit::Usage),
    };
    let (mut snapshot, mut entries, odd) = match store::read(&etcd).await {
        Ok(read) => read,
        Err(error) => return complain(&error, Exit::Unreachable),
    };
    snapshot.entries.truncate(args.last);
    entries.truncate(args.last);
    match args.output {
        Output::Text => {
            odd.iter().for_each(|words| streams::aside(format_args!("pgcm: {words}")));
            say(text(&entries), Exit::Done)
        }
        Output::Json => say_json(&as_json(&snapshot), Exit::Done),
    }
}

/// Returns all entries with their keys, without SQL statements. An entry that is not JSON is returned as a
/// string.
pub fn as_json(snapshot: &Snapshot) -> Value {
    let one = |value: &str| {
        let mut change = serde_json::from_str(value).unwrap_or_else(|_| json!(value));
        without_statements(&mut change);
        add_missing_name(&mut change);
        change
    };
    let entries = snapshot
        .entries
        .iter()
        .map(|entry| json!({ "key": entry.key, "change": one(&entry.value) }));
    Value::Array(entries.collect())
}
