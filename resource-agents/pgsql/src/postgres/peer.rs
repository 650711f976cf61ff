//! What the agent asks the Postgres of another node.

use std::path::PathBuf;

use pgcm_postgres::{history::History, local::SqlError, remote::Remote};

use crate::postgres::{ancestry::Primary, quorum::SyncName};

const MAY_REWIND: &str =
    "select bool_and(has_function_privilege(name, 'execute')) from unnest(array[
    'pg_ls_dir(text,boolean,boolean)', 'pg_stat_file(text,boolean)', 'pg_read_binary_file(text)',
    'pg_read_binary_file(text,bigint,bigint,boolean)']) as name";

const TABLESPACES: &str = "select oid, pg_tablespace_location(oid) from pg_tablespace
 where pg_tablespace_location(oid) like '/%'";

/// The standbys that the node's commits wait for. `None` if its `synchronous_standby_names` is not from pgcm.
pub(crate) async fn sync_name(remote: &Remote) -> Result<Option<SyncName>, SqlError> {
    Ok(SyncName::parse(remote.ask("SHOW synchronous_standby_names").await?.trim()))
}

/// Whether the node's commits wait for `standby`.
pub(crate) async fn waits_for(remote: &Remote, standby: &str) -> Result<bool, SqlError> {
    Ok(sync_name(remote).await?.is_some_and(|name| name.names(standby)))
}

/// Whether the node accepts writes. A demoted primary keeps its attributes for a while, so only the server can tell.
pub(crate) async fn is_writable(remote: &Remote) -> Result<bool, SqlError> {
    Ok(remote.ask("SHOW transaction_read_only").await?.trim() == "off")
}

/// The identity of the node and the history of its timeline.
pub(crate) async fn describe(remote: &Remote) -> Result<Primary, SqlError> {
    let (system, position) = remote.identify().await?;
    let history = if position.timeline > 1 {
        let answer = remote.ask(&format!("TIMELINE_HISTORY {}", position.timeline)).await?;
        let content = answer.split_once('|').map(|(_, content)| content);
        content.and_then(History::parse).ok_or_else(|| remote.strange(&answer))?
    } else {
        History::default()
    };
    Ok(Primary { system, position, history })
}

/// Whether the role may execute the functions that pg_rewind needs. This uses a normal connection.
pub(crate) async fn may_rewind(remote: &Remote) -> Result<bool, SqlError> {
    let answer = remote.query(MAY_REWIND).await?;
    Ok(answer.trim() == "t")
}

/// The OID and the directory of each tablespace. This uses a normal connection.
pub(crate) async fn tablespaces(remote: &Remote) -> Result<Vec<(String, PathBuf)>, SqlError> {
    let answer = remote.query(TABLESPACES).await?;
    let lines = answer.lines().filter_map(|line| line.split_once('|'));
    Ok(lines.map(|(oid, place)| (oid.to_owned(), PathBuf::from(place))).collect())
}
