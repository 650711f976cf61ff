//! Finds out which PgBouncers of this machine lead to the primary, and are not managed yet.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    path::PathBuf,
};

use crate::{
    agent::proxy::edits::is_marked,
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
        record::Record,
    },
};

/// What the proxy of this machine has already.
#[derive(Debug, Default)]
pub(in crate::setup) struct Managed {
    pub sockets: Vec<PathBuf>,
    /// The files that it writes.
    files: Vec<PathBuf>,
    /// Then the PgBouncers that the proxy of another cluster has are left out too.
    has_joined: bool,
}

impl Managed {
    pub(in crate::setup) fn of(config: &Config) -> Self {
        let sockets = config.pgbouncer.admin_sockets.clone();
        let templates = config.proxy.templates.iter().filter(|_| !sockets.is_empty());
        Self { files: templates.map(|it| it.target.clone()).collect(), sockets, has_joined: true }
    }

    /// Whether the `file` of one of the [others](Self::others), with this `text`, is a copy of one that pgcm writes.
    pub(super) fn is_copy(&self, file: &PathBuf, text: &str) -> bool {
        self.has_joined && is_marked(text) && !self.files.contains(file)
    }

    /// The other PgBouncers of this machine.
    pub(in crate::setup) async fn others(&self) -> Result<Vec<Process>, SetupError> {
        // Only the records tell a file of another cluster from a copy of it.
        let records = if self.has_joined { Record::all()? } else { Vec::new() };
        let written = records.iter().flat_map(|(_, it)| it.written());
        let foreign = Vec::from_iter(written.filter(|it| !self.files.contains(it)));
        let mut all = processes().await?;
        all.retain(|process| self.sockets.iter().all(|it| real(it) != real(&process.socket)));
        all.retain(|process| !foreign.iter().any(|it| process.files.contains(it)));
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
