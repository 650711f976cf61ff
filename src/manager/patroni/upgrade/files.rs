//! The files of both Patronis on a node: the operator's own, and those that start the second one.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_system::{
    files::{self, Owner},
    proc,
    running::Running,
    shell,
};
use serde_json::Value;

use crate::{
    machine::{edit::Editable, systemd},
    manager::{
        ManagerError,
        patroni::{
            running,
            upgrade::{
                UpgradeError,
                changes::{self, Change},
            },
            yaml, yaml_edit,
        },
        upgrade::Site,
    },
};

/// The second Patroni gets none of these variables. They would win over its files, or belong to another unit.
const OWN_VARIABLES: [&str; 10] = [
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "NOTIFY_SOCKET",
    "PATRONI_LOG_DIR",
    "PATRONI_POSTGRESQL_PGPASS",
    "PATRONI_RESTAPI_CONNECT_ADDRESS",
    "PATRONI_RESTAPI_LISTEN",
    "PATRONI_SCOPE",
    "SYSTEMD_EXEC_PID",
    "WATCHDOG_USEC",
];
/// The last file that the second Patroni reads.
const OVERLAY: &str = "settings/overlay.yml";
const RULES: [&str; 2] = ["postgresql", "pg_hba"];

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

    pub(super) fn has_rules(&self) -> bool {
        self.all["postgresql"]["pg_hba"].as_array().is_some_and(|it| !it.is_empty())
    }

    /// Makes `rules` the first ones, and the only ones of pgcm, if the files have any. Only tries that unless it `writes`.
    pub(super) async fn set_rules(
        &self,
        rules: &[String],
        writes: bool,
    ) -> Result<(), ManagerError> {
        if !self.has_rules() {
            return Ok(());
        }
        let edit = |text: &str| yaml_edit::with_first(text, &RULES, rules, changes::is_our_rule);
        self.edit(self.file_of(&RULES), writes, edit).await
    }

    /// The process of the usual Patroni, and a script that runs its programs. Call it as the user of Postgres.
    fn usual(&self) -> Result<(Running, String), UpgradeError> {
        let is_usual = |it: &_| running::place(it) == self.site.layout.file;
        let process = running::all().into_iter().find(is_usual).ok_or(UpgradeError::Stopped)?;
        let script = run_script(
            &proc::command_line(process.pid),
            &proc::environment(process.pid),
            &process.path(""),
        );
        Ok((process, script))
    }

    /// Fails unless Patroni may use `scope`, and no cluster does.
    pub(super) async fn check_scope(&self, scope: &str) -> Result<(), ManagerError> {
        let (site, namespace) = (self.site, self.all["namespace"].as_str().unwrap_or("service"));
        let list = async {
            let directory = files::private_dir()?;
            let run = directory.path().join("run");
            fs::write(&run, self.usual()?.1)?;
            members(site, [&run, site.layout.file.as_deref().ok_or(UpgradeError::NoFile)?], scope)
                .await
        };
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
            let (process, script) = self.usual()?;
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

/// A script that runs a program of Patroni as the process with this command `line` was run.
fn run_script(line: &str, variables: &[(String, String)], directory: &Path) -> String {
    let is_plain = |name: &str| name.chars().all(|it| it.is_ascii_alphanumeric() || it == '_');
    let kept = variables
        .iter()
        .filter(|(name, _)| is_plain(name) && !OWN_VARIABLES.contains(&name.as_str()));
    let exports: String = kept
        .map(|(name, value)| shell::line(&["export", &format!("{name}={value}")]) + "\n")
        .collect();
    let words = Vec::from_iter(line.split_terminator('\0'));
    let own = words
        .iter()
        .position(|it| Path::new(it).file_stem().is_some_and(|it| it == "patroni"))
        .unwrap_or(0);
    let program = words.get(own).copied().unwrap_or("patroni");
    let (before, after) = program.rsplit_once("patroni").unwrap_or_default();
    let (interpreter, [before, after]) =
        (shell::line(&words[..own]), [before, after].map(|it| shell::line(&[it])));
    let enter = shell::line(&["cd", &directory.to_string_lossy()]);
    format!(
        "{exports}{enter}\nprogram=$1\nshift\nexec {interpreter} {before}\"$program\"{after} \"$@\"\n"
    )
}

/// Runs `patronictl` through the script `run`, with these `settings`. Returns what it has printed.
async fn patronictl(
    site: &Site<'_>,
    [run, settings]: [&Path; 2],
    args: &[&str],
    input: String,
) -> Result<String, ManagerError> {
    let (run, settings) = (run.to_string_lossy(), settings.to_string_lossy());
    let all = [&[&*run, "patronictl", "-c", &settings], args].concat();
    let ended = site.user.run_fed("sh", &all, async { (input, Duration::from_secs(50)) }).await?;
    Ok(ended
        .or_error(|_, reason| UpgradeError::Patronictl { command: args.join(" "), reason })?
        .stdout)
}

async fn members(
    site: &Site<'_>,
    how: [&Path; 2],
    scope: &str,
) -> Result<Vec<Value>, ManagerError> {
    Ok(serde_json::from_str(
        &patronictl(site, how, &["list", "-f", "json", scope], String::new()).await?,
    )?)
}

/// Deletes all that Patroni's store has about the cluster `scope`. None of its members may run.
pub(super) async fn remove_scope(site: &Site<'_>, scope: &str) -> Result<(), ManagerError> {
    let [run, settings] = ["run", "settings"].map(|it| site.directory().join(it));
    let members = members(site, [&run, &settings], scope).await?;
    let leader =
        members.iter().find(|it| it["Role"] == "Leader").and_then(|it| it["Member"].as_str());
    let answers = format!("{scope}\nYes I am aware\n{}\n", leader.unwrap_or_default());
    patronictl(site, [&run, &settings], &["remove", scope], answers).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_second_patroni_runs_like_the_first_but_without_its_name() {
        let variables = [("PATRONI_SCOPE", "main"), ("PATRONI_ETCD3_PASSWORD", "it's")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let script = run_script(
            "/opt/env/bin/python3\0/opt/env/bin/patroni\0/etc/patroni.yml\0",
            &variables,
            Path::new("/"),
        );
        assert!(
            !script.contains("SCOPE") && script.contains("PATRONI_ETCD3_PASSWORD=it"),
            "{script}"
        );
        assert!(script.contains("exec /opt/env/bin/python3 /opt/env/bin/\"$program\""), "{script}");
    }
}
