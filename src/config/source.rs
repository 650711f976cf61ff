//! Where a configuration came from: its file, its version, and the older forms that it uses.

use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::config::password::Password;

/// The file that a configuration was read from. Empty if there was none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Source {
    pub path: PathBuf,
    /// What `sha256sum` prints for the file. Machines with the same configuration have the same.
    pub sha256: String,
    pub form: Form,
    pub notes: Vec<Note>,
    /// The value of pgsql-cluster-manager's `pgbouncer-password`. No setting of ours contains a password.
    pub(super) password: Option<Password>,
}

/// Whose keys and flags were used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Form {
    #[default]
    Own,
    /// Our file, with flags or variables of pgsql-cluster-manager.
    OldFlags,
    /// A file with keys of pgsql-cluster-manager, or only its flags and variables. Its defaults apply.
    Ancestor,
}

/// A setting that loads, but should be changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Note {
    /// It does not do what it says. Commands log this when they start.
    Warning(String),
    /// It does no harm. Only `check-config` mentions it.
    Hint(String),
}

impl Source {
    /// The file at `path`, which contains `text`.
    pub(super) fn new(path: &Path, text: &str) -> Self {
        Self { path: path.to_owned(), sha256: sha256(text), ..Self::default() }
    }

    /// The notes that are warnings.
    pub fn warnings(&self) -> impl Iterator<Item = &String> {
        self.notes.iter().filter_map(|note| match note {
            Note::Warning(words) => Some(words),
            Note::Hint(_) => None,
        })
    }
}

/// The number of the line of `text` that contains the byte at `offset`.
pub(super) fn line_at(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

/// The SHA-256 hash of `text` as 64 hexadecimal digits.
pub(crate) fn sha256(text: impl AsRef<[u8]>) -> String {
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}
