//! What `pg_upgrade` has to say about a failure. It prints only the names of the files that have it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pgcm_system::files;

/// So many lines of each file are quoted.
const LINES: usize = 10;

/// The objects and the errors that `pg_upgrade` has written to files when it ran in the directory `work`.
pub(super) fn errors(work: &Path) -> Option<String> {
    let entries = |directory: &PathBuf| {
        Vec::from_iter(fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path()))
    };
    // From Postgres 15 on, each run has a directory of its own.
    let runs = entries(&work.join("new/pg_upgrade_output.d"));
    let places = runs.iter().flat_map(|it| [it.clone(), it.join("log")]).chain([work.to_owned()]);
    let found = places.flat_map(|it| entries(&it)).filter_map(|path| {
        let name = path.file_name()?.to_str()?;
        let is_wanted = name.ends_with(".txt")
            || name.starts_with("pg_upgrade_dump_") && name.ends_with(".log");
        summary(name, &files::read_commented(is_wanted.then_some(&path)?).ok()?)
    });
    found.reduce(|all, one| format!("{all}; {one}"))
}

/// The list in a file of findings, or the first error in the log of a restore. The statement is left out, because that of a
/// user mapping has a password.
fn summary(name: &str, text: &str) -> Option<String> {
    if let Some(subject) = name.strip_suffix(".txt") {
        let lines = Vec::from_iter(text.lines().map(str::trim).take(LINES));
        return Some(format!(
            "pg_upgrade reports {}: {}",
            subject.replace('_', " "),
            lines.join(" ")
        ));
    }
    let (before, error) = text.split_once("ERROR:  ")?;
    let last = |words| before.lines().rev().find_map(|it| Some(it.split_once(words)?.1));
    let (object, error) =
        (last("pg_restore: creating ").unwrap_or("an object"), error.lines().next()?);
    let database = last("connecting to new database ")
        .map(|it| format!(" in database {it}"))
        .unwrap_or_default();
    Some(format!("pg_upgrade cannot create {object}{database}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_restore_names_the_object_and_not_its_statement() {
        let log = "pg_restore: connecting to new database \"app\"\npg_restore: creating VIEW \"public.counts\"\n\
                   pg_restore: error: could not execute query: ERROR:  column x does not exist\nCommand was: secret";
        let expected = "pg_upgrade cannot create VIEW \"public.counts\" in database \"app\": column x does not exist";
        assert_eq!(summary("pg_upgrade_dump_5.log", log).unwrap(), expected);
        assert_eq!(summary("pg_upgrade_dump_1.log", "pg_restore: creating TABLE"), None);
        let found = summary("tables_using_aclitem.txt", "In database: app\n  public.t.c\n");
        assert_eq!(
            found.unwrap(),
            "pg_upgrade reports tables using aclitem: In database: app public.t.c"
        );
    }
}
