//! Finds the files of base backups in a data directory, and programs that are still making one.

use std::{fs, path::Path};

use pgcm_system::{files, proc};

use crate::postgres::{
    backup::{Files, Method},
    postmaster::Postmaster,
};

impl Postmaster {
    /// The name and process ID of a program that is still writing this data directory.
    pub(crate) fn running_backup(&self) -> Option<(String, u32)> {
        let data = self.pgdata.display().to_string();
        let makes = |pid: u32| {
            let line = proc::command_line(pid);
            let mut args = line.split('\0');
            let name = Path::new(args.clone().next()?).file_name()?.to_str()?.to_owned();
            let is_here = args.any(|arg| arg.trim_end_matches('/').ends_with(&data));
            (["pg_rewind", "pg_basebackup"].contains(&name.as_str()) && is_here)
                .then_some((name, pid))
        };
        proc::pids().find_map(makes)
    }

    /// The backup files in the data directory.
    pub(crate) fn backup_files(&self) -> Files {
        let changed = |name: &str| fs::metadata(self.pgdata.join(name)).and_then(|m| m.modified());
        let never_ran = match (changed("global/pg_control"), changed("backup_manifest")) {
            (Ok(control), Ok(manifest)) => control <= manifest,
            _ => false,
        };
        Files {
            label: self.label(),
            old_label: self.has("backup_label.old"),
            manifest: self.has("backup_manifest"),
            unfinished_manifest: self.has("backup_manifest.tmp"),
            control: self.has("global/pg_control"),
            never_ran,
        }
    }

    /// The method of the backup, if its `backup_label` has not been used by a start yet.
    pub(crate) fn label(&self) -> Option<Method> {
        let text = files::read_bytes(&self.pgdata.join("backup_label")).ok()?;
        Some(Method::of_label(&String::from_utf8_lossy(&text)))
    }
}
