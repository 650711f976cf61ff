//! `pgcm history`

use serde_json::{Value, json};
use slog::Logger;

use crate::{
    cli::{
        CommandResult, OrComplain,
        args::{self, Output},
        aside, print, text,
    },
    config::Config,
    exit::Exit,
    model::change::without_statements,
    operation::driver::report::add_missing_name,
    store::{Snapshot, history},
    wiring,
};

pub(crate) async fn run(config: Config, args: args::History, _: Logger) -> CommandResult {
    let store = wiring::store(&config).or_complain(Exit::Usage)?;
    let (mut snapshot, mut entries, odd) =
        history::read(&store).await.or_complain(Exit::Unreachable)?;
    snapshot.entries.truncate(args.last);
    entries.truncate(args.last);
    if args.output == Output::Text {
        odd.iter().for_each(aside);
    }
    let page = |terminal| text::history::page(&entries, terminal);
    Ok(print(args.output, &as_json(&snapshot), page, Exit::Done))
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
