//! Creates, renames and deletes the directories of an upgrade.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_postgres::pid_file::PidFile;
use pgcm_system::{files, proc, root::make_directory_for};

use crate::{
    machine::{MachineError, systemd},
    manager::{
        ManagerError,
        upgrade::{
            Phase, STATE, Site, archive,
            layout::{Directory, Layout},
        },
    },
    operation::upgrade::machine::work_directory,
    setup::upgrade::carry::edit_settings,
};

const STOP: Duration = Duration::from_secs(600);

#[derive(Debug, thiserror::Error)]
enum DirectoryError {
    #[error("cannot stop the Postgres in {}: {reason}", data.display())]
    Stop { data: PathBuf, reason: String },
    #[error("a Postgres runs in {}, so pgcm does not delete it; stop that first", .0.display())]
    Runs(PathBuf),
}

pub(super) fn create_state(site: &Site<'_>) -> Result<(), MachineError> {
    let (own, roots) = (site.directory(), site.root_file(""));
    files::create_public_dir(Path::new(STATE))
        .and_then(|()| files::create_public_dir(&roots))
        .map_err(MachineError::change(&roots))?;
    if !own.exists() {
        make_directory_for(&own, site.user.uid, site.user.gid)
            .map_err(MachineError::change(&own))?;
    }
    Ok(())
}

pub(super) async fn remove_state(site: &Site<'_>) -> Result<(), ManagerError> {
    // The user cannot remove the directory itself.
    let _ = site.user.during(async { fs::remove_dir_all(site.directory()) }).await?;
    let _ = fs::remove_dir(site.directory());
    remove(&site.root_file(""))
}

fn runs(data: &Path) -> bool {
    let is_postgres = |pid: u32| proc::runs(pid) && proc::command_line(pid).contains("post");
    PidFile::read(data).is_some_and(|it| is_postgres(it.pid))
}

/// Stops the Postgres in `data` with these `programs`, if it runs.
pub(super) async fn stop(
    site: &Site<'_>,
    programs: &Path,
    data: &Path,
) -> Result<(), ManagerError> {
    if !site.user.during(async { runs(data) }).await? {
        return Ok(());
    }
    let (program, seconds) = (programs.join("pg_ctl"), STOP.as_secs().to_string());
    let args = ["stop", "-D", &data.to_string_lossy(), "-m", "fast", "-t", &seconds];
    let ended = site.user.run(&program.to_string_lossy(), &args, 2 * STOP).await?;
    Ok(ended
        .or_error(|_, reason| DirectoryError::Stop { data: data.to_owned(), reason })
        .map(drop)?)
}

/// Starts the new Postgres as it last ran, if it has stopped. Only the node that `may_lead` starts as a primary.
pub(super) async fn revive(site: &Site<'_>, may_lead: bool) -> Result<(), ManagerError> {
    let data = site.data();
    if site
        .user
        .during(async { runs(data) || !(may_lead || data.join("standby.signal").exists()) })
        .await?
    {
        return Ok(());
    }
    // It must outlast the unit of this task. The file has the last command line, quoted for a shell.
    let (user, program) =
        (format!("--uid={}", site.user.name), site.layout.programs.interim.join("pg_ctl"));
    let last = site.as_user(async { files::read(&data.join("postmaster.opts")) }).await?;
    let options = last.trim_end().split_once(' ').map_or("", |(_, options)| options);
    let unit = ["--collect", "--service-type=forking", "--property=TimeoutSec=infinity", &user];
    let (program, data) = (program.to_string_lossy(), data.to_string_lossy());
    let command = [&program, "start", "-D", &data, "-t", "600", "-o", options];
    Ok(systemd::detach(&unit, &command, 2 * STOP).await?)
}

/// Stops the temporary servers that a killed `start` has left.
async fn stop_temporary(site: &Site<'_>) -> Result<(), ManagerError> {
    let (programs, work) = (&site.layout.programs, work_directory(&site.layout.data.interim));
    stop(site, &programs.old, &work.join("old")).await?;
    stop(site, &programs.interim, &work.join("new")).await
}

/// Stops the new cluster, wherever it is.
pub(super) async fn stop_copies(site: &Site<'_>) -> Result<(), ManagerError> {
    stop_temporary(site).await?;
    stop(site, &site.layout.programs.interim, &site.layout.data.interim).await
}

fn rename(from: &Path, to: &Path) -> Result<(), MachineError> {
    fs::rename(from, to).map_err(MachineError::change(from))
}

/// Moves the WAL of the stopped new cluster to a directory of its own, if the old one has such a directory.
pub(super) fn move_wal(layout: &Layout) -> Result<(), ManagerError> {
    let (data, link) = (&layout.data.interim, layout.data.interim.join("pg_wal"));
    let (Some(Directory { interim, .. }), copied) = (&layout.wal, files::beside(&link, ".copied"))
    else {
        return Ok(());
    };
    if !link.is_symlink() && !runs(data) {
        if link.exists() {
            remove(interim)?;
            copy_tree(&link, interim).map_err(MachineError::change(interim))?;
            rename(&link, &copied)?;
        }
        symlink(interim, &link).map_err(MachineError::change(&link))?;
    }
    remove(&copied)
}

/// Copies a directory that only its owner may read, and waits for the disk.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if source.is_dir() {
            copy_tree(&source, &target)?;
        } else {
            fs::copy(source, &target).and_then(|_| File::open(target)?.sync_all())?;
        }
    }
    File::open(to)?.sync_all()
}

/// Gives the running new cluster those paths of the old one that name no version. Links keep its own paths valid.
pub(super) fn swap(layout: &Layout) -> Result<(), ManagerError> {
    for directory in layout.directories().filter(|it| it.is_swapped && !it.interim.is_symlink()) {
        let (Directory { old, interim, .. }, aside) = (directory, directory.retired(layout.from));
        // The last upgrade may have left a link of that name.
        if aside.is_symlink() {
            files::remove(&aside).map_err(MachineError::change(&aside))?;
        }
        if !aside.exists() {
            rename(old, &aside)?;
        }
        if interim.exists() {
            rename(interim, old)?;
        }
        symlink(old, interim).map_err(MachineError::change(interim))?;
    }
    edit_settings(layout, |text| layout.unswapped(text))
}

fn remove(directory: &Path) -> Result<(), ManagerError> {
    if runs(directory) {
        return Err(DirectoryError::Runs(directory.to_owned()).into());
    }
    if directory.exists() {
        fs::remove_dir_all(directory).map_err(MachineError::change(directory))?;
    }
    Ok(())
}

/// Deletes `directories`, and each parent that is only the empty directory of a version.
pub(super) async fn delete(site: &Site<'_>, directories: &[PathBuf]) -> Result<(), ManagerError> {
    let is_version =
        |it: &&Path| it.file_name().is_some_and(|it| it.to_string_lossy().parse::<u32>().is_ok());
    let delete = |directory: &PathBuf| {
        remove(directory)?;
        let _ = directory.parent().filter(is_version).map(fs::remove_dir);
        Ok::<_, ManagerError>(())
    };
    site.as_user(async { directories.iter().try_for_each(delete) }).await
}

/// Frees the places of the new cluster's data and WAL, unless it `is_deleted` anyway. Returns where they are now.
fn put_aside(
    layout: &Layout,
    rollout: u64,
    is_deleted: bool,
) -> Result<Vec<PathBuf>, MachineError> {
    let (end, mut all) = (format!(".aborted-{}", rollout / 1000), Vec::new());
    for Directory { interim, .. } in [&layout.data].into_iter().chain(&layout.wal) {
        let aside = files::beside(interim, &end);
        if !is_deleted && interim.exists() {
            rename(interim, &aside)?;
        }
        all.push(if aside.exists() { aside } else { interim.clone() });
    }
    if let [data, wal] = &all[..]
        && let link = data.join("pg_wal")
        && link.is_symlink()
    {
        files::remove(&link)
            .and_then(|()| symlink(wal, &link))
            .map_err(MachineError::change(&link))?;
    }
    Ok(all)
}

/// Takes the cluster that was given up out of the way, or `deletes` it. Returns the directories that are left of it.
pub(super) async fn give_up(
    site: &Site<'_>,
    rollout: u64,
    deletes: bool,
) -> Result<Vec<PathBuf>, ManagerError> {
    let layout = site.layout;
    stop_temporary(site).await?;
    let mut gone = vec![work_directory(&layout.data.interim)];
    let set_aside = async {
        if site.phase == Phase::Discarded {
            gone.extend(layout.config.iter().map(|it| it.interim.clone()));
            return put_aside(layout, rollout, deletes);
        }
        // The configuration of an archiver may name the directory as it was called.
        let has_archive = !archive::wanted(layout.data.last()).is_empty();
        let links = layout
            .directories()
            .filter(|it| it.is_swapped && !has_archive)
            .map(|it| it.interim.clone());
        let note = (!has_archive).then(|| layout.data.last().join(archive::FILE));
        for file in links.chain(note) {
            files::remove(&file).map_err(MachineError::change(&file))?;
        }
        // By this file Debian's tools would list the old cluster, and start it.
        let main = layout.config.iter().map(|it| it.retired(layout.from).join("postgresql.conf"));
        main.filter(|it| it.exists())
            .try_for_each(|it| rename(&it, &files::beside(&it, ".upgraded")))?;
        Ok(layout.directories().chain(&layout.wal).map(|it| it.retired(layout.from)).collect())
    };
    let mut left: Vec<PathBuf> = site.as_user(set_aside).await?;
    gone.extend(left.extract_if(.., |it| deletes || !it.exists()));
    delete(site, &gone).await.map(|()| left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wal_moves_from_each_point_and_follows_an_aborted_cluster() {
        for is_copied in [false, true] {
            let top = tempfile::tempdir().unwrap();
            let [data, wal] = ["data", "wal"].map(|it| Directory::beside(&top.path().join(it), 17));
            let mut places =
                vec![data.interim.join(if is_copied { "pg_wal.copied" } else { "pg_wal" })];
            places.extend(is_copied.then(|| wal.interim.clone()));
            for place in places {
                fs::create_dir_all(place.join("archive_status")).unwrap();
                fs::write(place.join("archive_status/1"), "one").unwrap();
            }
            let layout = Layout { data, wal: Some(wal), ..Layout::default() };
            move_wal(&layout).and_then(|()| move_wal(&layout)).unwrap();
            put_aside(&layout, 7000, false).unwrap();
            let [data, wal] = &put_aside(&layout, 7000, false).unwrap()[..] else { panic!() };
            assert_eq!(fs::read_link(data.join("pg_wal")).unwrap(), *wal);
            assert_eq!(fs::read_to_string(wal.join("archive_status/1")).unwrap(), "one");
            assert_eq!(
                [fs::read_dir(data), fs::read_dir(&top)].map(|it| it.unwrap().count()),
                [1, 2]
            );
        }
    }

    #[test]
    fn a_swap_can_be_repeated_from_each_point() {
        for done in 0..3 {
            let top = tempfile::tempdir().unwrap();
            let data = Directory::beside(&top.path().join("data"), 17);
            for (directory, text) in [
                (&data.old, String::new()),
                (&data.interim, format!("a = '{}/b'", data.interim.display())),
            ] {
                fs::create_dir(directory).unwrap();
                fs::write(directory.join("postgresql.conf"), text).unwrap();
            }
            for (from, to) in
                [(&data.old, &data.retired(15)), (&data.interim, &data.old)].into_iter().take(done)
            {
                rename(from, to).unwrap();
            }
            let layout = Layout { from: 15, data: data.clone(), ..Layout::default() };
            swap(&layout).and_then(|()| swap(&layout)).unwrap();
            let texts = [&data.retired(15), &data.old, &data.interim]
                .map(|it| fs::read_to_string(it.join("postgresql.conf")).unwrap());
            let new = format!("a = '{}/b'", data.old.display());
            assert_eq!(texts, ["", &new, &new]);
        }
    }
}
