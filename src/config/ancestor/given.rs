//! Finds the values that a user gave in the forms of pgsql-cluster-manager: in the file, in variables and in flags.

use std::{fmt, mem};

use toml::de::{DeTable, DeValue};

use crate::config::{
    Config,
    ancestor::keys::{KEYS, Key, Meaning},
    source::line_at,
};

/// The value of one key. It has no `Debug`, because it can be a password.
#[derive(Clone)]
pub struct Given {
    pub(super) key: &'static Key,
    /// The one of the key's names that was used.
    pub(super) name: &'static str,
    pub(super) value: String,
    pub(super) origin: Origin,
}

/// A later one replaces an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Default,
    Line(usize),
    Variable,
    Flag,
}

impl Given {
    /// The flag `--name`, which is one of the names of `key`.
    pub fn flag(key: &'static Key, name: &'static str, value: String) -> Self {
        Self { key, name, value, origin: Origin::Flag }
    }

    /// Those that are in the environment, such as `PGCM_ETCD_NAMESPACE`. An empty variable counts as not set.
    pub fn variables(read: impl Fn(&str) -> Option<String>) -> Vec<Self> {
        let found = KEYS.iter().filter_map(|key| {
            key.names.iter().find_map(|name| {
                let value = read(&variable(name)).filter(|value| !value.is_empty())?;
                Some(Self { key, name, value, origin: Origin::Variable })
            })
        });
        found.collect()
    }

    pub(super) fn default_of(key: &'static Key) -> Self {
        Self { key, name: key.names[0], value: key.default.to_owned(), origin: Origin::Default }
    }

    /// Whether it says how to reach etcd, or where the cluster is there.
    pub(super) fn is_about_etcd(&self) -> bool {
        self.key.names[0].starts_with("etcd-")
    }

    /// Whether pgcm shall work without a file because of it. A stray `PGCM_LOG_LEVEL` is not enough.
    pub fn replaces_a_file(&self) -> bool {
        self.origin == Origin::Flag || self.is_about_etcd()
    }

    pub(super) fn is_in_file(&self) -> bool {
        matches!(self.origin, Origin::Line(_))
    }
}

/// Says where the user finds it, without the value.
impl fmt::Display for Given {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.origin {
            Origin::Default => write!(f, "the default of {}", self.name),
            Origin::Line(line) => write!(f, "line {line}: {}", self.name),
            Origin::Variable => f.write_str(&variable(self.name)),
            Origin::Flag => write!(f, "--{}", self.name),
        }
    }
}

fn variable(name: &str) -> String {
    format!("PGCM_{}", name.to_uppercase().replace('-', "_"))
}

/// The key that has this name. Case does not matter.
pub(super) fn find(name: &str) -> Option<(&'static Key, &'static str)> {
    KEYS.iter().find_map(|key| {
        Some((key, *key.names.iter().find(|known| known.eq_ignore_ascii_case(name))?))
    })
}

/// Takes its keys out of `table`, which was parsed from `text`. They count only above the first section.
///
/// # Errors
/// The line of a value that has a wrong type, or that another name of the same key contradicts.
pub(super) fn take(table: &mut DeTable<'_>, text: &str) -> Result<Vec<Given>, String> {
    let mut found: Vec<Given> = Vec::new();
    for (written, value) in table.iter() {
        let Some((key, name)) = find(written.get_ref()) else { continue };
        let origin = Origin::Line(line_at(text, written.span().start));
        let mut given = Given { key, name, value: String::new(), origin };
        if !matches!(key.meaning, Meaning::Ignored(_)) {
            let value = plain(value.get_ref(), key.is_list());
            given.value = value.ok_or_else(|| format!("{given} needs a value in quotes"))?;
        }
        let differs = |other: &&Given| other.key.names == key.names && other.value != given.value;
        if let Some(other) = found.iter().find(differs) {
            return Err(format!("{given} contradicts {other}; delete one of them"));
        }
        found.push(given);
    }
    *table =
        mem::take(table).into_iter().filter(|(name, _)| find(name.get_ref()).is_none()).collect();
    Ok(found)
}

/// The value as it would be in a flag.
fn plain(value: &DeValue<'_>, is_list: bool) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => {
            i64::from_str_radix(number.as_str(), number.radix()).ok().map(|it| it.to_string())
        }
        DeValue::Array(items) if is_list => {
            let items = items.iter().map(|item| plain(item.get_ref(), false));
            Some(items.collect::<Option<Vec<_>>>()?.join(","))
        }
        _ => None,
    }
}

/// Takes the keys above the first section that neither program knows. Returns a warning for each.
pub(super) fn take_unknown(table: &mut DeTable<'_>, text: &str) -> Vec<String> {
    let ours = toml::Table::try_from(Config::default()).unwrap_or_default();
    let is_section = |value: &DeValue<'_>| match value {
        DeValue::Array(items) => items.iter().any(|item| item.get_ref().is_table()),
        other => other.is_table(),
    };
    let (known, unknown): (Vec<_>, Vec<_>) =
        mem::take(table).into_iter().partition(|(name, value)| {
            ours.contains_key(&**name.get_ref()) || is_section(value.get_ref())
        });
    *table = known.into_iter().collect();
    let warnings = unknown.iter().map(|(name, _)| {
        format!(
            "line {}: {} is ignored, because neither pgcm nor pgsql-cluster-manager has this key outside of a section",
            line_at(text, name.span().start),
            name.get_ref()
        )
    });
    warnings.collect()
}
