//! Snapshots of phrases. They are the only assertions that may fail when a message gets better words.

use std::{env, panic::Location};

/// Compares a message of pgcm with a phrase that it had when the test was written.
pub trait Says {
    /// Whether the message has `phrase`. With `PGCM_WORDING=free` a difference is only printed, so such a run shows
    /// that new words have changed no behaviour.
    #[track_caller]
    fn says(&self, phrase: &str) -> bool;
}

impl Says for str {
    fn says(&self, phrase: &str) -> bool {
        if self.contains(phrase) {
            return true;
        }
        eprintln!("the snapshot at {} differs: {phrase:?} is not in {self:?}", Location::caller());
        env::var_os("PGCM_WORDING").is_some_and(|it| it == "free")
    }
}
