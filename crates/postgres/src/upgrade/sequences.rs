//! Copies sequences, which logical replication leaves out. Clients wait for the last copy, so it sets only what has changed.

use futures_util::future::try_join_all;
use tokio_postgres::{
    Statement,
    types::{ToSql, Type},
};

use crate::upgrade::{Answer, QUOTED_NAME, Sql, link};

/// A statement locks each sequence that it reads, and the table of locks is small.
const BATCH: usize = 500;

/// `last_value` and `is_called`.
type Value = (i64, bool);

/// The sequences of one database in both clusters, in batches.
pub struct Sequences {
    source: Vec<Reader>,
    target: Vec<Reader>,
    /// The [`stamp`] of the target before the last copy, and the values that it has had since then.
    copied: Option<(String, Vec<Value>)>,
}

struct Reader {
    names: Vec<String>,
    ids: Vec<u32>,
    /// Reads the sequences as tables. That is slower, but shows the value of those that were not called yet.
    direct: Option<Statement>,
}

impl Sequences {
    /// Finds those of `source` in both clusters. Later calls need the same sessions.
    pub async fn of(source: &Sql, target: &Sql) -> Answer<Self> {
        let all = format!(
            "SELECT {QUOTED_NAME} FROM pg_class WHERE relkind = 'S' AND relpersistence <> 't' ORDER BY oid"
        );
        let names = source.column(&all).await?;
        let readers = |sql| try_join_all(names.chunks(BATCH).map(move |it| Reader::new(sql, it)));
        let (source, target) = tokio::try_join!(readers(source), readers(target))?;
        Ok(Self { source, target, copied: None })
    }

    /// Gives `target` the rows and the values of `source`. Sets nothing unless its database is fenced.
    pub async fn catch_up(&mut self, source: &Sql, target: &Sql) -> Answer<()> {
        let drained = async {
            link::drain(source, target).await?;
            let stamp = stamp(target).await?;
            let found = match self.copied.take() {
                Some((before, values)) if Some(&before) == stamp.as_ref() => values,
                _ => read_all(&mut self.target, target).await?,
            };
            Ok((stamp, found))
        };
        let ((stamp, found), wanted) =
            tokio::try_join!(biased; drained, read_all(&mut self.source, source))?;
        let ids = self.target.iter().flat_map(|it| it.ids.iter().copied());
        let pairs = ids.zip(wanted.iter().copied()).zip(found);
        let changed = Vec::from_iter(pairs.filter(|(new, old)| new.1 != *old).map(|it| it.0));
        for some in changed.chunks(BATCH) {
            set(target, some).await?;
        }
        self.copied = stamp.map(|it| (it, wanted));
        Ok(())
    }
}

/// A text that stays the same while replication changes no sequence: `TRUNCATE … RESTART IDENTITY` gives it a new file.
/// `None` if replication fires a trigger, which could do anything.
async fn stamp(target: &Sql) -> Answer<Option<String>> {
    let files =
        "SELECT sum(hashoidextended(relfilenode, oid::int8)) FROM pg_class WHERE relkind = 'S'
                 HAVING NOT EXISTS (SELECT FROM pg_trigger WHERE tgenabled IN ('A', 'R'))";
    Ok(target.column(files).await?.pop())
}

async fn read_all(readers: &mut [Reader], sql: &Sql) -> Answer<Vec<Value>> {
    Ok(try_join_all(readers.iter_mut().map(|it| it.read(sql))).await?.concat())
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
        Ok(Self { names: names.to_vec(), ids: sql.within(ids).await?, direct: None })
    }

    async fn read(&mut self, sql: &Sql) -> Answer<Vec<Value>> {
        const CALLED: &str =
            "SELECT ARRAY(SELECT pg_sequence_last_value(id) FROM unnest($1) AS id)";
        let client = &sql.client;
        let direct = match &self.direct {
            Some(direct) => direct,
            None => {
                let called = async {
                    client
                        .query_typed_one(CALLED, &[(&self.ids, Type::OID_ARRAY)])
                        .await?
                        .try_get(0)
                };
                let values: Vec<Option<i64>> = sql.within(called).await?;
                if let Some(all) = values.into_iter().map(|it| Some((it?, true))).collect() {
                    return Ok(all);
                }
                let view = self.create_view(sql).await?;
                self.direct.insert(sql.within(client.prepare(&format!("TABLE {view}"))).await?)
            }
        };
        let read = async {
            let row = client.query_one(direct, &[]).await?;
            let (values, called): (Vec<i64>, Vec<bool>) = (row.try_get(0)?, row.try_get(1)?);
            Ok(values.into_iter().zip(called).collect())
        };
        sql.within(read).await
    }

    /// Creates a temporary view of the sequences as tables, and returns its name.
    ///
    /// A view keeps the objects that the names meant at its creation. A query looks them up again, and would run a view that
    /// the owner of a sequence has put in its place.
    async fn create_view(&self, sql: &Sql) -> Answer<String> {
        let view = format!("pg_temp.sequences_{}", self.ids.first().unwrap_or(&0));
        let one =
            |(place, name)| format!("SELECT {place} AS place, last_value, is_called FROM {name}");
        let all = Vec::from_iter(self.names.iter().enumerate().map(one)).join(" UNION ALL ");
        let sequences: usize = sql
            .value(&format!(
                "CREATE OR REPLACE VIEW {view} AS SELECT array_agg(last_value ORDER BY place) AS last_values,
                     array_agg(is_called ORDER BY place) AS are_called FROM ({all}) AS s;
                 SELECT count(DISTINCT c.oid) FROM pg_rewrite r
                   JOIN pg_depend ON (classid, objid, refclassid) = (r.tableoid, r.oid, 'pg_class'::regclass)
                   JOIN pg_class c ON c.oid = refobjid AND relkind = 'S' WHERE ev_class = '{view}'::regclass"
            ))
            .await?;
        if sequences == self.names.len() {
            Ok(view)
        } else {
            Err(sql.strange("a sequence was replaced"))
        }
    }
}
