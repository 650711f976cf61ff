//! Reads `pgcm.conf`, the file in the data directory with the settings that the resource agent controls.

/// The value of the setting `name` in the `text` of that file.
pub fn value(text: &str, name: &str) -> Option<String> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = '"));
    let inner = line?.strip_suffix('\'')?;
    Some(inner.replace("''", "'").replace("\\\\", "\\"))
}
