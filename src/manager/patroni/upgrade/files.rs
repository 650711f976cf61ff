//! The files of both Patronis on a node: the operator's own, and those that start the second one.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use pgcm_system::{
    files::{self, Owner},
    running::Running,
};
use serde_json::Value;

use crate::{
    machine::{edit::Editable, systemd},
    manager::{
        ManagerError,
        patroni::{
            ctl::{self, Patronictl},
            roles::{RULES, is_list},
            running,
            upgrade::{
                UpgradeError, admission,
                changes::{self, Change},
            },
            yaml, yaml_edit,
        },
        upgrade::Site,
    },
};

/// The last file that the second Patroni reads.
const OVERLAY: &str = "settings/overlay.yml";

/// The operator's files of one member, in the order in which Patroni reads them.
pub(super) struct OwnFiles<'a> {
    site: &'a Site<'a>,
    /// Each with its text, and what that says.
    files: Vec<(PathBuf, String, Value)>,
    /// What they say together.
    pub all: Value,
}

impl<'a> OwnFiles<'a> {
    pub(super) async fn read(site: &'a Site<'a>) -> Result<Self, ManagerError> {
        let place = site.layout.file.clone().ok_or(UpgradeError::NoFile)?;
        let read = async {
            let one = |path: PathBuf| {
                let text = files::read_commented(&path)?;
                let said = yaml::read(files::without_mark(&text)).unwrap_or_default();
                Ok::<_, ManagerError>((path, text, said))
            };
            let files =
                running::files_at(place.clone()).into_iter().map(one).collect::<Result<_, _>>()?;
            let all = running::read(Some(place.clone()), &[], PathBuf::new())?.all;
            Ok::<_, ManagerError>(Self { site, files, all })
        };
        site.as_user(read).await
    }

    /// The last file that has the setting at `path`, or else the one that names the data directory.
    fn file_of(&self, path: &[&str]) -> usize {
        let last_with = |path: &[&str]| {
            self.files
                .iter()
                .rposition(|(_, _, all)| !path.iter().fold(all, |it, name| &it[*name]).is_null())
        };
        last_with(path).or_else(|| last_with(&["postgresql", "data_dir"])).unwrap_or(0)
    }

    /// Root replaces a file only if the unit of Patroni names it. A process of the user of Postgres could name any file.
    async fn editable(&self, path: &Path) -> Result<Editable<'a>, ManagerError> {
        let layout = self.site.layout;
        let command = systemd::property(&layout.unit, "ExecStart").await?;
        let is_named =
            command.split(' ').any(|word| layout.file.as_deref() == Some(Path::new(word)));
        Ok(Editable::find(path, self.site.user, is_named).await?)
    }

    /// Replaces the text of the file at `index` by what `edit` makes of it. Unless it `writes`, it only tries that.
    async fn edit(
        &self,
        index: usize,
        writes: bool,
        edit: impl Fn(&str) -> Result<String, yaml_edit::EditError>,
    ) -> Result<(), ManagerError> {
        let (path, text, _) = self.files.get(index).ok_or(UpgradeError::NoFile)?;
        let edit = |text: &str| {
            edit(text).map_err(|source| UpgradeError::Edit { path: path.clone(), source })
        };
        if edit(text)? == *text {
            return Ok(());
        }
        let file = self.editable(path).await?;
        if writes { file.edit(|text| Ok::<_, ManagerError>(edit(text)?)).await } else { Ok(()) }
    }

    /// Makes these `changes`, or only tries them unless it `writes`.
    pub(super) async fn change(
        &self,
        changes: &[Change],
        writes: bool,
    ) -> Result<(), ManagerError> {
        let changes = Vec::from_iter(changes.iter().map(|(path, value)| {
            let path = Vec::from_iter(path.iter().map(String::as_str));
            (self.file_of(&path), path, value)
        }));
        for index in 0..self.files.len() {
            let edit = |text: &str| {
                let mut own = changes.iter().filter(|(file, ..)| *file == index);
                own.try_fold(text.to_owned(), |text, (_, path, value)| {
                    yaml_edit::set(&text, path, value)
                })
            };
            self.edit(index, writes, edit).await?;
        }
        Ok(())
    }

    /// Makes `rules` the first ones, and the only ones of pgcm, in each list that the files have. Only tries that unless it
    /// `writes`.
    pub(super) async fn set_rules(
        &self,
        rules: &[String],
        writes: bool,
    ) -> Result<(), ManagerError> {
        let lists = RULES.into_iter().filter(|key| is_list(&self.all["postgresql"][key]));
        let lists = Vec::from_iter(lists.map(|key| ["postgresql", key]));
        for index in 0..self.files.len() {
            let edit = |text: &str| {
                let mut own = lists.iter().filter(|path| self.file_of(*path) == index);
                own.try_fold(text.to_owned(), |text, path| {
                    yaml_edit::with_first(&text, path, rules, admission::is_our_rule)
                })
            };
            self.edit(index, writes, edit).await?;
        }
        Ok(())
    }

    /// The process of the usual Patroni. Call it as the user of Postgres.
    fn usual(&self) -> Result<Running, UpgradeError> {
        let is_usual = |it: &_| running::place(it) == self.site.layout.file;
        running::all().into_iter().find(is_usual).ok_or(UpgradeError::Stopped)
    }

    /// Fails unless Patroni may use `scope`, and no cluster does.
    pub(super) async fn check_scope(&self, scope: &str) -> Result<(), ManagerError> {
        let (site, namespace) = (self.site, self.all["namespace"].as_str().unwrap_or("service"));
        let list = async { Patronictl::like(site.user, &self.usual()?)?.members(scope).await };
        let reason = match site.as_user(list).await {
            Ok(members) if members.is_empty() => return Ok(()),
            Ok(_) => "another cluster has it".to_owned(),
            Err(error) => error.to_string(),
        };
        let prefix = format!("/{}/{scope}/", namespace.trim_matches('/'));
        Err(UpgradeError::Scope { scope: scope.to_owned(), prefix, reason }.into())
    }

    /// Writes all that the second unit needs. The usual Patroni must run.
    pub(super) async fn write_second(&self) -> Result<(), ManagerError> {
        let (site, directory) = (self.site, self.site.directory());
        let write = async {
            let process = self.usual()?;
            let script = ctl::script_of(&process);
            let (settings, links) = (directory.join("settings"), self.files.iter().zip(1..));
            fs::create_dir_all(&settings)?;
            for ((path, ..), number) in links {
                let link = settings.join(format!("{number:03}.yml"));
                files::remove(&link).and_then(|()| symlink(path, &link))?;
            }
            let private = Some(Permissions::from_mode(0o600));
            files::replace_with_mode(&directory.join("run"), script, Owner::Writer, private)?;
            let overlay = changes::overlay(
                &running::settings(&process)?.all,
                site.layout,
                site.layout.api_port,
                &directory.join("pgpass").to_string_lossy(),
            );
            Ok::<_, ManagerError>(files::replace(
                &directory.join(OVERLAY),
                format!("{overlay:#}\n"),
                Owner::Writer,
            )?)
        };
        site.as_user(write).await
    }
}

/// Gives the API of the second Patroni this `port`, from its next reload on. Call it as the user of Postgres.
pub(super) fn set_api_port(site: &Site<'_>, port: u16) -> Result<(), ManagerError> {
    let file = site.directory().join(OVERLAY);
    let mut overlay: Value = serde_json::from_str(&files::read(&file)?)?;
    for (path, value) in changes::ports(&overlay, "restapi", port) {
        overlay[&path[0]][&path[1]] = value;
    }
    Ok(files::replace(&file, format!("{overlay:#}\n"), Owner::Writer)?)
}

/// Deletes all that Patroni's store has about the cluster `scope`. None of its members may run.
pub(super) async fn remove_scope(site: &Site<'_>, scope: &str) -> Result<(), ManagerError> {
    let [run, settings] = ["run", "settings"].map(|it| site.directory().join(it));
    Patronictl::saved(site.user, run, settings).remove(scope).await
}
