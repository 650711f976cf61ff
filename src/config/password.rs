//! A password that no log and no message can show.

use std::{fmt, path::PathBuf};

use pgcm_system::files::{self, FileError};

#[derive(Clone, PartialEq, Eq)]
pub enum Password {
    /// In this file, which only its owner may read.
    File(PathBuf),
    Text(String),
}

impl Password {
    /// Returns the password as it is now.
    ///
    /// # Errors
    /// As [`files::read_secret`].
    pub fn read(&self) -> Result<String, FileError> {
        match self {
            Self::File(path) => files::read_secret(path),
            Self::Text(text) => Ok(text.clone()),
        }
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "the password in {}", path.display()),
            Self::Text(_) => f.write_str("a password"),
        }
    }
}
