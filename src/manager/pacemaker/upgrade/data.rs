//! What the second cluster needs on a node before Pacemaker starts it: its data, its archive, and a password for its port.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pgcm_postgres::conninfo;
use pgcm_system::{
    files::{self, Owner},
    shell,
};

use crate::{
    machine::{
        edit::Editable,
        systemd::{self, systemctl},
    },
    manager::{
        ManagerError,
        pacemaker::upgrade::{Both, UpgradeError, resource},
        upgrade::{Site, Waiting, archive},
    },
};

impl Both<'_> {
    /// Makes the file with the password for replication cover the interim port, or no longer.
    pub(super) async fn cover_port(&self, has_interim: bool) -> Result<(), ManagerError> {
        let Site { user, layout, .. } = *self.site;
        let options = self.usual.parameters(&self.cib).await?.remove("primary_conninfo_opt");
        let home = user
            .variables
            .iter()
            .find(|(name, _)| name == "HOME")
            .map(|(_, it)| format!("{it}/.pgpass"));
        let Some(file) =
            options.and_then(|it| conninfo::get(&it, "passfile")).or(home).map(PathBuf::from)
        else {
            return Ok(());
        };
        if !file.exists() {
            return Ok(());
        }
        let edit =
            |text: &str| Ok::<_, ManagerError>(resource::passwords(text, layout, has_interim));
        Editable::find(&file, user, true).await?.edit(edit).await
    }

    /// Copies the new primary, in a unit of its own. That may take hours.
    pub(super) async fn copy(&self) -> Result<(), ManagerError> {
        let (site, unit) = (self.site, copy_unit(self.site));
        let [script, done] = ["copy.sh", "copied"].map(|it| site.root_file(it));
        match &*systemd::property(&unit, "ActiveState").await? {
            _ if done.exists() => return Ok(()),
            "failed" => {
                systemctl(&["reset-failed", &unit]).await?;
                return Err(UpgradeError::Copy(systemd::last_words(&unit).await).into());
            }
            "inactive" => {
                // What an earlier copy has left.
                let _ = site
                    .user
                    .during(async { fs::remove_dir_all(&site.layout.data.interim) })
                    .await?;
                let lines =
                    self.second.copy_commands().await.map_err(|it| Waiting(it.to_string()))?.lines;
                let end = shell::line(&["touch", &done.to_string_lossy()]);
                files::replace(&script, [lines, vec![end]].concat().join(" && "), Owner::Writer)?;
                let command = ["/bin/sh", &script.to_string_lossy()];
                systemd::detach(&["--unit", &unit], &command, systemd::LIMIT).await?;
            }
            _ => {}
        }
        Err(Waiting(format!("the unit {unit} copies the new primary")).into())
    }
}

pub(super) fn copy_unit(site: &Site<'_>) -> String {
    format!("pgcm-upgrade-copy-{}", site.name)
}

/// Gives the stopped cluster in `data` its own archive, as `ALTER SYSTEM` would. Its standbys copy that.
pub(super) fn set_archive(data: &Path) -> Result<(), ManagerError> {
    let file = data.join("postgresql.auto.conf");
    let lines = archive::wanted(data)
        .into_iter()
        .map(|(name, value)| pgcm_postgres::upgrade::settings::line(&name, &value));
    let text = files::read_commented(&file)?;
    let missing: String = lines.filter(|line| !text.contains(line)).collect();
    Ok(files::replace(&file, text + &missing, Owner::Writer)?)
}
