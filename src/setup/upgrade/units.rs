//! The units of the second cluster: its supervise, its cluster manager, and the hand-over before that stops.

use std::{net::SocketAddr, path::Path};

use pgcm_postgres::pid_file::PidFile;
use pgcm_system::files;

use crate::{
    config::{Config, new_form},
    machine::{
        MachineError,
        changes::{Changes, NewFile},
        systemd::{self, disable, is_enabled, systemctl},
    },
    manager::{ManagerError, upgrade::Phase},
    model::AgentKind::Supervise,
    setup::{
        units::HAND_OVER,
        upgrade::{Host, Node, carry::edit_settings, settings_file},
    },
};

/// What Postgres inherits from the unit of its cluster manager.
const INHERITED: [&str; 5] =
    ["Group", "LimitMEMLOCK", "LimitNOFILE", "OOMScoreAdjust", "SupplementaryGroups"];

/// `listen` with another `port`.
fn at_port(listen: &str, port: u16) -> String {
    listen
        .parse::<SocketAddr>()
        .map_or(listen.to_owned(), |it| SocketAddr::new(it.ip(), port).to_string())
}

/// The lines of a drop-in that give another unit these `properties` of `unit`.
async fn like(unit: &str, properties: &[&str]) -> Result<String, MachineError> {
    let shown = systemd::show(unit, properties).await?;
    let lines: String =
        shown.lines().filter(|it| !it.ends_with('=')).map(|it| format!("{it}\n")).collect();
    Ok(format!("[Service]\n{lines}"))
}

impl Host {
    /// Fails if the place of the second supervise is in use.
    pub(super) fn check_units(&self) -> Result<(), MachineError> {
        Changes::plan(Vec::new(), [self.second.config()].iter()).map(drop)
    }
}

impl Node {
    /// The unit of the second cluster's manager, unless the usual one runs both.
    fn second_manager(&self) -> Option<String> {
        self.host.manager.unit(self.host.second.name())
    }

    /// The configuration of the second supervise. Once the old cluster has stopped, it has all ports of the usual one.
    fn second_config(&self) -> NewFile {
        let mut config: Config = self.host.config.clone();
        config.postgres.port = self.record.layout.interim_port;
        self.host.manager.watch(&self.site(), &mut config);
        if self.record.phase < Phase::Retired {
            let [api, web] = self.record.ports;
            config.api.supervise_listen = at_port(&config.api.supervise_listen, api);
            config.web.supervise_listen = at_port(&config.web.supervise_listen, web);
            config.pgbouncer.admin_sockets.clear();
        }
        let text = format!(
            "# For the new cluster of a major upgrade. pgcm removes it at the end.\n{}",
            new_form::changed(&config)
        );
        NewFile { mode: 0o640, ..NewFile::public(self.host.second.config(), text) }
    }

    /// Writes the files of all units, and starts none.
    pub(super) async fn write_units(&mut self) -> Result<(), ManagerError> {
        let Host { place, second, user, .. } = &self.host;
        let (usual, manager) = (place.unit(Supervise), &self.record.layout.unit);
        let mut text = like(&usual, &["SupplementaryGroups"]).await?;
        for file in systemd::property(&usual, "DropInPaths").await?.split_whitespace() {
            let lines = files::read_commented(Path::new(file))?;
            text.extend(
                lines
                    .lines()
                    .filter(|it| !it.starts_with("ExecStart="))
                    .map(|it| format!("{it}\n")),
            );
        }
        let mut units = vec![second.unit(Supervise)];
        let mut new = vec![
            self.second_config(),
            NewFile { mode: 0o600, ..NewFile::public(systemd::drop_in(&units[0]), text) },
        ];
        if let Some(unit) = self.second_manager() {
            new.push(NewFile::public(systemd::drop_in(&unit), like(manager, &INHERITED).await?));
            if is_enabled(&format!("{HAND_OVER}{manager}")).await? {
                let (options, after) = (second.options(), &units[0]);
                let text = format!(
                    "[Unit]\nAfter={after}.service\n[Service]\nEnvironment=\"OPTIONS={options}\"\n"
                );
                units.push(format!("{HAND_OVER}{unit}"));
                new.push(NewFile::public(systemd::drop_in(&units[1]), text));
            }
        }
        if self.record.changes.created.is_empty() {
            self.record.changes = Changes::plan(units, new.iter().map(|it| &it.path))?;
            self.save()?;
        }
        for file in new {
            file.write(user).await?;
        }
        Ok(systemctl(&["daemon-reload"]).await?)
    }

    /// Stops the usual supervise. From then on, a stop of the old cluster's own manager moves no client.
    pub(super) async fn stop_usual_units(&self) -> Result<(), MachineError> {
        if self.second_manager().is_some() {
            systemctl(&["stop", &format!("{HAND_OVER}{}", self.record.layout.unit)]).await?;
        }
        disable(&self.host.place.unit(Supervise)).await
    }

    pub(super) async fn disable_hand_over(&self) -> Result<(), MachineError> {
        disable(&format!("{HAND_OVER}{}", self.record.layout.unit)).await
    }

    pub(super) async fn stop_second_hand_over(&self) -> Result<(), MachineError> {
        match self.record.changes.units.iter().find(|it| it.starts_with(HAND_OVER)) {
            Some(unit) => disable(unit).await,
            None => Ok(()),
        }
    }

    pub(super) async fn stop_second_units(&self) -> Result<(), MachineError> {
        for unit in self.second_manager().into_iter().chain([self.host.second.unit(Supervise)]) {
            disable(&unit).await?;
        }
        Ok(())
    }

    /// Lets the right supervise watch the new cluster: the usual one as soon as Postgres has the usual port.
    pub(super) async fn watch(&mut self) -> Result<(), ManagerError> {
        let listens = self.host.user.during(async { PidFile::listens(self.site().data()) }).await?;
        if self.record.phase == Phase::Adopted
            && listens.is_some_and(|(port, _)| port == self.record.layout.port)
        {
            self.record.phase = Phase::Returned;
            self.save()?;
        }
        let (Host { place, second, user, .. }, layout) = (&self.host, &self.record.layout);
        if self.record.phase == Phase::Returned {
            self.site()
                .as_user(async {
                    edit_settings(layout, |text| settings_file::at_usual_port(text, layout))
                })
                .await?;
            // After a reboot at any moment, one of them runs.
            systemctl(&["enable", "--no-reload", &place.unit(Supervise)]).await?;
            disable(&second.unit(Supervise)).await?;
            return Ok(systemctl(&["start", &place.unit(Supervise)]).await?);
        }
        let wanted = self.second_config();
        if files::read_commented(&wanted.path).ok().as_ref() != Some(&wanted.text) {
            wanted.write(user).await?;
            systemctl(&["restart", &second.unit(Supervise)]).await?;
        }
        Ok(())
    }

    /// While the timer `is_on`, this node completes the part of `finish` in which the cluster manager does not act.
    pub(super) async fn set_timer(&self, is_on: bool) -> Result<(), MachineError> {
        let timer = format!("pgcm-upgrade-finish@{}.timer", self.host.second.name());
        // It runs with the configuration of the second supervise.
        if is_on && !self.record.is_left {
            systemctl(&["enable", "--no-reload", "--now", &timer]).await
        } else {
            disable(&timer).await
        }
    }

    pub(super) async fn remove_units(&self) -> Result<(), MachineError> {
        self.record.changes.remove_files(&self.host.user).await?;
        systemctl(&["daemon-reload"]).await
    }
}
