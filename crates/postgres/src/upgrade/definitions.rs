//! The objects of one database, to tell whether two clusters have the same, and whether a statement has changed one.
//!
//! Two versions of Postgres print some definitions differently. So each cluster keeps a baseline, from the moment at
//! which the copy was its equal. An object is alike if both print it alike, or if neither has changed it since.

use std::collections::{BTreeMap, BTreeSet};

use crate::upgrade::{Answer, NAME, Sql};

const QUERY: &str = include_str!("definitions.sql");
const RIGHTS: &str = include_str!("rights.sql");

/// All that the text of a definition depends on.
const PRINTING: [&str; 10] = [
    "search_path = pg_catalog, pg_temp",
    "quote_all_identifiers = on",
    "standard_conforming_strings = on",
    "DateStyle = ISO",
    "IntervalStyle = postgres",
    "TimeZone = 'UTC'",
    "extra_float_digits = 3",
    "bytea_output = hex",
    "lc_monetary = 'C'",
    "jit = off",
];

/// Two hashes of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Definition {
    /// Of what all versions print alike, such as the columns of a table. It is empty for some kinds of objects.
    form: String,
    details: String,
}

/// By names such as `table public.orders`.
type Objects = BTreeMap<String, Definition>;

/// The objects of a database in one cluster.
#[derive(Debug, Clone, Default)]
pub struct Definitions {
    now: Objects,
    /// Empty if the database is not replicated, or if an earlier pgcm has begun the upgrade.
    baseline: Objects,
}

/// The names of the objects that are not alike in two clusters.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Differences {
    pub certain: Vec<String>,
    /// Both clusters have changed these. They may be equal, and only be printed differently.
    pub possible: Vec<String>,
}

/// Creates the function with which the guard reads the objects that have one of some roots, or all. The root 1 stands
/// for all rights.
pub(super) fn function() -> String {
    let settings = PRINTING.map(|it| format!("SET {it}")).join(" ");
    format!(
        "CREATE FUNCTION {NAME}.definitions(oid[]) RETURNS TABLE (root oid, name text, form text, details text)
             LANGUAGE sql STABLE {settings}
             AS $body$ SELECT * FROM ({QUERY}) AS objects WHERE $1 IS NULL OR root = ANY($1)
                       UNION ALL SELECT 1, 'all rights', '', ({RIGHTS}) WHERE $1 IS NULL OR 1 = ANY($1) $body$;
         GRANT EXECUTE ON FUNCTION {NAME}.definitions TO PUBLIC"
    )
}

/// Makes the present objects the baseline of this cluster.
pub async fn record(sql: &Sql) -> Answer<()> {
    let version = sql.version;
    sql.run(&format!(
        "DELETE FROM {NAME}.baseline WHERE version = {version};
         INSERT INTO {NAME}.baseline SELECT {version}, is_of_guard, objects.* FROM {NAME}.definitions(NULL) AS objects,
                unnest(ARRAY[false, true]) AS is_of_guard WHERE is_of_guard OR root <> 1"
    ))
    .await
}

impl Definitions {
    /// Call [`check_objects`](crate::upgrade::link::check_objects) first if the database `has_baseline`.
    pub async fn of(sql: &Sql, has_baseline: bool) -> Answer<Self> {
        let read = async |query: String| {
            let rows = sql.rows(&query).await?.into_iter();
            Ok(rows.map(|[name, form, details]| (name, Definition { form, details })).collect())
        };
        let settings: String = PRINTING.iter().map(|it| format!("SET LOCAL {it};")).collect();
        // The guard may not read the options of user mappings, because they have passwords.
        let now = read(format!(
            "{settings} SELECT name, form, details FROM ({QUERY}) AS objects
             UNION ALL SELECT format('the options of %s on server %s', usename, srvname),
                              md5(ARRAY(SELECT one COLLATE \"C\" FROM unnest(umoptions) one ORDER BY 1)::text), ''
                         FROM pg_user_mappings"
        ))
        .await?;
        let kept = format!(
            "SELECT name, form, details FROM {NAME}.baseline WHERE version = {} AND NOT is_of_guard",
            sql.version
        );
        Ok(Self { now, baseline: if has_baseline { read(kept).await? } else { Objects::new() } })
    }

    /// A text that is the same in both clusters, and changes with the form of an object.
    pub fn forms(&self) -> String {
        let all = self.now.iter().filter(|(_, it)| !it.form.is_empty());
        all.map(|(name, it)| format!("{name} {}\n", it.form)).collect()
    }

    /// Whether an object is no longer as in the baseline.
    pub fn have_changed(&self) -> bool {
        self.baseline.keys().any(|name| self.is_changed(name))
    }

    fn is_changed(&self, name: &str) -> bool {
        self.now.get(name) != self.baseline.get(name)
    }

    pub fn compare(&self, other: &Self) -> Differences {
        let has_baseline = !self.baseline.is_empty() && !other.baseline.is_empty();
        let mut found = Differences::default();
        for name in BTreeSet::from_iter(self.now.keys().chain(other.now.keys())) {
            let both = [self, other].map(|it| it.now.get(name));
            let [ours, theirs] = both.map(|it| it.map_or("", |it| &it.form));
            let changed = [self, other].map(|it| has_baseline && it.is_changed(name));
            let list = match changed {
                _ if both[0] == both[1] => continue,
                _ if ours != theirs => &mut found.certain,
                [false, false] => continue,
                [true, true] if both.iter().all(Option::is_some) => &mut found.possible,
                _ => &mut found.certain,
            };
            list.push(name.clone());
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each text has the form and the details of the one object, or is empty if that does not exist.
    fn side(baseline: Option<&str>, now: &str) -> Definitions {
        let one = |text: &str| {
            let (form, details) = text.split_once('/')?;
            Some(("it".to_owned(), Definition { form: form.into(), details: details.into() }))
        };
        let other =
            ("other".to_owned(), Definition { form: String::new(), details: String::new() });
        let all = |text| Objects::from_iter(one(text).into_iter().chain([other.clone()]));
        Definitions { now: all(now), baseline: baseline.map(all).unwrap_or_default() }
    }

    #[test]
    fn only_a_change_since_the_baseline_counts_as_a_difference_of_details() {
        for (old, new, expected) in [
            (side(Some("f/15"), "f/15"), side(Some("f/17"), "f/17"), (0, 0)),
            (side(Some("f/15"), "f/fix"), side(Some("f/17"), "f/fix"), (0, 0)),
            (side(Some("f/15"), "f/fix"), side(Some("f/17"), "f/17"), (1, 0)),
            (side(Some("f/15"), "f/fix15"), side(Some("f/17"), "f/fix17"), (0, 1)),
            (side(Some("f/15"), "g/15"), side(Some("f/17"), "h/17"), (1, 0)),
            (side(Some(""), "/15"), side(Some(""), ""), (1, 0)),
            (side(Some("/15"), ""), side(Some("/17"), "/fix"), (1, 0)),
            (side(None, "f/15"), side(None, "f/17"), (0, 0)),
            (side(None, "f/15"), side(None, ""), (1, 0)),
        ] {
            for found in [old.compare(&new), new.compare(&old)] {
                assert_eq!(
                    (found.certain.len(), found.possible.len()),
                    expected,
                    "{old:?} {new:?}"
                );
            }
        }
    }
}
