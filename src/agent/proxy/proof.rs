//! The part of the render loop that reloads PgBouncer, and proves that it uses the rendered files.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use pgcm_system::{clock, error::chain};
use slog::info;

use crate::{
    agent::proxy::{
        Proxy,
        reload::{self, Change, Expected, Process},
        state::Part,
    },
    pgbouncer::files::Files,
};

impl Proxy {
    /// Reloads PgBouncer if needed, and notes whether it uses its files. `is_written`: they name the current primary.
    pub(super) async fn prove(&mut self, change: Change, is_written: bool) {
        let Some(rendered) = self.renderer.current() else {
            // The first render check needs to know what PgBouncer reads.
            return reload::identify(&mut self.processes).await;
        };
        let files: BTreeMap<PathBuf, Option<Files>> = tokio::task::block_in_place(|| {
            let of = |first: PathBuf| (first.clone(), Files::of(&first, &rendered.texts));
            self.started_with().into_iter().map(of).collect()
        });
        let known = files.iter().filter_map(|(first, files)| {
            Some((first.clone(), self.render_check.databases(files.as_ref()?).cloned()))
        });
        let expected = Expected { databases: known.collect(), primary: self.address() };
        if !expected.databases.values().all(|known| matches!(known.as_deref(), Some(Ok(_)))) {
            self.render_check.test_first(&files.values().flatten().collect::<Vec<_>>());
        }
        let untested = |first: &PathBuf| matches!(expected.databases.get(first), Some(None));
        let tested: BTreeSet<PathBuf> =
            files.into_keys().filter(|first| !untested(first)).collect();
        if !self.rendered_readers.is_subset(&self.now.readers) {
            // PgBouncer uses them before its answer is here.
            self.now.readers.extend(self.rendered_readers.iter().cloned());
            self.state.send_modify(|it| it.readers.clone_from(&self.now.readers));
        }
        let answers = reload::follow(&mut self.processes, expected, change).await;
        self.now.address = self.address();
        if !self.processes.iter().zip(&answers).any(|(it, answer)| it.may_have_older_files(answer))
        {
            self.now.readers.clone_from(&self.rendered_readers);
        }
        self.now.reloads = self.processes.iter().map(Process::reloads).sum();
        // Until PgBouncer's files are tested, its answer to a RELOAD proves nothing.
        let is_tested =
            self.processes.iter().filter_map(Process::file).all(|it| tested.contains(it));
        let proven =
            answers.iter().all(Result::is_ok) && is_written && (is_tested || self.now.proven);
        let forgotten = answers.iter().flatten().find_map(Clone::clone);
        let trouble = answers.into_iter().find_map(Result::err);
        if proven && !self.now.proven && !self.processes.is_empty() {
            info!(self.log, "PgBouncer follows the primary"; "event" => "proxy.follow.prove",
                "address" => self.now.address.map(|address| address.to_string()),
                "processes" => self.processes.len());
        }
        self.now.proven = proven;
        if proven {
            self.now.ready = true;
            self.now.proven_unix_ms = clock::unix_ms();
        }
        self.note(Part::Pgbouncer, trouble.map(|error| chain(&error).to_string()));
        self.note(Part::Forgotten, forgotten);
    }

    /// The file that each PgBouncer was started with. While none is known, it is the one that pgcm writes.
    pub(super) fn started_with(&self) -> BTreeSet<PathBuf> {
        let files = self.processes.iter().filter_map(Process::file);
        let mut files: BTreeSet<PathBuf> = files.cloned().collect();
        if files.is_empty() && !self.processes.is_empty() {
            let template = self.options.templates.first();
            files.extend(template.map(|template| template.target.clone()));
        }
        files
    }
}
