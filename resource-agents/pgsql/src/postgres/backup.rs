//! Recognises base backups that are complete, incomplete, or without their label.

/// How the backup was made, according to `backup_label`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    /// `pg_basebackup`, or another tool that uses the non-exclusive functions.
    Streamed,
    /// `pg_rewind`, which writes the label after it has copied all files.
    Rewind,
    /// The exclusive functions of Postgres 14 and older. They also put the label into the primary's own directory,
    /// where it stays if the primary crashes.
    Exclusive,
}

impl Method {
    /// Reads the text of `backup_label`. Unknown methods count as streamed.
    pub(crate) fn of_label(text: &str) -> Self {
        let said = text.lines().find_map(|line| line.strip_prefix("BACKUP METHOD: "));
        match said.map(str::trim) {
            Some("pg_rewind") => Self::Rewind,
            Some("pg_start_backup") => Self::Exclusive,
            _ => Self::Streamed,
        }
    }
}

/// The backup files in the data directory of a stopped server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Files {
    /// `backup_label`. The first start renames it.
    pub(crate) label: Option<Method>,
    /// `backup_label.old`, the new name after that start.
    pub(crate) old_label: bool,
    /// `backup_manifest`. `pg_basebackup` gives it this name when everything else is written.
    pub(crate) manifest: bool,
    /// `backup_manifest.tmp`, the name until then.
    pub(crate) unfinished_manifest: bool,
    /// `global/pg_control`, the last file that a base backup sends.
    pub(crate) control: bool,
    /// The control file is older than the manifest, so no server has run here since the backup.
    pub(crate) never_ran: bool,
}

/// Why a server cannot start with these files. `None` if it can.
pub(crate) fn unusable(files: Files) -> Option<&'static str> {
    match files {
        Files { control: false, label: Some(_), .. } => {
            Some("a half-finished base backup: global/pg_control, which is copied last, is missing")
        }
        Files { control: false, .. } => Some("incomplete: global/pg_control is missing"),
        Files {
            label: Some(Method::Streamed), manifest: false, unfinished_manifest: true, ..
        } => Some("a half-finished base backup: pg_basebackup did not finish"),
        // Without its label, a backup would start from the wrong checkpoint and be inconsistent.
        Files { label: None, old_label: false, manifest: true, never_ran: true, .. } => {
            Some("a base backup whose backup_label was removed")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STARTED: Files = Files {
        label: None,
        old_label: true,
        manifest: true,
        unfinished_manifest: false,
        control: true,
        never_ran: false,
    };

    #[test]
    fn half_a_backup_is_told_from_a_whole_one() {
        let fresh =
            Files { label: Some(Method::Streamed), old_label: false, never_ran: true, ..STARTED };
        let by_other_tools = Files { manifest: false, never_ran: false, ..fresh };
        for (name, files, expected) in [
            ("in use", STARTED, None),
            ("made by initdb", Files { old_label: false, manifest: false, ..STARTED }, None),
            ("fresh", fresh, None),
            ("restored by another tool", by_other_tools, None),
            ("killed early", Files { control: false, manifest: false, ..fresh }, Some("half")),
            (
                "killed while it waited for WAL",
                Files { manifest: false, unfinished_manifest: true, ..fresh },
                Some("half"),
            ),
            ("lost its control file", Files { control: false, ..STARTED }, Some("incomplete")),
            ("lost its label", Files { label: None, ..fresh }, Some("label was removed")),
            ("rewound", Files { label: Some(Method::Rewind), manifest: false, ..STARTED }, None),
        ] {
            let why = unusable(files);
            let fits = match (why, expected) {
                (Some(why), Some(words)) => why.contains(words),
                (why, expected) => why == expected,
            };
            assert!(fits, "{name}: {why:?}");
        }
    }

    #[test]
    fn a_label_tells_its_method() {
        let label = |method| format!("START WAL LOCATION: 0/9000028\nBACKUP METHOD: {method}\n");
        assert_eq!(Method::of_label(&label("streamed")), Method::Streamed);
        assert_eq!(Method::of_label(&label("pg_rewind")), Method::Rewind);
        assert_eq!(Method::of_label(&label("pg_start_backup")), Method::Exclusive);
        assert_eq!(Method::of_label(""), Method::Streamed);
    }
}
