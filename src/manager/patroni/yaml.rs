//! Reads YAML as Patroni does: with anchors and merges, and the last of two equal keys. All values stay text, so that a
//! password such as 12e45 is no number.

use std::{collections::HashMap, io::Read};

use libyaml_safer::{Error, EventData, Parser, ScalarStyle};
use serde_json::{Map, Value};

/// The first document in `text`. An error names the line, but does not quote it.
///
/// Patroni's parser takes more than the standard of YAML allows. libyaml has the same rules.
pub(super) fn read(text: &str) -> Result<Value, Error> {
    let (mut parser, mut anchors) = (Parser::new(), HashMap::new());
    // The parser panics if a block of text has no end of line.
    let end: &[u8] = if text.ends_with('\n') { b"" } else { b"\n" };
    parser.set_input(text.as_bytes().chain(end));
    // The lists and maps that have begun: their anchors, and their items.
    let mut open: Vec<(Option<String>, Vec<Value>)> = Vec::new();
    loop {
        let (anchor, value) = match parser.parse()?.data {
            EventData::StreamEnd => return Ok(Value::Null),
            EventData::Scalar { anchor, value, style: ScalarStyle::Plain, .. }
                if ["", "~", "null", "Null", "NULL"].contains(&value.as_str()) =>
            {
                (anchor, Value::Null)
            }
            EventData::Scalar { anchor, value, .. } => (anchor, Value::String(value)),
            EventData::Alias { anchor } => {
                (None, anchors.get(&anchor).cloned().unwrap_or_default())
            }
            EventData::SequenceStart { anchor, .. } | EventData::MappingStart { anchor, .. } => {
                open.push((anchor, Vec::new()));
                continue;
            }
            end @ (EventData::SequenceEnd | EventData::MappingEnd) => {
                let (anchor, items) = open.pop().unwrap_or_default();
                (
                    anchor,
                    if end == EventData::MappingEnd { map(&items) } else { Value::Array(items) },
                )
            }
            _ => continue,
        };
        anchors.extend(anchor.map(|anchor| (anchor, value.clone())));
        match open.last_mut() {
            Some((_, items)) => items.push(value),
            None => return Ok(value),
        }
    }
}

/// Keys and values alternate in `items`.
fn map(items: &[Value]) -> Value {
    let pairs = items.as_chunks().0.iter().filter_map(|[key, value]| Some((key.as_str()?, value)));
    let (merged, own): (Vec<_>, Vec<_>) = pairs.partition(|(key, _)| *key == "<<");
    let merged = merged.into_iter().flat_map(|(_, value)| match value {
        Value::Array(several) => several.iter().rev().collect(),
        one => vec![one],
    });
    let mut all: Map<_, _> = merged.filter_map(Value::as_object).flat_map(Clone::clone).collect();
    all.extend(own.into_iter().map(|(key, value)| (key.to_owned(), value.clone())));
    Value::Object(all)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn anchors_merges_and_repeated_keys_are_read_as_python_does() {
        let text = "---\r\na: &a {x: 1, y: 12e45}\r\nb:\r\n  x: 'null'\r\n  <<: *a\r\n  z:\r\nc: [1]\r\nc: [007]\r\n";
        let b = json!({"x": "null", "y": "12e45", "z": null});
        let expected = json!({"a": {"x": "1", "y": "12e45"}, "b": b, "c": ["007"]});
        assert_eq!(read(text).expect("YAML"), expected);
        assert_eq!(read("# nothing\n").expect("YAML"), Value::Null);
        let error = read("a: 1\npassword: 'secret\n").expect_err("no quote").to_string();
        assert!(error.contains("line 2") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn what_python_takes_beyond_the_standard_is_read() {
        for (text, expected) in [
            ("tags:\n  a: [\n  \"x\",\n  \"y\"\n  ]\n", json!(["x", "y"])),
            ("tags:\n  a: \"one\n  two\"\n", json!("one two")),
            ("tags:\n  a: \"x\"# comment", json!("x")),
            ("tags:\n  a: |\n    no end of line", json!("no end of line\n")),
        ] {
            assert_eq!(read(text).expect(text)["tags"]["a"], expected);
        }
    }

    proptest::proptest! {
        #[test]
        fn no_text_causes_a_panic(text in "[a!&*|>%#,:'\"\\[\\]{} \t\n\\\\é-]{0,24}") {
            let _ = read(&text);
        }
    }
}
