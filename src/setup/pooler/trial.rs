//! Tests new templates against the primary, with a PgBouncer of pgcm's own.

use std::collections::{BTreeMap, BTreeSet};

use pgcm_system::{
    error::chain,
    files::{self, Owner},
};

use crate::{
    agent::proxy::{audition, context::Context, template},
    model::{ClusterView, Primary, invitation::Node},
    pgbouncer::{files::Files, trial},
    setup::{
        error::SetupError,
        pooler::{Pooler, ways::Map},
    },
};

impl Node {
    /// What a template knows if this node is the primary, and has no standbys.
    pub(in crate::setup) fn context(&self) -> Result<Context, SetupError> {
        let address = *self.addresses.first().ok_or(SetupError::NoPrimary)?;
        let mut view =
            ClusterView::new(Primary { name: self.name.clone(), address, timeline: 0 }, Vec::new());
        view.ports.insert(self.name.clone(), self.port);
        Ok(Context::new(address, Some(&view)))
    }
}

impl Pooler {
    /// Fails if a login that works now would not with the templates. Returns the users of [`audition::compare`]. Call it as
    /// PgBouncer's user.
    pub(super) async fn test(&self, map: Map<'_>) -> Result<BTreeSet<String>, SetupError> {
        let context = map.primary.context()?;
        let private = files::private_dir()
            .map_err(|source| SetupError::Change { path: std::env::temp_dir(), source })?;
        let mut rendered = BTreeMap::new();
        for (adopted, source) in &self.files {
            let mut text =
                template::render(&adopted.target.display().to_string(), source, &context)?;
            if let Some((path, line)) = &self.auth_file {
                let copy = private.path().join("auth_file");
                files::replace(&copy, line, Owner::Writer)?;
                text = text.replace(&*path.to_string_lossy(), &copy.to_string_lossy());
            }
            rendered.insert(adopted.target.clone(), text);
        }
        let mut local_users = BTreeSet::new();
        for process in &self.processes {
            let console = process.console();
            let Some(new) = Files::of(process.files.first(), &rendered) else { continue };
            trial::databases(&new)
                .await
                .map_err(|error| SetupError::Unusable(chain(&error).to_string()))?;
            let verdict =
                audition::compare(console, process.files.clone(), new, audition::Terms::default())
                    .await;
            local_users.extend(verdict.map_err(SetupError::Unusable)?);
        }
        Ok(local_users)
    }
}
