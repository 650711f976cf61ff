//! Questions that only a session in each database can answer.

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use pgcm_system::error::chain;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use crate::observer::{
    Postgres, PostgresError,
    catalogs::{FEW, Uses},
    refused,
    row::names,
};

/// A session in a template would prevent `CREATE DATABASE`.
const DATABASES: &str = "
    SELECT oid::bigint, datname::text AS name FROM pg_database
     WHERE datallowconn AND NOT datistemplate
     ORDER BY datname";
/// A database may have changed since it was found to be like another. So those are asked too, until this time is over.
const SPARE_TIME: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Database {
    pub(super) oid: u32,
    pub(super) name: String,
}

/// A question for each database.
pub(super) struct Question<'a> {
    /// For errors: what the server is asked to do.
    pub(super) what: &'static str,
    /// It returns a column `name`.
    pub(super) sql: &'a str,
    /// Databases of the same kind give the same answer. `None`: it is like no other.
    pub(super) kind: fn(&Uses) -> Option<String>,
    /// An error counts as an answer if this has a name for it.
    pub(super) meaning: fn(&PostgresError) -> Option<String>,
}

/// What was found in the databases of a server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// In order, and each once.
    pub found: Vec<String>,
    /// For each name that a database has reported, the first such database.
    pub found_in: BTreeMap<String, String>,
    /// How many databases were not asked, or did not answer, and are not like one that has.
    pub unasked: usize,
    /// The first of them, and the reason.
    pub first_unasked: Option<(String, String)>,
}

impl Survey {
    /// Notes the `answer` of one `database`.
    fn note(&mut self, database: &str, answer: Vec<String>) {
        for name in answer {
            self.found_in.entry(name).or_insert_with(|| database.to_owned());
        }
    }

    /// Adds what was `found` in another way.
    pub(super) fn with(mut self, found: Vec<String>) -> Self {
        self.found.extend(found);
        self.found.sort();
        self.found.dedup();
        self
    }
}

impl Postgres {
    /// The databases that accept sessions, in the order of their names.
    pub(super) async fn databases(&self) -> Result<Vec<Database>, PostgresError> {
        self.all("list its databases", DATABASES, &[]).await
    }

    /// Asks one database of each kind and all unknown ones, for at most as long as a query may take. Then it asks the others.
    pub(super) async fn ask_databases(
        &self,
        question: Question<'_>,
    ) -> Result<Survey, PostgresError> {
        let (mut databases, begun) = (self.known_databases().await?, Instant::now());
        // A node has several questions, and only so much time for all its checks.
        let limit = self.options.query_timeout / if databases.len() > FEW { 2 } else { 1 };
        // A known one answers for many, so the unknown ones must not use up its time.
        databases.sort_by_key(|(_, uses)| uses.is_none());

        let mut survey = Survey::default();
        let (mut answered, mut alike) = (HashSet::new(), Vec::new());
        for (Database { name, .. }, uses) in databases {
            let kind = uses.as_deref().and_then(question.kind);
            if kind.as_ref().is_some_and(|it| answered.contains(it)) {
                alike.push(name);
                continue;
            }
            match self.ask_database(&name, &question, begun + limit).await {
                Ok(names) => {
                    survey.note(&name, names);
                    answered.extend(kind);
                }
                Err(why) => {
                    survey.unasked += 1;
                    survey.first_unasked.get_or_insert((name, why));
                }
            }
        }
        for name in alike {
            let answer = self.ask_database(&name, &question, begun + SPARE_TIME.min(limit)).await;
            survey.note(&name, answer.unwrap_or_default());
        }
        Ok(Survey { found: survey.found_in.keys().cloned().collect(), ..survey })
    }

    /// The answer of one `database`, or why there is none `until` then.
    async fn ask_database(
        &self,
        database: &str,
        question: &Question<'_>,
        until: Instant,
    ) -> Result<Vec<String>, String> {
        let (Question { what, sql, meaning, .. }, limit) = (question, self.options.query_timeout);
        let late = || {
            "there was no time to look into it; supervise does that in the background if there are many, so try again in a minute"
                .to_owned()
        };
        if Instant::now() >= until {
            return Err(late());
        }
        let asked = async {
            let rows = self.connect_to(database, limit).await?.query_typed(sql, &[]).await;
            names(what, &rows.map_err(|source| refused(what, source))?)
        };
        let answer = timeout_at(until, asked).await.map_err(|_| late())?;
        answer.or_else(|error| Ok(vec![meaning(&error).ok_or_else(|| chain(&error).to_string())?]))
    }
}
