//! Marks the files that pgcm writes for PgBouncer, and keeps what somebody has made of them.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pgcm_system::{
    error::chain,
    files::{self, FileError, Owner},
    printable::one_line,
};
use slog::{Logger, warn};

use crate::config::source::sha256;

const BEGIN: &str = "; pgcm writes this file, and undoes each edit. Edit ";

/// A short checksum.
fn checksum(text: &str) -> String {
    sha256(text)[..12].to_owned()
}

/// The `text` below a line that names its `template`. That line has a checksum, which shows an edit also after a restart.
pub(super) fn marked(template: &Path, text: &str) -> String {
    let template = template.display().to_string();
    format!("{BEGIN}{} instead. [{}]\n{text}", one_line(&template), checksum(text))
}

/// Whether pgcm has written the `text` of a file.
pub fn is_marked(text: &str) -> bool {
    text.starts_with(BEGIN)
}

/// Whether `found` has a mark, and then whether the rest is as pgcm wrote it.
fn is_intact(found: &str) -> Option<bool> {
    let Some((mark, text)) = found.strip_prefix(BEGIN).and_then(|rest| rest.split_once('\n'))
    else {
        return found.contains(BEGIN).then_some(false);
    };
    Some(mark.ends_with(&format!("[{}]", checksum(text))))
}

/// Whether somebody has changed a file into `found`. `written` is its text when pgcm last wrote it, if pgcm remembers that.
pub fn is_edit(found: &[u8], written: Option<&str>) -> bool {
    let is_intact = || is_intact(&String::from_utf8_lossy(found));
    match written {
        Some(written) => found != written.as_bytes() && is_intact() != Some(true),
        None => is_intact() == Some(false),
    }
}

/// Writes `found` next to `target`, with its permissions. Equal edits share a copy, so a program that writes the file again
/// and again does not fill the disk.
fn save(target: &Path, found: &[u8]) -> Result<PathBuf, FileError> {
    let copy =
        files::beside(target, &format!(".pgcm-edit-{}", checksum(&String::from_utf8_lossy(found))));
    let mode = fs::metadata(target).ok().map(|it| it.permissions());
    files::replace_with_mode(&copy, found, Owner::Writer, mode).map(|()| copy)
}

/// Saves and logs an edit of `target`, which is about to be undone. Returns the copy.
pub(super) fn report(target: &Path, found: &[u8], log: &Logger) -> Option<PathBuf> {
    let saved = save(target, found);
    // A file that names an old primary is worse than a lost edit.
    warn!(log, "somebody has edited a file that pgcm writes; pgcm undoes that, so edit its template";
        "event" => "proxy.file.edit", "file" => %target.display(),
        "copy" => saved.as_ref().ok().map(|copy| copy.display().to_string()),
        "error" => saved.as_ref().err().map(|error| chain(error).to_string()));
    saved.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_is_found_also_after_a_restart() {
        let written = marked(Path::new("/etc/t"), "a = 1\n");
        let for_old_primary = marked(Path::new("/etc/t"), "a = 0\n");
        for (found, remembered, after_restart) in [
            (written.clone(), false, false),
            (for_old_primary, false, false),
            (format!("{written}b = 2\n"), true, true),
            (format!("b = 2\n{written}"), true, true),
            ("a = 2\n".to_owned(), true, false),
        ] {
            let verdicts = [Some(&*written), None].map(|it| is_edit(found.as_bytes(), it));
            assert_eq!(verdicts, [remembered, after_restart], "{found}");
        }
    }
}
