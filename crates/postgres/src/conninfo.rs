//! Connection strings of libpq: `key=value` pairs, quoted if necessary.

/// Quotes a value for libpq if it needs quotes.
pub fn quoted(value: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._:/-".contains(c);
    if !value.is_empty() && value.chars().all(plain) {
        return value.to_owned();
    }
    format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'"))
}

/// The pairs of a connection string. `None` if it is malformed, or a URI.
pub fn pairs(text: &str) -> Option<Vec<(String, String)>> {
    let mut rest = text.trim_start();
    let mut found = Vec::new();
    while !rest.is_empty() {
        let (key, after) = rest.split_once('=')?;
        let key = key.trim();
        if key.is_empty() || !key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return None;
        }
        let (value, after) = value(after.trim_start())?;
        found.push((key.to_owned(), value));
        rest = after.trim_start();
    }
    Some(found)
}

fn value(text: &str) -> Option<(String, &str)> {
    let inner = text.strip_prefix('\'');
    let mut chars = inner.unwrap_or(text).char_indices();
    let body = inner.unwrap_or(text);
    let mut value = String::new();
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => value.push(chars.next()?.1),
            '\'' if inner.is_some() => return Some((value, &body[at + 1..])),
            c if inner.is_none() && c.is_whitespace() => return Some((value, &body[at..])),
            c => value.push(c),
        }
    }
    // A value without quotes may end with the text. A quoted value may not.
    inner.is_none().then_some((value, ""))
}

/// The value of `key` in a connection string.
pub fn get(text: &str, key: &str) -> Option<String> {
    pairs(text)?.into_iter().rev().find(|(name, _)| name == key).map(|(_, value)| value)
}

/// The host and the address of each server in a connection string, in the order in which libpq tries them. Without
/// `hostaddr`, both are the same.
pub fn servers(text: &str) -> Vec<(String, String)> {
    let list = |key| get(text, key).filter(|list| !list.is_empty());
    let Some(addresses) = list("hostaddr").or_else(|| list("host")) else { return Vec::new() };
    let hosts = list("host").unwrap_or_else(|| addresses.clone());
    let servers = hosts.split(',').zip(addresses.split(','));
    servers.map(|(host, address)| (host.to_owned(), address.to_owned())).collect()
}

/// Whether the value of `key` is a password, or stands for one.
pub fn is_secret(key: &str) -> bool {
    key.ends_with("password") || key.ends_with("_secret") || key.starts_with("scram_")
}

/// The connection string without passwords, for messages and for arguments of programs. Other users can read those.
pub fn without_passwords(text: &str) -> String {
    let pairs = pairs(text).unwrap_or_default().into_iter();
    joined(pairs.filter(|(key, _)| !is_secret(key)))
}

/// The connection string with these `pairs`.
pub fn joined(pairs: impl IntoIterator<Item = (String, String)>) -> String {
    let pairs = pairs.into_iter().map(|(key, value)| format!("{key}={}", quoted(&value)));
    pairs.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_password_of_a_uri_is_not_taken_for_part_of_a_key() {
        let uri = "postgresql://replicator:secret@pg01/?sslmode=require";
        assert_eq!(pairs(uri), None);
        assert_eq!(without_passwords(uri), "");
    }

    proptest! {
        #[test]
        fn any_value_survives_quoting(first in "\\PC*", second in "\\PC*") {
            let text = format!("a={} b={}", quoted(&first), quoted(&second));
            let expected = vec![("a".to_owned(), first), ("b".to_owned(), second)];
            prop_assert_eq!(pairs(&text), Some(expected));
        }
    }

    #[test]
    fn passwords_are_left_out_and_nothing_else() {
        let text = "host=::1 password='a b' application_name='it''s' sslpassword=c sslmode=require";
        let text = text.replace("it''s", r"it\'s");
        let shown = r"host=::1 application_name='it\'s' sslmode=require";
        assert_eq!(without_passwords(&text), shown);
    }

    #[test]
    fn spaces_around_the_equals_sign_are_read() {
        assert_eq!(get("host = 'a b'  port=5432", "port").as_deref(), Some("5432"));
        assert_eq!(pairs("host='open"), None);
        assert_eq!(pairs("no pairs here"), None);
    }
}
