//! Decides which texts of the templates the render loop uses.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    agent::proxy::{
        Proxy,
        context::{Context, LOCAL_OR_PRIMARY},
        desired::Desired,
        destinations::{Destination, Destinations},
        login_check::AllowedChanges,
        render::RenderError,
        render_check::Judgement,
    },
    pgbouncer::files::Files,
};

/// Files that a template includes may change at any time, so templates are tested again after this long.
const CHECK_AGAIN: Duration = Duration::from_secs(5);
/// A test starts several processes. For this long after a move, the first clients get the processors.
const CLIENTS_FIRST: Duration = Duration::from_millis(500);

impl Proxy {
    /// Tests the templates on the disk, if they or the cluster have changed. Good ones are used from the next pass on.
    pub(super) fn check_templates(&mut self, wanted: &Desired) {
        if self.now.witness.moved_at.is_some_and(|at| at.elapsed() < CLIENTS_FIRST) {
            return;
        }
        let templates = &self.options.templates;
        let texts: Vec<_> = templates.iter().map(|template| template.read().ok()).collect();
        let possible = Context::possible(wanted.address, wanted.view.as_ref());
        if self.checked_templates.as_ref().is_some_and(|(old, for_old, since)| {
            (old, for_old) == (&texts, &possible) && since.elapsed() < CHECK_AGAIN
        }) {
            return;
        }
        let started_with = self.started_with();
        let judged = self.render_check.judge(templates, &started_with, &possible);
        let judged = judged.and_then(|judgement| self.try_out(judgement, wanted));
        let has_error = |it: &Judgement| it.refused.is_some() || it.additional.is_some();
        let is_refused = judged.as_ref().is_some_and(has_error);
        // A file is written differently if PgBouncer reads it.
        let is_sorted = started_with.is_empty() || !self.render_check.needed().is_empty();
        let is_late = judged.is_none() && self.renderer.current().is_none() && is_sorted;
        let mut is_new = (is_refused || is_late) && self.renderer.recall();
        if let Some(mut judgement) = judged {
            self.note_destinations(&judgement.files, &possible, wanted);
            if let Some(refused) = &judgement.refused {
                let copies = self.renderer.take_back(&texts, refused);
                is_new |= !copies.is_empty();
                self.now.edits.extend(copies);
            }
            self.checked_templates = Some((texts, possible, Instant::now()));
            let mut good = std::mem::take(&mut judgement.good);
            let spare = std::mem::take(&mut judgement.spare).into_iter();
            good.extend(spare.filter(|(index, _)| !self.renderer.has(*index)));
            is_new |= self.renderer.accept(good);
            self.judgement = judgement;
        }
        if is_new {
            // The files for the passive cluster come from the texts in use.
            self.checked_templates =
                self.checked_templates.take().filter(|_| self.passive.is_none());
            self.wake.notify_one();
        }
    }

    /// Takes changed templates out of a `judgement` if clients could not work with them. `None` until that is known.
    fn try_out(&mut self, mut judgement: Judgement, wanted: &Desired) -> Option<Judgement> {
        let needed = self.render_check.needed();
        let mut changed = judgement
            .good
            .iter()
            .filter(|(it, text)| needed.contains(it) && self.renderer.is_new(**it, text));
        let is_adopted = changed.clone().all(|(it, text)| self.renderer.is_adopted(*it, text));
        let (Some((&index, _)), Some(files), Some(console)) =
            (changed.next(), judgement.files.first(), self.options.consoles.first())
        else {
            return Some(judgement);
        };
        let placement =
            wanted.view.as_ref().and_then(|it| self.render_check.placement(&judgement.files, it));
        let terms = AllowedChanges {
            read_only: placement.unwrap_or_default().read_only,
            is_edit: is_adopted,
        };
        if let Err(reason) = self.login_check.verdict(console, files, terms)? {
            let file = self.options.templates[index].source.clone();
            judgement.refused = Some(RenderError::Unusable { file, reason });
            judgement.good.retain(|index, _| !needed.contains(index));
            judgement.files.clear();
        }
        Some(judgement)
    }

    /// The primary of the passive cluster of an upgrade, with the files that PgBouncer would have for it.
    fn passive_destination(&self) -> Option<Destination> {
        let view = self.passive.as_ref()?;
        let texts = self.renderer.texts(&Context::new(view.primary.address, Some(view)));
        let files = Files::of(self.started_with().first()?, &texts)?;
        let port = view.ports.get(&view.primary.name).copied();
        Some(Destination {
            node: "the passive cluster".to_owned(),
            address: view.primary.address,
            port,
            files,
        })
    }

    /// Publishes where PgBouncer has to log in. `files` are PgBouncer's in each `possible` cluster.
    fn note_destinations(&self, files: &[Files], possible: &[Context], wanted: &Desired) {
        let Some(view) = &wanted.view else { return };
        let Some(placement) = self.render_check.placement(files, view) else { return };
        let mut nodes: Vec<Destination> = Vec::new();
        for (files, context) in files.iter().zip(possible) {
            let Some((name, address)) = context.primary() else { continue };
            // The example cluster may have the same names.
            let is_standby = view.standbys.iter().any(|it| it.address == Some(address));
            let is_real = is_standby || view.primary.address == address;
            // With readers, a database of theirs is on other nodes.
            let is_its = is_real && !context.has_readers();
            if is_its && !nodes.iter().any(|known| known.node == name) {
                let port = view.ports.get(name).copied();
                nodes.push(Destination {
                    node: name.to_owned(),
                    address,
                    port,
                    files: files.clone(),
                });
            }
        }
        let uses_local = self.renderer.uses(LOCAL_OR_PRIMARY);
        let found =
            Destinations { nodes, passive: self.passive_destination(), placement, uses_local };
        self.destinations.send_replace(Arc::new(found));
    }
}
