//! Finds the paths and ports of the new cluster on this node, and what prevents an upgrade here. Changes nothing.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use nix::unistd::{AccessFlags, access};
use pgcm_postgres::upgrade::{Sql, survey::capacity};
use pgcm_system::{disk, printable::from_json};

use crate::{
    machine::{changes::Changes, systemd},
    manager::{
        ManagerError, profile,
        setup::USER,
        upgrade::{
            Phase, archive,
            layout::{Directory, Layout},
        },
    },
    model::rollout::Survey,
    operation::upgrade::{
        login::Login,
        machine::{extensions, installed, newer, parent, usual_data},
    },
    setup::{
        node,
        upgrade::{Host, Record, links},
    },
};

/// How many ports above a usual one are tried.
const PORTS: u16 = 40;

#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("Postgres does not run here under the cluster manager; start it")]
    Stopped,
    #[error(
        "no package has installed the server of {0} here; install the server package on this node"
    )]
    Missing(String),
    #[error("the user {USER} cannot create {}; create its parent directory, and make that user the owner", .0.display())]
    Unwritable(PathBuf),
    #[error("{} is not empty, and pgcm deletes no data; remove it, with `pg_dropcluster --stop` if the package has made a cluster there", .0.display())]
    Occupied(PathBuf),
    #[error("the copy needs {needed} MB, and {} has {free} MB free; make room", path.display())]
    Full { path: PathBuf, needed: u64, free: u64 },
    #[error("{file} sets {name}, and the new cluster would share that file, but needs another value; move the setting to a configuration file in {}", home.display())]
    Shared { file: String, name: String, home: PathBuf },
    #[error("the data directory is inside {}, the directory of Postgres' configuration files, and `pgcm upgrade start` does not support that; use `pgcm upgrade prepare`", .0.display())]
    Nested(PathBuf),
    #[error("the cluster has Postgres {0} already; name a newer version with --to")]
    NotNewer(u32),
    #[error("no port above {0} is free")]
    NoPort(u16),
    #[error("an upgrade to Postgres {0} has begun on this node; end it with `pgcm upgrade abort`")]
    Begun(u32),
}

/// The ports above `usual` at which nobody listens, in steps of this `size`.
fn free_ports(usual: u16, size: u16) -> impl Iterator<Item = u16> {
    let all = (1..=PORTS).filter_map(move |count| usual.checked_add(count * size));
    all.filter(|port| TcpListener::bind((Ipv4Addr::UNSPECIFIED, *port)).is_ok())
}

/// 0 if there is no `usual` port.
fn free_port(usual: Option<u16>, size: u16) -> Result<u16, Obstacle> {
    usual.map_or(Ok(0), |usual| free_ports(usual, size).next().ok_or(Obstacle::NoPort(usual)))
}

/// The first of the places for the new version of `old` that this user can create.
fn counterpart(
    old: &Path,
    versions: (u32, u32),
    usual: Option<PathBuf>,
) -> Result<Directory, Obstacle> {
    let device = |path: &Path| fs::symlink_metadata(path).ok().map(|it| (it.dev(), it.is_dir()));
    let can_be_renamed = device(old) == device(&parent(old).join("."));
    let places = [
        Directory::versioned(old, versions),
        can_be_renamed.then(|| Directory::beside(old, versions.1)),
        usual.map(|interim| Directory { old: old.to_owned(), interim, is_swapped: false }),
    ];
    let is_writable = |it: &&Directory| access(parent(&it.interim), AccessFlags::W_OK).is_ok();
    let first = places.iter().flatten().next().map_or(old, |it| &it.interim);
    let place = places
        .iter()
        .flatten()
        .find(is_writable)
        .ok_or_else(|| Obstacle::Unwritable(first.to_owned()))?;
    let aside = Some(place.retired(versions.0))
        .filter(|it| place.is_swapped && it.exists() && !it.is_symlink());
    let is_empty = fs::read_dir(&place.interim).is_ok_and(|mut it| it.next().is_none());
    let used = Some(place.interim.clone()).filter(|it| it.exists() && !is_empty);
    used.or(aside).map_or(Ok(place.clone()), |path| Err(Obstacle::Occupied(path)))
}

/// The counterpart of the directory to which `pg_wal` in `data` is a link. `None` if there is no place for one on that disk.
fn place_of_wal(data: &Path, versions: (u32, u32)) -> Result<Option<Directory>, Obstacle> {
    let Ok(target) = fs::read_link(data.join("pg_wal")) else { return Ok(None) };
    let old = if target.is_absolute() {
        target
    } else {
        fs::canonicalize(data.join(&target)).unwrap_or(target)
    };
    match counterpart(&PathBuf::from_iter(old.components()), versions, None) {
        Err(Obstacle::Unwritable(_)) => Ok(None),
        found => found.map(|it| Some(Directory { is_swapped: false, ..it })),
    }
}

/// The layout of the `old` cluster with the places for `version`, or for the newest one. Call it as the user of Postgres.
fn with_new_places(old: Layout, version: Option<u32>) -> Result<Layout, Obstacle> {
    let (from, data, outside) = (old.from, &old.data.old, old.config.as_ref().map(|it| &it.old));
    let wished = match (version, newer(from)) {
        (None, _) => format!("a newer Postgres than {from}"),
        (Some(it), None) => format!("Postgres {it}"),
        (Some(it), Some(other)) => format!("Postgres {it} (but that of Postgres {other})"),
    };
    let to = version.or_else(|| newer(from));
    let (to, interim) =
        to.and_then(|to| Some((to, installed(to)?))).ok_or(Obstacle::Missing(wished))?;
    if let Some(outside) = outside.filter(|it| data.starts_with(it)) {
        return Err(Obstacle::Nested(outside.clone()));
    }
    Ok(Layout {
        to,
        data: counterpart(data, (from, to), Some(usual_data(&interim, to)))?,
        config: outside.map(|it| counterpart(it, (from, to), None)).transpose()?,
        wal: place_of_wal(data, (from, to))?,
        programs: Directory { interim, ..old.programs.clone() },
        ..old
    })
}

/// Fails if a file that pgcm does not copy has a setting in which the clusters must differ.
async fn check_shared(sql: &Sql, layout: &Layout) -> Result<(), ManagerError> {
    let own = Vec::from_iter(
        layout
            .directories()
            .flat_map(|it| [it.old.clone(), fs::canonicalize(&it.old).unwrap_or_default()]),
    );
    for [file, name, value] in
        sql.rows("SELECT sourcefile, name, setting FROM pg_file_settings").await?
    {
        let must_differ = ["data_directory", "external_pid_file", "port"].contains(&&*name)
            || archive::inert(&name, &value).is_some();
        if must_differ && !own.iter().any(|it| Path::new(&file).starts_with(it)) {
            let home = layout.config.as_ref().unwrap_or(&layout.data).old.clone();
            return Err(Obstacle::Shared { file, name, home }.into());
        }
    }
    Ok(())
}

impl Host {
    /// A session on the Postgres of the usual supervise.
    pub(super) async fn old_postgres(&self) -> Result<Sql, ManagerError> {
        let section = &self.config.postgres;
        let login = Login::new(&self.config, &self.place.upgrade_password());
        Ok(self.user.during(login.own(&section.socket_dir, section.port)).await??)
    }

    /// The record with which an upgrade to `version`, or to the newest one, would begin.
    pub(super) async fn first_record(&self, version: Option<u32>) -> Result<Record, ManagerError> {
        let config = &self.config;
        let local = node::watched(config).await.ok_or(Obstacle::Stopped)?;
        let outside = self.manager.examine(config, &local).await?.filter(|it| *it != local.data);
        let from = self.old_postgres().await?.version;
        if version.is_some_and(|it| it <= from) {
            return Err(Obstacle::NotNewer(from).into());
        }
        let old = installed(from).ok_or_else(|| Obstacle::Missing(format!("Postgres {from}")))?;
        let same = |old: &Path| Directory {
            old: old.to_owned(),
            interim: old.to_owned(),
            is_swapped: false,
        };
        let places = Layout {
            from,
            to: version.unwrap_or_default(),
            data: same(&local.data),
            config: outside.as_deref().map(same),
            programs: same(&old),
            ..Layout::default()
        };
        let places = if self.is_left {
            let wal =
                self.user.during(async { place_of_wal(&local.data, (from, places.to)) }).await?;
            Layout { wal: wal.ok().flatten().map(|it| same(&it.old)), ..places }
        } else {
            self.user.during(async { with_new_places(places, version) }).await??
        };
        let unit = local.unit.unwrap_or_default();
        let layout = Layout {
            port: config.postgres.port,
            interim_port: free_port(Some(config.postgres.port), 1)?,
            api_port: free_port(self.manager.api_port(config), 1)?,
            cluster: local.cluster,
            is_enabled: systemd::is_enabled(&unit).await?,
            unit,
            file: local.file,
            ..places
        };
        // The proxy has the next port.
        let next =
            |listen: &String| free_port(listen.parse::<SocketAddr>().ok().map(|it| it.port()), 2);
        Ok(Record {
            rollout: self.rollout,
            phase: Phase::Admitted,
            is_left: self.is_left,
            layout,
            ports: [next(&config.api.supervise_listen)?, next(&config.web.supervise_listen)?],
            changes: Changes { units: Vec::new(), created: Vec::new() },
            altered: Default::default(),
            has_carried: false,
            kept: Vec::new(),
        })
    }

    /// A warning for each address that moves with the primary.
    async fn floating(&self) -> Vec<String> {
        let all = profile::of(self.config.manager).setup().floating(&self.config).await;
        let words = |it| {
            format!(
                "the floating address {it} moves up to twice during `pgcm upgrade finish`, which disconnects the clients of that address, as any failover does"
            )
        };
        all.iter().map(words).collect()
    }

    /// Describes the upgrade that is `open` here, or else a new one to `version`. An earlier one has `kept` these directories.
    pub(super) async fn survey(
        &self,
        open: Option<Record>,
        version: Option<u32>,
        kept: &[PathBuf],
    ) -> Result<Survey, ManagerError> {
        let is_new = open.is_none();
        let record = match open {
            Some(Record { layout, .. }) if version.is_some_and(|it| it != layout.to) => {
                return Err(Obstacle::Begun(layout.to).into());
            }
            Some(Record { phase, layout, .. }) if phase != Phase::Admitted => {
                return Ok(Survey { version: layout.to, ..Survey::default() });
            }
            Some(record) => record,
            None => self.first_record(version).await?,
        };
        let (layout, sql) = (&record.layout, self.old_postgres().await?);
        let data = &layout.data.interim;
        let size = sql.size_bytes().await?;
        let free = disk::free_bytes(parent(data))?;
        let mut plan = Vec::new();
        if is_new && !record.is_left {
            if free < size {
                return Err(Obstacle::Full {
                    path: parent(data).to_owned(),
                    needed: size >> 20,
                    free: free >> 20,
                }
                .into());
            }
            check_shared(&sql, layout).await?;
            self.check_units()?;
            plan = [places(layout), self.manager.plan(&self.site(&record)).await?].concat();
        }
        let upstream = self.manager.upstream(&self.site(&record)).await?;
        let capacity = capacity(&sql).await?;
        let limit = |(name, value, others): (String, u32, u32)| {
            Some((from_json(&format!("{name:?}")).ok()?, value, others))
        };
        Ok(Survey {
            version: layout.to,
            data: data.clone(),
            spare_bytes: free.saturating_sub(if record.is_left { 0 } else { size }),
            port: layout.port,
            free_ports: free_ports(layout.port, 1).collect(),
            api_ports: record
                .ports
                .into_iter()
                .chain([layout.api_port])
                .filter(|it| *it != 0)
                .collect(),
            extensions: extensions(&layout.programs.interim)
                .await
                .unwrap_or_default()
                .into_iter()
                .collect(),
            is_logical: capacity.is_logical,
            limits_slots: capacity.limits_slots,
            limits: capacity.limits.into_iter().filter_map(limit).collect(),
            upstream,
            plan,
            warnings: [warnings(layout, kept), self.floating().await].concat(),
        })
    }
}

/// What the operator should know before the upgrade begins.
fn warnings(layout: &Layout, kept: &[PathBuf]) -> Vec<String> {
    let (Directory { old, interim, .. }, device) =
        (&layout.data, |path: &Path| fs::metadata(path).ok().map(|it| it.dev()));
    let wal = layout.wal.as_ref().map_or(interim, |it| &it.interim);
    let elsewhere = [(old.clone(), interim, "data"), (old.join("pg_wal"), wal, "WAL")]
        .into_iter()
        .filter(|(old, new, _)| device(old) != device(parent(new)));
    let moved = elsewhere.map(|(_, interim, what)| {
        format!(
            "the new cluster has its {what} in {}, on another file system than the old one",
            interim.display()
        )
    });
    let left = kept.iter().filter(|it| it.exists()).map(|it| format!("the last upgrade has left {}, which `--delete-data` no longer deletes after this `start`", it.display()));
    let apart = fs::read_link(old.join("pg_wal")).ok().filter(|_| layout.wal.is_none());
    let apart =
        apart.map(|it| format!("`--delete-data` will not delete the old WAL in {}", it.display()));
    moved.chain(left).chain(apart).collect()
}

/// Where the new cluster is, for people.
fn places(layout: &Layout) -> Vec<String> {
    let mut lines = vec![format!("put the new cluster into {}", layout.data.interim.display())];
    let copy = |it: &Directory| {
        format!("copy the configuration in {} to {}", it.old.display(), it.interim.display())
    };
    lines
        .extend(layout.wal.as_ref().map(|it| format!("put its WAL into {}", it.interim.display())));
    lines.extend(layout.config.as_ref().map(copy));
    lines.extend(layout.directories().filter(|it| it.is_swapped).map(|it| {
        let [old, aside, new] =
            [&it.old, &it.retired(layout.from), &it.interim].map(|it| it.display().to_string());
        format!("at `finish`: rename {old} to {aside}, and {new} to {old}")
    }));
    lines.extend(links::to_old(layout).iter().map(|it| {
        format!("at `finish`: let the link {} lead to Postgres {}, unless another cluster uses the old one", it.display(), layout.to)
    }));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_directory_names_the_version_or_stands_beside_the_old_one() {
        let top = tempfile::tempdir().unwrap();
        let of = |old: &str| {
            fs::create_dir_all(top.path().join(old)).unwrap();
            let found = counterpart(&top.path().join(old), (9915, 9917), None)
                .map_err(|it| it.to_string())?;
            Ok::<_, String>((
                found.interim.strip_prefix(&top).unwrap().to_owned(),
                found.is_swapped,
            ))
        };
        assert_eq!(of("9915/main"), Ok(("9917/main".into(), false)));
        assert_eq!(of("data"), Ok(("data-9917".into(), true)));
        for (old, other) in [("9915/main", "9917/main/base"), ("data", "data-9915")] {
            fs::create_dir_all(top.path().join(other)).unwrap();
            assert!(of(old).unwrap_err().contains("pgcm deletes no data"), "{other}");
        }
    }
}
