//! Whether the target has the extensions and libraries that queries need. No IO.

use crate::{
    model::{Check, Finding},
    rpc::agent::Agent,
};

/// Libraries that only administrators notice.
const FOR_ADMINISTRATORS: [&str; 5] =
    ["auth_delay", "auto_explain", "passwordcheck", "pg_prewarm", "pg_stat_statements"];

/// Files that databases use, and that the target lacks.
pub(crate) fn missing_files(node: &str, missing: &[String]) -> Option<Finding> {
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
    let lacking =
        old.inventory.extension_files.iter().filter(|it| !there.is_empty() && !there.contains(it));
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
