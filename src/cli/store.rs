//! `pgcm store`

use clap::Subcommand;
use pgcm_system::printable::one_line;
use slog::Logger;

use crate::{
    cli::{CommandResult, OrComplain, say},
    config::Config,
    exit::Exit,
    store::{Entry, Store},
    wiring,
};

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Print the names of pgcm's keys
    List,
    /// Print the value of one key
    Get {
        /// Key without the namespace, such as /master
        key: String,
    },
    /// Delete one key, if a hint of pgcm asks for that, and print its last value
    Delete {
        /// Key without the namespace, such as /cluster
        key: String,
    },
}

pub(crate) async fn run(config: Config, action: Action, _: Logger) -> CommandResult {
    let store = wiring::store(&config).or_complain(Exit::Usage)?;
    let lines = match action {
        Action::List => {
            let all = store.get_prefix("/").await.or_complain(Exit::Unreachable)?;
            all.entries.into_iter().map(|it| it.key).collect()
        }
        Action::Get { key } => vec![existing(&store, &key).await?.value],
        Action::Delete { key } => {
            let entry = existing(&store, &key).await?;
            store.remove(&entry.key).await.or_complain(Exit::Unreachable)?;
            vec![entry.value]
        }
    };
    Ok(say(String::from_iter(lines.iter().map(|it| format!("{}\n", one_line(it)))), Exit::Done))
}

async fn existing(store: &Store, key: &str) -> Result<Entry, Exit> {
    // Without the slash, the key could be in a namespace whose name begins like ours.
    let key = format!("/{}", key.trim_start_matches('/'));
    let entry = store.get(&key).await.or_complain(Exit::Unreachable)?;
    entry.ok_or(format!("there is no key {key}; see: pgcm store list")).or_complain(Exit::Refused)
}
