//! Reads the rows of an answer. Each column fills the field that has its name.

use std::{error::Error, time::Duration};

use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::{Map, Value, json};
use tokio_postgres::{
    Row,
    types::{FromSql, Type},
};

use crate::observer::{PostgresError, refused};

/// Reads `row` into a struct, or into a plain value if it has one column. Errors say that the server was asked to do
/// `what`.
pub(super) fn read<T: DeserializeOwned>(what: &'static str, row: &Row) -> Result<T, PostgresError> {
    let field = |column: usize| Ok((row.columns()[column].name().to_owned(), value(row, column)?));
    let value = match row.len() {
        1 => value(row, 0),
        columns => (0..columns).map(field).collect::<Result<Map<_, _>, _>>().map(Value::Object),
    };
    serde_json::from_value(value.map_err(|source| refused(what, source))?)
        .map_err(|error| PostgresError::Nonsense { what, answer: error.to_string() })
}

fn value(row: &Row, column: usize) -> Result<Value, tokio_postgres::Error> {
    Ok(match *row.columns()[column].type_() {
        Type::BOOL => json!(row.try_get::<_, Option<bool>>(column)?),
        Type::INT4 => json!(row.try_get::<_, Option<i32>>(column)?),
        Type::INT8 => json!(row.try_get::<_, Option<i64>>(column)?),
        Type::NAME => json!(row.try_get::<_, Name>(column)?.0),
        Type::TEXT_ARRAY => json!(row.try_get::<_, Vec<&str>>(column)?),
        _ => json!(row.try_get::<_, Option<&str>>(column)?),
    })
}

/// Reads a column of milliseconds.
pub(super) fn milliseconds<'de, D: Deserializer<'de>>(column: D) -> Result<Duration, D::Error> {
    u64::deserialize(column).map(Duration::from_millis)
}

/// The column `name` of all rows. Replaces what is not UTF-8.
pub(super) fn names(what: &'static str, rows: &[Row]) -> Result<Vec<String>, PostgresError> {
    let names = rows.iter().map(|row| row.try_get("name").map(|Name(name)| name));
    names.collect::<Result<_, _>>().map_err(|source| refused(what, source))
}

/// The name of a role or a database. Postgres keeps it in the encoding of whoever created it.
struct Name(String);

impl FromSql<'_> for Name {
    fn from_sql(_: &Type, bytes: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Self(String::from_utf8_lossy(bytes).into_owned()))
    }

    fn accepts(kind: &Type) -> bool {
        <&str as FromSql>::accepts(kind)
    }
}
