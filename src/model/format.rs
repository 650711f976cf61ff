//! The format of stored values, so that versions of pgcm can run next to each other. `ARCHITECTURE.md` has the rules.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The name of the marker in a stored JSON object.
pub const MARKER: &str = "format";

/// Everything that a version of pgcm can store and do. Each format contains those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Format(u32);

impl Format {
    /// Commit 7f4ecbd. It has no marker.
    pub const ONE: Self = Self(1);
    /// Commit 50a42f1. It has no marker. It replaces a journal with an unknown kind of event, and refuses failovers
    /// while an unknown kind of agent is registered.
    pub const TWO: Self = Self(2);
    /// Commit bc645161. It marks its values, and leaves alone what it does not know.
    pub const THREE: Self = Self(3);
    /// It reports rewinds, in the history and as an event, and has more safeguards in a major upgrade.
    pub const FOUR: Self = Self(4);

    /// What this pgcm writes and understands.
    pub const OURS: Self = Self::FOUR;
    /// Of a kind that this pgcm has only read. No agent is known to understand it.
    pub const UNKNOWN: Self = Self(u32::MAX);

    /// The format of a stored value. Without a marker it is [`Self::TWO`], which contains [`Self::ONE`].
    pub fn of(stored: &str) -> Self {
        let value: serde_json::Value = serde_json::from_str(stored).unwrap_or_default();
        Self::deserialize(&value[MARKER]).unwrap_or(Self::TWO)
    }

    /// Whether a newer pgcm has written the value.
    pub fn is_newer(self) -> bool {
        self > Self::OURS
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "format {}", self.0)
    }
}

/// A kind of stored value, or an operation. It is used only while all registered agents understand it, see
/// [`Readers`](crate::store::readers::Readers).
pub trait Since {
    /// The first format that has it. Use a `match` without `_`, so that a new variant must state its format.
    fn since(&self) -> Format;
}

/// A JSON object with the marker. Readers parse `T` alone, so the marker never makes two values differ.
#[derive(Serialize)]
pub struct Marked<'a, T> {
    format: Format,
    #[serde(flatten)]
    value: &'a T,
}

/// Adds the marker to `value`, which must be a struct.
pub fn marked<T: Serialize>(value: &T) -> Marked<'_, T> {
    Marked { format: Format::OURS, value }
}

/// The text to store for `value`, which must be a struct.
pub fn encode(value: &impl Serialize) -> String {
    serde_json::to_string(&marked(value)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{agent::proxy::desired::tests::view, model::ClusterView};

    #[test]
    fn the_marker_is_all_that_storing_adds() {
        let view = view("10.0.0.1");
        let stored = encode(&view);
        assert_eq!(Format::of(&stored), Format::OURS);
        assert_eq!(serde_json::from_str::<ClusterView>(&stored).expect("a view"), view);
        let mut fields: Value = serde_json::from_str(&stored).expect("JSON");
        fields.as_object_mut().expect("an object").remove(MARKER);
        assert_eq!(fields, json!(view));
    }

    #[test]
    fn a_value_without_a_marker_is_of_an_old_format() {
        for stored in ["{}", r#"{"format":"x"}"#, "[4]", "10.0.0.1", ""] {
            assert_eq!(Format::of(stored), Format::TWO, "{stored}");
        }
        assert!(Format::of(r#"{"format":99}"#).is_newer());
    }
}
