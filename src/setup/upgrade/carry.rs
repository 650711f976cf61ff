//! Gives the new cluster this node's own configuration files, with their comments, includes and certificates.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use pgcm_postgres::upgrade::settings::line;
use pgcm_system::files::{self, Owner};

use crate::{
    machine::MachineError,
    manager::{
        ManagerError,
        upgrade::layout::{Directory, Layout, Time},
    },
    operation::upgrade::machine::accepts,
    setup::upgrade::{
        Node,
        settings_file::{self, Line, has_settings, value},
    },
};

/// Anything larger is a log or a dump.
const LARGEST_BYTES: u64 = 4 << 20;
const DEEPEST: usize = 4;
const MAIN: &str = "postgresql.conf";
const ALTERED: &str = "postgresql.auto.conf";
const RULES: [&str; 2] = ["pg_hba.conf", "pg_ident.conf"];

/// Whether Postgres, a cluster manager or pgcm has put `name` into a data directory.
fn is_generated(name: &str) -> bool {
    let whole = ["PG_VERSION", "base", "current_logfiles", "global", "log", "lost+found", ALTERED];
    let starts = [".", "backup_", "core", "pg_", "pgcm", "postmaster.", "tablespace_map"];
    let ends = [".backup", ".json", ".log", ".signal"];
    let matches = whole.contains(&name)
        || starts.iter().any(|it| name.starts_with(it))
        || ends.iter().any(|it| name.ends_with(it));
    matches && !RULES.contains(&name)
}

/// The operator's directories, files and links in `top`, each after its parent, and relative to `top`.
fn listed(top: &Path, is_data: bool) -> Vec<PathBuf> {
    let (mut all, mut open) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(directory) = open.pop() {
        let depth = directory.components().count();
        for entry in fs::read_dir(top.join(&directory)).into_iter().flatten().flatten() {
            let (name, Ok(found)) = (entry.file_name(), entry.metadata()) else { continue };
            let is_small = (found.is_file() || found.is_symlink()) && found.len() <= LARGEST_BYTES;
            let is_own = !(is_data && depth == 0 && is_generated(&name.to_string_lossy()));
            if is_own && (is_small || (found.is_dir() && depth < DEEPEST)) {
                open.extend(found.is_dir().then(|| directory.join(&name)));
                all.push(directory.join(name));
            }
        }
    }
    all
}

/// The `text` of a file with settings of the old cluster, for the new one.
async fn converted(text: &str, layout: &Layout) -> String {
    let mut unknown = Vec::new();
    for Line { name, value, .. } in
        text.lines().filter_map(Line::parse).filter(|it| !it.is_include())
    {
        // A line that the old version refuses too is no setting, and this file may be none of Postgres.
        let line = line(&name, &value);
        if !accepts(&layout.programs.interim, &line).await
            && accepts(&layout.programs.old, &line).await
        {
            unknown.push(name);
        }
    }
    settings_file::for_new_cluster(text, layout, &unknown)
}

/// Copies one file or link of the old cluster, or creates one directory.
async fn copy(from: &Path, to: &Path, layout: &Layout) -> Result<(), ManagerError> {
    // A link to settings becomes a file, because the clusters cannot share them.
    if let Some(target) = fs::read_link(from).ok().filter(|_| !has_settings(from)) {
        let target = layout.rewritten("", &target.to_string_lossy(), Time::Interim);
        return Ok(files::remove(to)
            .and_then(|()| symlink(target, to))
            .map_err(MachineError::change(to))?);
    }
    let found = fs::metadata(from).map_err(MachineError::change(from))?;
    // Postgres accepts a key that its group can read only from root.
    let is_roots_secret = found.uid() == 0 && found.mode() & 0o004 == 0;
    let mode = Permissions::from_mode(found.mode() & if is_roots_secret { 0o700 } else { 0o777 });
    if from.is_dir() {
        let made = fs::create_dir_all(to).and_then(|()| fs::set_permissions(to, mode));
        return Ok(made.map_err(MachineError::change(to))?);
    }
    let mut content = files::read_bytes(from)?;
    if has_settings(from) {
        content = converted(&String::from_utf8_lossy(&content), layout).await.into_bytes();
    }
    Ok(files::replace_with_mode(to, content, Owner::Writer, Some(mode))?)
}

/// Replaces the text of each file with settings, in the present directories of the new cluster, by what `change` makes of it.
pub(super) fn edit_settings(
    layout: &Layout,
    change: impl Fn(&str) -> String,
) -> Result<(), ManagerError> {
    for directory in layout.directories() {
        let (top, is_data) = (&directory.interim, *directory == layout.data);
        let names = listed(top, is_data).into_iter().chain(is_data.then(|| ALTERED.into()));
        for path in names.map(|it| top.join(it)).filter(|it| has_settings(it) && it.is_file()) {
            let old = files::read_commented(&path)?;
            if change(&old) != old {
                files::replace(&path, change(&old), Owner::Writer)?;
            }
        }
    }
    Ok(())
}

impl Node {
    /// Copies the configuration if that is outside of the data directory, unless the new cluster has begun to use it.
    pub(super) async fn carry_configuration(&self) -> Result<(), ManagerError> {
        let layout = &self.record.layout;
        let Some(Directory { old, interim, .. }) =
            layout.config.as_ref().filter(|_| !self.record.has_carried)
        else {
            return Ok(());
        };
        let carry = async {
            files::create_public_dir(interim.parent().unwrap_or(interim))
                .map_err(MachineError::change(interim))?;
            for name in [PathBuf::new()].into_iter().chain(listed(old, false)) {
                copy(&old.join(&name), &interim.join(name), layout).await?;
            }
            Ok::<_, ManagerError>(())
        };
        self.site().as_user(carry).await
    }

    /// Copies the operator's files in the data directory once. They replace those that came with the data.
    pub(super) async fn carry_from_data(&mut self) -> Result<(), ManagerError> {
        let layout = &self.record.layout;
        let Directory { old, interim, .. } = &layout.data;
        let carry = async {
            // Then the cluster manager has written its own main file already.
            let runs = interim.join("postmaster.pid").exists();
            for name in RULES.into_iter().chain([MAIN]).filter(|_| layout.config.is_some() && !runs)
            {
                files::remove(&interim.join(name)).map_err(MachineError::change(interim))?;
            }
            for name in listed(old, true).into_iter().filter(|it| !runs || it != Path::new(MAIN)) {
                copy(&old.join(&name), &interim.join(name), layout).await?;
            }
            edit_settings(layout, |text| settings_file::with_new_paths(text, layout))
        };
        if !self.record.has_carried {
            self.site().as_user(carry).await?;
            self.carry_altered(Time::Interim).await?;
            self.record.has_carried = true;
        }
        self.save()
    }

    /// Gives the new cluster what `ALTER SYSTEM` has set on this node of the old one. It begins with the values of the old
    /// primary. The first node keeps those until the end, so that clients see no change in a switch.
    pub(super) async fn carry_altered(&self, time: Time) -> Result<(), ManagerError> {
        let (layout, first) = (&self.record.layout, self.site().directory().join(ALTERED));
        let old = if time == Time::Final {
            layout.data.retired(layout.from)
        } else {
            layout.data.old.clone()
        };
        let carry = async {
            let file = layout.data.at(time).join(ALTERED);
            let text = files::read_commented(&file)?;
            if time == Time::Interim && self.host.is_first {
                return Ok(files::replace_with_mode(
                    &first,
                    text,
                    Owner::Writer,
                    Some(Permissions::from_mode(0o600)),
                )?);
            }
            // It has become the first one in place of a node that is gone, so it has its own values.
            if time == Time::Final && !first.exists() {
                return Ok(());
            }
            let own =
                converted(&files::read_commented(&old.join(ALTERED)).unwrap_or_default(), layout)
                    .await;
            let (own, first) = match time {
                Time::Interim => (own, text.clone()),
                Time::Final => {
                    (layout.unswapped(&own), layout.unswapped(&files::read_commented(&first)?))
                }
            };
            // What the operator has set since then stays.
            let stays = |name: &str| {
                self.record.altered.contains_key(name) || value(&first, name) != value(&text, name)
            };
            Ok::<_, ManagerError>(files::replace(
                &file,
                settings_file::merged(&text, &own, stays),
                Owner::Writer,
            )?)
        };
        self.site().as_user(carry).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_operators_files_leave_a_data_directory() {
        let top = tempfile::tempdir().unwrap();
        let own = ["conf.d/pg_cron.conf", "pg_hba.conf", "postgresql.conf", "server.key"];
        for name in own.into_iter().chain([
            "base/1/2",
            "log/today",
            "pg_wal/1",
            "pgcm.conf",
            "postmaster.pid",
            "standby.signal",
        ]) {
            fs::create_dir_all(top.path().join(name).parent().unwrap()).unwrap();
            fs::write(top.path().join(name), "").unwrap();
        }
        let mut found = listed(top.path(), true);
        found.sort();
        assert_eq!(found, Vec::from_iter(["conf.d"].into_iter().chain(own).map(PathBuf::from)));
    }
}
