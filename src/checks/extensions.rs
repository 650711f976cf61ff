//! Whether the target has the extensions and libraries that queries need. No IO.

use std::collections::BTreeMap;

use crate::{
    model::{Check, Finding},
    rpc::agent::Agent,
};

/// Libraries that only administrators notice.
const FOR_ADMINISTRATORS: [&str; 5] =
    ["auth_delay", "auto_explain", "passwordcheck", "pg_prewarm", "pg_stat_statements"];

/// Files that the target lacks, each with one of the databases that use it.
pub(crate) fn missing_files(node: &str, missing: &BTreeMap<String, String>) -> Option<Finding> {
    let missing = Vec::from_iter(
        missing.iter().map(|(file, name)| format!("{file} (first seen in database {name})")),
    );
    let words = format!(
        "databases use extensions whose files are missing or too old on {node}, so queries would fail there: {}",
        missing.join(", ")
    );
    let remedy = "install the same packages as on the primary; if they are missing there too, nothing gets worse: continue \
         with --override extensions";
    (!missing.is_empty()).then(|| Check::Extensions.refuse(words, remedy))
}

/// With many databases, the target knows only which extensions they used some minutes ago. That is enough if it has all files.
pub(super) fn only_on_primary(old: &Agent, new: &Agent) -> Option<Finding> {
    let there = &new.inventory.extension_files;
    let lacking = old
        .inventory
        .extension_files
        .iter()
        .filter(|it| !there.is_empty() && !there.iter().any(|file| serves_for(file, it)));
    let lacking = Vec::from_iter(lacking.take(5).map(String::as_str));
    let words = format!(
        "whether one of the many databases has just begun to use an extension that {} lacks, such as {}: install the same \
         packages as on {}",
        new.host,
        lacking.join(", "),
        old.host
    );
    (!lacking.is_empty()).then(|| Finding::unchecked(words).on(&new.host))
}

/// Whether a `file` is the `wanted` one or a newer one. Each is a library, or an extension and its version.
fn serves_for(file: &str, wanted: &str) -> bool {
    let parts = |text: &str| {
        let (name, version) = text.rsplit_once(' ').unwrap_or((text, ""));
        let numbers =
            version.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse().ok());
        (name.to_owned(), numbers.collect::<Vec<u64>>())
    };
    let ((name, version), (wanted, least)) = (parts(file), parts(wanted));
    name == wanted && version >= least
}

/// Checks that the `new` primary preloads the libraries of the `old` one. Queries that need another one fail.
pub(super) fn preloaded(old: &Agent, new: &Agent) -> Option<Finding> {
    let there = libraries(new.inventory.preloaded_libraries.as_deref()?);
    let mut missing = libraries(old.inventory.preloaded_libraries.as_deref()?);
    missing.retain(|library| !there.contains(library));
    let is_noticed = missing.iter().any(|library| !FOR_ADMINISTRATORS.contains(library));
    let (target, harm) = (&new.host, if is_noticed { ", so queries could fail there" } else { "" });
    let words = format!("shared_preload_libraries on {target} lacks {}{harm}", missing.join(", "));
    let remedy = format!("add what is missing, and restart Postgres on {target}");
    (!missing.is_empty()).then(|| Check::Extensions.refuse_if(is_noticed, words, remedy).on(target))
}

/// The libraries in the value of `shared_preload_libraries`.
fn libraries(setting: &str) -> Vec<&str> {
    let libraries = setting.split(',').map(|library| library.trim_matches([' ', '"']));
    let libraries = libraries.map(|library| library.trim_start_matches("$libdir/"));
    libraries.filter(|library| !library.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_extension_serves_for_an_older_one() {
        for (file, wanted, serves) in [
            ("postgis 3.4.10", "postgis 3.4.2", true),
            ("postgis 3.4.1", "postgis 3.4.2", false),
            ("postgis_raster 3.5", "postgis 3.4", false),
            ("postgis-3.so", "postgis-3.so", true),
            ("timescaledb-2.18.so", "timescaledb-2.17.so", false),
        ] {
            assert_eq!(serves_for(file, wanted), serves, "{file} {wanted}");
        }
    }
}
