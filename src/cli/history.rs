//! `pgcm history`

use serde_json::{Value, json};

use crate::{
    cli::{
        args::{self, Output},
        aside, complain, say_json, show, text,
    },
    config::Config,
    exit::Exit,
    model::change::without_statements,
    operation::driver::report::add_missing_name,
    store::{Snapshot, history},
    wiring,
};

pub(crate) async fn run(config: Config, args: args::History) -> Exit {
    let store = match wiring::store(&config) {
        Ok(store) => store,
        Err(error) => return complain(&error, Exit::Usage),
    };
    let (mut snapshot, mut entries, odd) = match history::read(&store).await {
        Ok(read) => read,
        Err(error) => return complain(&error, Exit::Unreachable),
    };
    snapshot.entries.truncate(args.last);
    entries.truncate(args.last);
    match args.output {
        Output::Text => {
            odd.iter().for_each(aside);
            show(|terminal| text::history::page(&entries, terminal), Exit::Done)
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
