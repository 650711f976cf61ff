//! Names of roles and databases. Postgres keeps them in the encoding of whoever created them.

use std::error::Error;

use tokio_postgres::{
    Row,
    types::{FromSql, Type},
};

struct Name(String);

impl FromSql<'_> for Name {
    fn from_sql(_: &Type, bytes: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Self(String::from_utf8_lossy(bytes).into_owned()))
    }

    fn accepts(kind: &Type) -> bool {
        <&str as FromSql>::accepts(kind)
    }
}

/// Reads a `column` of text, and replaces what is not UTF-8.
pub(super) fn name(row: &Row, column: &str) -> Result<String, tokio_postgres::Error> {
    row.try_get(column).map(|Name(name)| name)
}
