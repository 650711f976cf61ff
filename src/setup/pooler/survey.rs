//! Finds out which PgBouncers of this machine lead to the primary, and are not managed yet.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    path::{Path, PathBuf},
};

use pgcm_system::files;

use crate::{
    agent::proxy::edits::{is_marked, naming},
    config::Config,
    pgbouncer::files::real,
    setup::{
        error::SetupError,
        pooler::{
            Process,
            edit::{Edits, OriginalRoute},
            processes,
            routes::Map,
            server,
        },
    },
};

/// What the proxy of this machine has already.
#[derive(Debug, Default)]
pub(in crate::setup) struct Managed {
    pub sockets: Vec<PathBuf>,
    /// The files that it writes.
    files: Vec<PathBuf>,
    /// How those files begin, and so their copies.
    marks: Vec<String>,
    /// Then the PgBouncers that the proxy of another cluster has are left out too.
    has_joined: bool,
}

impl Managed {
    pub(in crate::setup) fn of(config: &Config) -> Self {
        let sockets = config.pgbouncer.admin_sockets.clone();
        let templates = config.proxy.templates.iter().filter(|_| !sockets.is_empty());
        let (files, marks) = templates.map(|it| (it.target.clone(), naming(&it.source))).unzip();
        Self { files, marks, sockets, has_joined: true }
    }

    /// Whether a file with this `text` is one that the proxy writes, or a copy of it.
    pub(super) fn has_marked(&self, text: &str) -> bool {
        self.marks.iter().any(|it| text.starts_with(it))
    }

    /// The other PgBouncers of this machine.
    pub(in crate::setup) async fn others(&self) -> Result<Vec<Process>, SetupError> {
        let is_foreign = |file: &Path| {
            self.has_joined
                && self.files.iter().all(|it| it != file)
                && files::read_commented(file)
                    .is_ok_and(|it| is_marked(&it) && !self.has_marked(&it))
        };
        let mut all = processes().await?;
        all.retain(|process| self.sockets.iter().all(|it| real(it) != real(&process.socket)));
        all.retain(|process| !process.files.entries().iter().any(|it| is_foreign(it.file)));
        Ok(all)
    }
}

/// Where the databases of the PgBouncers lead that pgcm does not manage.
#[derive(Default)]
pub(in crate::setup) struct Survey {
    /// Those with a database at the primary, and whether one has used the Postgres of its node.
    pub ours: Vec<(Process, bool)>,
    /// All other databases, for people.
    pub(super) others: Vec<String>,
    pub(super) edits: BTreeMap<PathBuf, Edits>,
    pub(super) floating: Option<IpAddr>,
}

/// Looks at each database. Those that are `named` lead to the primary in any case.
pub(in crate::setup) async fn survey(
    map: Map<'_>,
    managed: &Managed,
    named: &[String],
) -> Result<Survey, SetupError> {
    let (mut found, mut known, mut unseen) = (Survey::default(), HashMap::new(), named.to_vec());
    for mut process in managed.others().await? {
        let (files, mut is_ours, mut was_local) = (process.files.clone(), false, false);
        for entry in files.entries().iter().filter(|it| it.is_database()) {
            let server = server(entry, &mut known).await;
            let is_named = named.iter().any(|it| it == entry.key);
            unseen.retain(|it| it != entry.key);
            if managed.files.iter().any(|it| it == entry.file) {
                // Another process shares this file.
                is_ours = true;
            } else if let Some(way) =
                map.way(&server).or_else(|| is_named.then(|| (map.named_way(&server), map.port())))
            {
                (is_ours, was_local) = (true, was_local || way.0 == OriginalRoute::Local);
                found.floating = found.floating.or(map.floating().find(|it| server.is_at(*it)));
                let edits = found.edits.entry(entry.file.to_owned()).or_default();
                edits.databases.insert(entry.line, way);
            } else {
                process.fixed.push(entry.key.to_owned());
                let host = entry.option("host").unwrap_or("a Unix socket".into());
                found.others.push(format!("{} is at {host}, port {}", entry.key, server.port));
            }
        }
        found.ours.extend(is_ours.then_some((process, was_local)));
    }
    // A repeated command names the databases that follow already.
    let unknown = unseen.pop().filter(|_| managed.sockets.is_empty());
    unknown.map_or(Ok(found), |name| Err(SetupError::UnknownDatabase(name)))
}
