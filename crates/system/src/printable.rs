//! Makes text from outside safe to print on a terminal and to write to a log.
//!
//! Text from other machines, Postgres, PgBouncer and Pacemaker can contain anything: escape sequences for the
//! terminal, line breaks that fake a log line, or marks that reverse the order of letters. We show these characters
//! as JSON does: `\n`, `\u001b`. JSON that passes through here therefore keeps its meaning.

use std::{borrow::Cow, fmt::Write as _};

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Makes `text` safe for a terminal. Line breaks and tabs are kept.
pub fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, |letter| is_unseen(letter) && !matches!(letter, '\n' | '\t'))
}

/// Makes `text` safe to use within one line.
pub fn one_line(text: &str) -> Cow<'_, str> {
    escaped(text, is_unseen)
}

/// The first `names`, at `most` so many, and the number of the others.
pub fn first_names(names: &[impl AsRef<str>], most: usize) -> String {
    let shown = Vec::from_iter(names.iter().take(most).map(AsRef::as_ref)).join(", ");
    if names.len() > most { format!("{shown} and {} more", names.len() - most) } else { shown }
}

/// Reads JSON from another machine. Every string in it becomes safe to use within one line.
///
/// # Errors
/// If the text is not JSON, or does not describe a `T`.
pub fn from_json<T: DeserializeOwned>(json: &str) -> Result<T, serde_json::Error> {
    serde_json::from_str(json).and_then(from_value)
}

/// The same for JSON that is parsed already.
pub fn from_value<T: DeserializeOwned>(mut value: Value) -> Result<T, serde_json::Error> {
    escape_texts(&mut value);
    serde_json::from_value(value)
}

fn escape_texts(value: &mut Value) {
    match value {
        Value::String(text) => {
            if let Cow::Owned(shown) = one_line(text) {
                *text = shown;
            }
        }
        Value::Array(items) => items.iter_mut().for_each(escape_texts),
        Value::Object(fields) => fields.values_mut().for_each(escape_texts),
        _ => {}
    }
}

fn escaped(text: &str, is_bad: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_bad) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len() + 16);
    for letter in text.chars() {
        match letter {
            _ if !is_bad(letter) => shown.push(letter),
            '\n' => shown.push_str("\\n"),
            '\r' => shown.push_str("\\r"),
            '\t' => shown.push_str("\\t"),
            _ => {
                for unit in letter.encode_utf16(&mut [0; 2]) {
                    let _ = write!(shown, "\\u{unit:04x}");
                }
            }
        }
    }
    Cow::Owned(shown)
}

/// Whether `letter` is a control character or an invisible one.
fn is_unseen(letter: char) -> bool {
    letter.is_control()
        || matches!(letter,
            // Invisible characters, and characters that change the direction of the text.
            '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}'
            // Some programs treat these as line breaks.
            | '\u{2028}' | '\u{2029}'
            // Invisible copies of the ASCII characters.
            | '\u{e0000}'..='\u{e007f}')
}

/// The name of a character that looks like a space or like nothing, and is neither. They come with text that is pasted.
pub fn invisible(character: char) -> Option<String> {
    let what = match character {
        '\u{a0}' | '\u{202f}' => "a no-break space",
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => "an invisible character",
        _ if character.is_whitespace() && !character.is_ascii() => "an unusual space",
        _ => return None,
    };
    Some(format!("{what} (U+{:04X})", u32::from(character)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_terminal_would_obey_is_shown_instead() {
        for (text, shown) in [
            ("\u{1b}[2J\u{1b}]0;x\u{7}", "\\u001b[2J\\u001b]0;x\\u0007"),
            ("all is well\rno", "all is well\\rno"),
            ("\u{9b}2J\u{7f}\0", "\\u009b2J\\u007f\\u0000"),
            ("rm \u{202e}gpj.x\u{2066}", "rm \\u202egpj.x\\u2066"),
            ("a\u{2028}b\u{200b}c\u{feff}", "a\\u2028b\\u200bc\\ufeff"),
            ("\u{e0041}", "\\udb40\\udc41"),
        ] {
            assert_eq!(printable(text), shown);
            assert_eq!(one_line(text), shown);
        }
    }

    #[test]
    fn letters_of_all_languages_pass_and_line_breaks_only_where_lines_are_printed() {
        let text = "Zürich 東京 שלום \u{1f418} | \"a\\b\"";
        assert!(matches!(printable(text), Cow::Borrowed(same) if same == text));
        assert!(matches!(one_line(text), Cow::Borrowed(same) if same == text));
        assert_eq!(printable("a\n\tb"), "a\n\tb");
        assert_eq!(one_line("a\n\tb"), "a\\n\\tb");
    }

    #[test]
    fn texts_in_json_from_elsewhere_cannot_forge_a_line() {
        let read: Vec<Vec<String>> = from_json(r#"[["a\nb", "\u001b[2J"]]"#).expect("JSON");
        assert_eq!(read, [["a\\nb", "\\u001b[2J"]]);
        assert!(from_json::<u8>("\"x\"").is_err());
    }

    #[test]
    fn json_stays_the_same_json() {
        let value = "\u{1b}[31m\u{7f}\u{9b}\u{202e}\u{e0041}\n".to_owned();
        let json = serde_json::to_string(&value).expect("JSON");
        assert!(json.contains('\u{202e}'), "serde_json does not escape it: {json}");
        let passed = printable(&json);
        assert!(!passed.chars().any(is_unseen), "{passed}");
        assert_eq!(serde_json::from_str::<String>(&passed).expect("JSON"), value);
    }
}
