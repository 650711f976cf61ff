//! Marks the files that pgcm writes for PgBouncer, and notices what somebody has made of them.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use nix::unistd::geteuid;
use pgcm_system::{
    error::chain,
    files::{self, FileError, Owner},
    printable::one_line,
};
use slog::{Logger, info, warn};

use crate::{
    agent::proxy::{
        adoption::{Adoption, adopt, combined},
        context::Context,
        render::Template,
    },
    config::source::sha256,
};

const BEGIN: &str = "; pgcm writes this file";

/// The first 12 digits of the SHA-256 of `text`.
fn checksum(text: &str) -> String {
    sha256(text)[..12].to_owned()
}

/// The `text` below a line that names its `template`. That line has a checksum, which shows an edit also after a restart.
pub(super) fn marked(template: &Path, text: &str) -> String {
    let template = template.display().to_string();
    format!(
        "{BEGIN} from {}, so better edit that. [{}]\n{text}",
        one_line(&template),
        checksum(text)
    )
}

/// Whether pgcm has written this line, or the file that begins with it.
pub fn is_marked(text: &str) -> bool {
    text.starts_with(BEGIN)
}

/// Whether the file text `found` still fits the checksum in pgcm's first line. `None` without such a line.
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

/// How long an edit stays in a template that the login test does not pass yet. The primary may be away.
const UNJUDGED_LIMIT: Duration = Duration::from_secs(60);

/// Tracks what others change in one rendered file, and carries those edits over to its template.
#[derive(Debug, Clone, Default)]
pub(super) struct Edits {
    /// The file's text when pgcm last wrote it. Empty if only an earlier process knew it.
    pub written: Option<String>,
    /// The hosts and ports at which databases were before pgcm came: `proxy.former-places`.
    pub former_places: Vec<String>,
    last: Option<Adopted>,
}

/// An edit of a rendered file that was carried over to its template, with the template's new text.
#[derive(Debug, Clone)]
struct Adopted {
    template: String,
    edit: Vec<u8>,
    at: Instant,
}

impl Edits {
    /// If the file text `found` is an edit, carries it over to the `template`, whose last accepted text is `good`.
    /// Returns the path of a saved copy if the template has not got the whole edit.
    pub(super) fn take(
        &mut self,
        (template, good): (&Template, &str),
        context: &Context,
        found: Vec<u8>,
        log: &Logger,
    ) -> Option<PathBuf> {
        if !is_edit(&found, self.written.as_deref()) {
            return None;
        }
        let adoption = self.adopt((template, good), context, &found, log);
        let is_whole = adoption.as_ref().is_some_and(|it| !it.is_partial);
        let copy = (!is_whole).then(|| report(&template.target, &found, log)).flatten();
        if let Some(Adoption { template, .. }) = adoption {
            self.last = Some(Adopted { template, edit: found, at: Instant::now() });
        }
        copy
    }

    /// Saves a copy if what was `found` in a file that PgBouncer does not read is an edit, which pgcm is about to
    /// overwrite.
    pub(super) fn undo(&self, target: &Path, found: &[u8], log: &Logger) -> Option<PathBuf> {
        let written = self.written.as_deref().filter(|it| !it.is_empty());
        is_edit(found, written).then(|| report(target, found, log)).flatten()
    }

    /// Writes the edit that was `found` in the rendered file into its `template`. `None` if that is not possible.
    fn adopt(
        &self,
        (template, good): (&Template, &str),
        context: &Context,
        found: &[u8],
        log: &Logger,
    ) -> Option<Adoption> {
        let (mode, text) =
            (shared_mode(template)?, files::without_mark(str::from_utf8(found).ok()?));
        // Otherwise the operator has changed the template too.
        let is_ours = |it: &String| it == good || self.has_made(it);
        let on_disk = template.read().ok().filter(is_ours)?;
        let mut adoption = adopt(good, context, &self.former_places, text)?;
        if on_disk != good && text.contains(BEGIN) {
            // The file lacks the last edit for as long as that is tested.
            adoption.template = combined(good, &on_disk, &adoption.template);
        }
        if adoption.template != on_disk {
            files::replace_with_mode(&template.source, &adoption.template, Owner::Kept, Some(mode))
                .ok()?;
            info!(log, "somebody has edited a file that pgcm writes; its template has the change now";
                "event" => "proxy.file.adopt", "file" => %template.target.display());
        }
        Some(adoption)
    }

    /// Whether this text of the `template` is the result of the last edit of its rendered file.
    pub(super) fn has_made(&self, template: &str) -> bool {
        self.last.as_ref().is_some_and(|last| last.template == template)
    }

    /// Whether an edit was carried over to the template, but is not yet in `good`, its last accepted text.
    pub(super) fn is_pending(&mut self, good: &str) -> bool {
        self.last.take_if(|it| it.template == good);
        self.last.is_some()
    }

    /// Restores the last `good` text of the `template`, if the `refused` text came from an edit of its rendered file.
    /// Returns the path of a saved copy of that edit.
    pub(super) fn take_back(
        &mut self,
        (template, good): (&Template, &str),
        (refused, is_final): (&str, bool),
        log: &Logger,
    ) -> Option<PathBuf> {
        let is_it = |it: &mut Adopted| {
            it.template == refused && (is_final || it.at.elapsed() >= UNJUDGED_LIMIT)
        };
        let Adopted { edit, .. } = self.last.take_if(is_it).filter(|_| refused != good)?;
        files::replace(&template.source, good, Owner::Kept).ok()?;
        report(&template.target, &edit, log)
    }
}

/// A mode for the `template` that shows nobody a password of its file. `None` unless both are plain files of this user, so an
/// edit gives nobody a right.
fn shared_mode(template: &Template) -> Option<Permissions> {
    let own = |path| {
        fs::symlink_metadata(path).ok().filter(|it| it.is_file() && it.uid() == geteuid().as_raw())
    };
    let (source, target) = (own(&template.source)?, own(&template.target)?);
    let classes = if source.gid() == target.gid() { 0o777 } else { 0o707 };
    Some(Permissions::from_mode(source.mode() & target.mode() & classes))
}

/// Writes `found` next to `target`, with its permissions. Equal edits share a copy, so a program that writes the file again
/// and again does not fill the disk.
fn save(target: &Path, found: &[u8]) -> Result<PathBuf, FileError> {
    let copy =
        files::beside(target, &format!(".pgcm-edit-{}", checksum(&String::from_utf8_lossy(found))));
    let mode = fs::metadata(target).ok().map(|it| it.permissions());
    files::replace_with_mode(&copy, found, Owner::Writer, mode).map(|()| copy)
}

/// Saves and logs an edit of `target` that pgcm is about to overwrite. Returns the path of the copy.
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
