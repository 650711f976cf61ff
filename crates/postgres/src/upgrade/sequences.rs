//! Copies sequences, which logical replication leaves out. Clients wait for the last copy, so it sets only what has changed.

use futures_util::future::try_join_all;
use tokio_postgres::{
    Statement,
    types::{ToSql, Type},
};

use crate::upgrade::{Answer, Sql};

/// A statement locks each sequence that it reads, and the table of locks is small.
const BATCH: usize = 500;

/// `last_value` and `is_called`.
type Value = (i64, bool);

/// The sequences of one database in both clusters.
pub struct Sequences(Vec<Batch>);

struct Batch {
    names: Vec<String>,
    source: Reader,
    /// Their IDs in the target, and the values that they have there.
    target: (Vec<u32>, Vec<Value>),
}

struct Reader {
    ids: Vec<u32>,
    /// Reads the sequences as tables. That is slower, but shows the value of those that were not called yet.
    direct: Option<Statement>,
}

impl Sequences {
    /// Finds those of `source`, and reads them in `target`. Later calls need the same sessions.
    pub async fn of(source: &Sql, target: &Sql) -> Answer<Self> {
        let all = "SELECT oid::regclass FROM pg_class WHERE relkind = 'S' AND relpersistence <> 't' ORDER BY oid";
        let mut batches = Vec::new();
        for names in source.column(all).await?.chunks(BATCH) {
            let mut theirs = Reader::new(target, names).await?;
            let values = theirs.read(target, names).await?;
            let source = Reader::new(source, names).await?;
            batches.push(Batch { names: names.to_vec(), source, target: (theirs.ids, values) });
        }
        Ok(Self(batches))
    }

    /// Gives `target` the values of `source`. Does nothing there unless its database is fenced.
    pub async fn copy(&mut self, source: &Sql, target: &Sql) -> Answer<()> {
        let reads = self.0.iter_mut().map(|it| it.source.read(source, &it.names));
        let values = try_join_all(reads).await?;
        let mut changed = Vec::new();
        for (Batch { target: (ids, known), .. }, now) in self.0.iter().zip(&values) {
            let places = (0..now.len()).filter(|&place| now[place] != known[place]);
            changed.extend(places.map(|place| (ids[place], now[place])));
        }
        for some in changed.chunks(BATCH) {
            set(target, some).await?;
        }
        self.0.iter_mut().zip(values).for_each(|(batch, now)| batch.target.1 = now);
        Ok(())
    }
}

/// It does not wait for the disk. [`seal`](crate::upgrade::link::seal) does that once for all.
async fn set(target: &Sql, values: &[(u32, Value)]) -> Answer<()> {
    const SET: &str = "SELECT count(setval(id, value, called)), set_config('synchronous_commit', 'off', true)
                         FROM unnest($1, $2, $3) AS s (id, value, called)
                        WHERE (SELECT datconnlimit = 0 FROM pg_database WHERE datname = current_database())";
    let (ids, (values, called)): (Vec<u32>, (Vec<i64>, Vec<bool>)) = values.iter().copied().unzip();
    let parameters: [(&(dyn ToSql + Sync), Type); 3] =
        [(&ids, Type::OID_ARRAY), (&values, Type::INT8_ARRAY), (&called, Type::BOOL_ARRAY)];
    let set = async { target.client.query_typed_one(SET, &parameters).await?.try_get(0) };
    match target.within::<i64>(set).await? {
        0 => Err(target.strange("it is not fenced")),
        _ => Ok(()),
    }
}

impl Reader {
    async fn new(sql: &Sql, names: &[String]) -> Answer<Self> {
        const IDS: &str = "SELECT $1::regclass[]::oid[]";
        let ids = async {
            sql.client.query_typed_one(IDS, &[(&names, Type::TEXT_ARRAY)]).await?.try_get(0)
        };
        Ok(Self { ids: sql.within(ids).await?, direct: None })
    }

    async fn read(&mut self, sql: &Sql, names: &[String]) -> Answer<Vec<Value>> {
        const CALLED: &str =
            "SELECT ARRAY(SELECT pg_sequence_last_value(id) FROM unnest($1) AS id)";
        let client = &sql.client;
        let read = async {
            let direct = match &self.direct {
                Some(direct) => direct,
                None => {
                    let row =
                        client.query_typed_one(CALLED, &[(&self.ids, Type::OID_ARRAY)]).await?;
                    let values: Vec<Option<i64>> = row.try_get(0)?;
                    if let Some(all) = values.into_iter().map(|it| Some((it?, true))).collect() {
                        return Ok(all);
                    }
                    self.direct.insert(client.prepare(&as_tables(names)).await?)
                }
            };
            let row = client.query_one(direct, &[]).await?;
            let (values, called): (Vec<i64>, Vec<bool>) = (row.try_get(0)?, row.try_get(1)?);
            Ok(values.into_iter().zip(called).collect())
        };
        sql.within(read).await
    }
}

fn as_tables(names: &[String]) -> String {
    let one = |(place, name)| format!("SELECT {place} AS place, last_value, is_called FROM {name}");
    format!(
        "SELECT array_agg(last_value ORDER BY place), array_agg(is_called ORDER BY place) FROM ({}) AS s",
        Vec::from_iter(names.iter().enumerate().map(one)).join(" UNION ALL ")
    )
}
