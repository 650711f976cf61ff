//! Says why a file is no valid configuration, and what its writer probably meant.

use pgcm_system::printable::invisible;
use toml::Table;

use crate::config::{Config, source::line_at};

/// The line, and what was expected there. `error` itself prints several lines, and errors of pgcm have one.
pub(super) fn explain(text: &str, error: &toml::de::Error) -> String {
    let Some(place) = error.span() else { return error.message().to_owned() };
    // What is missing at the end of the file is missing in its last line.
    let line = line_at(text, place.start.min(text.len().saturating_sub(1)));
    let mut reason = format!("line {line}: {}", error.message());
    // Without its closing quote, a string contains the end of the array.
    let is_open = |line: &str| line.matches('"').count() % 2 == 1;
    if error.message().contains("array")
        && let Some(index) = text.lines().position(is_open)
    {
        reason.push_str(&format!("; is a quote missing in line {}?", index + 1));
    }
    let text = text.lines().nth(line - 1).unwrap_or_default();
    reason.extend(cause(error.message(), text).map(|cause| format!("; {cause}")));
    reason
}

/// What is wrong with the `line` about which the parser has this `message`. It never quotes a value.
fn cause(message: &str, line: &str) -> Option<String> {
    let code = line.split('#').next().unwrap_or(line).trim_matches([' ', '\t']);
    let key = code.split('=').next().unwrap_or(code).trim();
    if let Some(name) = code.chars().find_map(invisible) {
        Some(format!("the line has {name}; type it again"))
    } else if code.contains(['\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}', '\u{201e}']) {
        Some("the line has curly quotes; write \" instead".to_owned())
    } else if message.starts_with("duplicate key") {
        Some(format!("{key} is in the file twice; merge them"))
    } else if message.contains("expected a sequence") && code.starts_with('[') {
        Some(format!("write [{key}], with two brackets, once for each entry"))
    } else {
        place_of(message.strip_prefix("unknown field `")?.split_once('`')?.0)
    }
}

/// Where a `key` belongs that is unknown where it stands.
fn place_of(key: &str) -> Option<String> {
    let all = Table::try_from(Config::default()).ok()?;
    if all.get(key).is_some_and(|value| value.is_str()) {
        return Some(format!("{key} belongs in the first line of the file, above all sections"));
    }
    let has_it = |(_, section): &(&String, &toml::Value)| section.get(key).is_some();
    let sections: Vec<String> =
        all.iter().filter(has_it).map(|(name, _)| format!("[{name}]")).collect();
    (!sections.is_empty()).then(|| format!("{key} is a key of {}", sections.join(" and ")))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use pgcm_testing::Says;

    use crate::config::load::parse;

    #[test]
    fn the_cause_is_named_if_the_parser_only_sees_its_effect() {
        for (text, words) in [
            ("[etcd]\n[node]\n[etcd]\n", "line 3: duplicate key; [etcd] is in the file twice"),
            ("[node]\nname = \"a\"\nname = \"b\"\n", "; name is in the file twice"),
            ("[proxy.templates]\nsource = \"/a\"\n", "write [[proxy.templates]]"),
            ("[node]\nname = \u{201c}pg01\u{201d}\n", "curly quotes"),
            ("[node]\nname =\u{a0}\"pg01\"\n", "a no-break space (U+00A0)"),
            ("[node]\nmanager = \"patroni\"\n", "manager belongs in the first line"),
            (
                "[node]\nnamespace = \"/a\"\n",
                "namespace is a key of [consul] and [etcd] and [kubernetes]",
            ),
        ] {
            let error =
                parse(Path::new("config.toml"), Some(text), &[]).expect_err(text).to_string();
            assert!(error.says(words), "{error}");
        }
    }
}
