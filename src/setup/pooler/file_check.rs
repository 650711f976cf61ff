//! Tests the files that PgBouncer is to get, with a PgBouncer of pgcm's own.

use std::collections::{BTreeMap, BTreeSet};

use pgcm_system::{
    error::chain,
    files::{self, Owner},
};

use crate::{
    agent::proxy::{context::Context, login_check, template},
    machine::MachineError,
    model::{ClusterView, Primary, invitation::Node},
    pgbouncer::{files::Files, sandbox},
    setup::{
        error::SetupError,
        pooler::{Pooler, edit::Adopted, processes, routes::Map},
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
    /// Fails if a login that works now would not with the templates. Returns the users of [`login_check::compare`]. Call it as
    /// PgBouncer's user.
    pub(super) async fn test(&self, map: Map<'_>) -> Result<BTreeSet<String>, SetupError> {
        let context = map.primary.context()?;
        let private = files::private_dir()
            .map_err(|source| MachineError::Change { path: std::env::temp_dir(), source })?;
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
            sandbox::databases(&new)
                .await
                .map_err(|error| SetupError::Unusable(chain(&error).to_string()))?;
            let verdict = login_check::compare(
                console,
                process.files.clone(),
                new,
                login_check::AllowedChanges::default(),
            )
            .await;
            local_users.extend(verdict.map_err(SetupError::Unusable)?);
        }
        Ok(local_users)
    }
}

/// Tries the original texts of the `adopted` files. Returns why they may not work.
///
/// # Errors
/// If PgBouncer `is_reloaded` with them, and a login that is in use would then fail. Nothing else may keep pgcm from leaving.
pub(in crate::setup) async fn test_originals(
    adopted: &[Adopted],
    is_reloaded: bool,
) -> Result<Option<String>, SetupError> {
    let texts = adopted.iter().map(|it| (it.target.clone(), it.original.clone())).collect();
    let mut doubt = None;
    for process in processes().await? {
        let (console, old) = (process.console(), &process.files);
        let test = async {
            let is_adopted = adopted.iter().any(|it| old.contains(&it.target));
            let new = Files::of(old.first(), &texts).filter(|_| is_adopted)?;
            let terms = login_check::AllowedChanges::default();
            let why = login_check::compare(console.clone(), old.clone(), new.clone(), terms)
                .await
                .err()?;
            Some((why, login_check::broken_login(&console, old, &new).await))
        };
        match process.user.during(test).await.map_err(MachineError::Switch)? {
            Some((_, Some(why))) if is_reloaded => return Err(SetupError::OldRoute(why)),
            found => doubt = doubt.or(found.map(|(why, _)| why)),
        }
    }
    Ok(doubt)
}
