//! Reads YAML as Patroni does: with anchors and merges, and the last of two equal keys. All values stay text, so that a
//! password such as 12e45 is no number.

use std::collections::HashMap;

use serde_json::{Map, Value};
use yaml_rust2::{
    ScanError,
    parser::{Event, Parser},
    scanner::TScalarStyle,
};

/// The first document in `text`. An error names the line, but does not quote it.
pub(super) fn read(text: &str) -> Result<Value, ScanError> {
    let (mut parser, mut anchors) = (Parser::new_from_str(text), HashMap::new());
    // The lists and maps that have begun: their anchors, whether they are maps, and their items.
    let mut open: Vec<(usize, bool, Vec<Value>)> = Vec::new();
    loop {
        let (anchor, value) = match parser.next_token()?.0 {
            Event::StreamEnd => return Ok(Value::Null),
            Event::Scalar(text, TScalarStyle::Plain, anchor, _)
                if ["", "~", "null", "Null", "NULL"].contains(&text.as_str()) =>
            {
                (anchor, Value::Null)
            }
            Event::Scalar(text, _, anchor, _) => (anchor, Value::String(text)),
            Event::Alias(anchor) => (0, anchors.get(&anchor).cloned().unwrap_or_default()),
            Event::SequenceEnd | Event::MappingEnd => match open.pop().unwrap_or_default() {
                (anchor, true, items) => (anchor, map(&items)),
                (anchor, false, items) => (anchor, Value::Array(items)),
            },
            event => {
                if let Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) = event {
                    open.push((anchor, matches!(event, Event::MappingStart(..)), Vec::new()));
                }
                continue;
            }
        };
        if anchor != 0 {
            anchors.insert(anchor, value.clone());
        }
        match open.last_mut() {
            Some((_, _, items)) => items.push(value),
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
}
