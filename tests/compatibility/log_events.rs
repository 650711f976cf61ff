//! The `event` of each line in the log, and its other keys. Most need a fault to happen, so this reads the source.

use std::{collections::BTreeSet, path::Path};

use crate::release::{assert_listed, entries, read, root};

/// The source of the programs below `dir`, without tests and comments.
fn source(dir: &Path) -> String {
    let mut text = String::new();
    for path in entries(dir) {
        let name = path.file_name().expect("a name").to_string_lossy();
        if name == "tests" || name.ends_with("tests.rs") {
            continue;
        }
        if path.is_dir() {
            text.push_str(&source(&path));
        } else if name.ends_with(".rs") {
            let all = read(&path);
            let lines = all.lines().take_while(|line| !line.ends_with("mod tests {"));
            text.extend(lines.filter(|line| !line.trim_start().starts_with("//")));
        }
    }
    text
}

/// `text` up to the parenthesis that ends the call in which it begins.
fn rest_of_call(text: &str) -> &str {
    let mut depth = 0;
    let end = text.find(|it| {
        depth += i32::from(it == '(') - i32::from(it == ')');
        depth < 0
    });
    &text[..end.expect("a call")]
}

#[test]
fn every_event_is_still_logged_with_its_keys() {
    let source = ["src", "crates", "resource-agents"].map(|dir| source(&root().join(dir))).concat();
    let mut today = BTreeSet::new();
    for call in source.split("\"event\" => \"").skip(1) {
        let (event, rest) = call.split_once('"').expect("a name");
        today.insert(event.to_owned());
        let before_arrows = rest_of_call(rest).rsplit("\" =>").skip(1);
        let keys = before_arrows.filter_map(|text| text.rsplit('"').next());
        today.extend(keys.map(|key| format!("{event} {key}")));
    }
    // The proxy has a table of the events with which its problems begin and end.
    let table = source.split("Part::Etcd => (").nth(1).expect("the table");
    let table = table.split("#[derive").next().unwrap_or_default();
    today.extend(table.split('"').skip(1).step_by(2).map(str::to_owned));
    assert_listed("log-events.txt", &today);
}
