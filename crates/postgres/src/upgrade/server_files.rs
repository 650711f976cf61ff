//! Reads the files of a server through a session, so that it may run on another machine.

use tokio_postgres::types::Type;

use crate::upgrade::{Answer, Sql, literal};

/// The end of the file at `path`, of at most `limit_bytes`. `None` if there is no such file. Bytes that are no UTF-8 are
/// replaced. A pipe or a socket has no size, so it counts as empty, and is not opened.
pub async fn read(sql: &Sql, path: &str, limit_bytes: i64) -> Answer<Option<String>> {
    const READ: &str = "
        SELECT CASE WHEN size = 0 THEN '' WHEN size > 0 THEN pg_read_binary_file($1, greatest(size - $2, 0), least(size, $2)) END
          FROM pg_stat_file($1, true)";
    let bytes = async {
        let row = sql
            .client
            .query_typed_one(READ, &[(&path, Type::TEXT), (&limit_bytes, Type::INT8)])
            .await?;
        row.try_get::<_, Option<Vec<u8>>>(0)
    };
    Ok(sql.within(bytes).await?.map(|it| String::from_utf8_lossy(&it).into_owned()))
}

/// The names of the files in `directory` that `include_dir` reads, in that order.
pub async fn included(sql: &Sql, directory: &str) -> Answer<Vec<String>> {
    let directory = literal(directory);
    sql.column(&format!(
        r#"SELECT name FROM pg_ls_dir({directory}) AS name WHERE name ~ '^[^.].*\.conf$' ORDER BY name COLLATE "C""#
    ))
    .await
}
