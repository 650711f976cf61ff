//! Configuration files: `default.toml` as the release shipped it, and `changed.toml` with another value for each key.

use std::{fs, path::Path};

use pgcm::config::load::load;
use serde_json::Value;

use crate::{
    json::{leaves, lost},
    release::{Release, assert_kept},
};

/// Settings that arrive under a new name.
const RENAMED: [(&str, &str, &str); 1] = [("failover", "pacemaker-timeout", "move-timeout")];

fn written(release: &Release, file: &str) -> Value {
    toml::from_str(&release.read(file)).expect("TOML")
}

/// The settings of `wanted` that pgcm does not have after it has read the file at `path`.
fn not_arrived(path: &Path, wanted: &Value) -> Vec<String> {
    match load(path) {
        Ok(config) => {
            let mut read = serde_json::to_value(config).expect("plain values");
            for (section, old, new) in RENAMED {
                read[section][old] = read[section][new].clone();
            }
            let lost = lost(wanted, &read);
            lost.iter().map(|setting| setting.trim_start_matches('.').to_owned()).collect()
        }
        Err(error) => vec![error.to_string()],
    }
}

#[test]
fn every_setting_arrives() {
    assert_kept("changed.toml", |release| {
        let (default, changed) =
            (written(release, "default.toml"), written(release, "changed.toml"));
        let all = leaves(&changed);
        for (key, value) in leaves(&default) {
            let is_changed = |(path, other): &(String, &Value)| {
                path.trim_end_matches("[]") == key.trim_end_matches("[]") && *other != value
            };
            assert!(all.iter().any(is_changed), "changed.toml does not change {key}");
        }
        not_arrived(&release.0.join("changed.toml"), &changed)
    });
}

#[test]
fn the_shipped_file_is_valid_and_still_has_the_defaults() {
    let empty = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&empty, "").expect("writable");
    assert_kept("default.toml", |release| {
        let default = written(release, "default.toml");
        let mut broken = not_arrived(&release.0.join("default.toml"), &default);
        broken.extend(not_arrived(empty.path(), &default));
        broken
    });
}
