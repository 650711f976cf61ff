//! Reads values of Patroni's configuration by Patroni's rules. Templates and the REST API often write them in quotes.

use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;

/// Whether Python would call `value` true. This is the rule for all tags except `nostream`.
pub(super) fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(values) => !values.is_empty(),
        Value::Object(values) => !values.is_empty(),
    }
}

/// The value as text, in lower case.
pub(super) fn word(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_lowercase)
}

/// Whether a switch is on. Patroni takes every other value as off.
pub(super) fn is_on(value: &Value) -> bool {
    ["on", "true", "yes", "1"].contains(&word(value).as_str())
}

/// A number as Postgres reads it: it may be hexadecimal or octal, and a fraction is rounded.
pub(super) fn integer(value: &Value) -> Option<i64> {
    let word = word(value);
    let text = word.trim();
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let whole = match (digits.strip_prefix("0x"), digits.strip_prefix('0')) {
        (Some(hexadecimal), _) => i64::from_str_radix(hexadecimal, 16),
        (None, Some(octal)) if !octal.is_empty() => i64::from_str_radix(octal, 8),
        _ => digits.parse(),
    };
    let rounded = || {
        let number: f64 = text.parse().ok().filter(|_| text.contains(['.', 'e']))?;
        format!("{number:.0}").parse().ok()
    };
    whole.ok().and_then(|whole| whole.checked_mul(sign)).or_else(rounded)
}

/// Reads a field, or takes it as absent if it has another shape. One odd value must not hide the rest of an answer.
pub(super) fn if_readable<'de, D, T>(from: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    Ok(serde_json::from_value(Value::deserialize(from)?).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_switch_is_on_only_with_one_of_four_words() {
        for on in [json!(true), json!("On"), json!("TRUE"), json!("yes"), json!(1), json!("1")] {
            assert!(is_on(&on), "{on}");
        }
        for off in [json!(null), json!("off"), json!("false"), json!("y"), json!(2), json!([1])] {
            assert!(!is_on(&off), "{off}");
        }
    }

    #[test]
    fn a_number_may_be_in_quotes() {
        for (value, expected) in [
            (json!(30), Some(30)),
            (json!(" 30 "), Some(30)),
            (json!("-1"), Some(-1)),
            (json!("0"), Some(0)),
            (json!("0x10"), Some(16)),
            (json!("010"), Some(8)),
            (json!(0.4), Some(0)),
            (json!("2.5"), Some(2)),
            (json!("1e2"), Some(100)),
            (json!("30s"), None),
            (json!(true), None),
            (json!(null), None),
        ] {
            assert_eq!(integer(&value), expected, "{value}");
        }
    }
}
