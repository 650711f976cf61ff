//! The plan for a PgBouncer that a machine has got after it has joined.

use std::{path::Path, sync::Arc};

use pgcm_system::{error::chain, streams, user::Identity};

use crate::{
    config::Postgres,
    machine::place::Place,
    manager::profile,
    model::{AgentKind, Check, ClusterView, Finding, invitation::Node},
    setup::{
        SetupOptions,
        error::SetupError,
        init::Work,
        node,
        plan::{
            draft::Draft,
            finish::{Member, Parts},
        },
        pooler::{Process, survey::survey},
        record::Record,
        store_access,
    },
    store::Store,
};

/// What `init` or `join` has to do on a machine with this `record`.
pub(super) async fn plan(
    place: Place,
    record: Record,
    setup_options: &SetupOptions,
) -> Result<Work, SetupError> {
    let is_asked_for = !setup_options.databases.is_empty();
    let found = match draft(&place, &record, is_asked_for).await {
        // A repeated command succeeds also while the cluster is down.
        Err(error) if !is_asked_for => {
            let why = chain(&error);
            streams::aside(format_args!(
                "pgcm: cannot tell whether a new PgBouncer here leads to the primary: {why}"
            ));
            None
        }
        found => found?,
    };
    let Some((mut draft, store)) = found else { return Ok(Work::Done(place, Box::new(record))) };
    let (name, user) = (record.machine.name.clone(), Identity::of(&record.user)?);
    let Some(pooler) = draft.find_pooler(&name, setup_options).await? else {
        draft.notes.iter().for_each(|note| streams::aside(format_args!("pgcm: {note}")));
        return Ok(Work::Done(place, Box::new(record)));
    };
    if pooler.user != user {
        return Err(SetupError::OtherUser { found: pooler.user.name, needed: user.name });
    }
    let member = Member::Known { machine: record.machine, pin: record.pin };
    let parts = Parts { name, user, pooler: Some(pooler), store, member };
    Ok(Work::Plan(Box::new(draft.finish(parts).await?)))
}

/// Warns of each such PgBouncer, if the machine has joined with the configuration `file`. Only root can know that.
pub(crate) async fn unmanaged(file: &Path) -> Option<Vec<Finding>> {
    let (place, record) = Record::of_joined(file)?;
    let (mut draft, _) = draft(&place, &record, false).await.ok()??;
    let name = &record.machine.name;
    draft.find_fronts(name, &SetupOptions::default()).await.ok()?;
    let found = survey(draft.map(name).ok()?, &draft.managed(), &[]).await.ok()?;
    let command = if draft.found.api.ca_directory.as_os_str().is_empty() { "join" } else { "init" };
    let warn = |(process, _): &(Process, bool)| {
        let file = process.files.first().display();
        Check::AgentExpected.warn(
            format!(
                "pgcm does not manage the PgBouncer with {file} on {name}, so its clients get errors when the primary moves"
            ),
            format!("run `pgcm {command}` there again"),
        )
    };
    Some(found.ours.iter().map(warn).collect())
}

/// `None` if pgcm manages every PgBouncer here.
///
/// Without the fronts in its `record`, pgcm cannot tell whether it has left a node's PgBouncer alone for a reason. Then
/// it acts only if that `is_asked_for`.
async fn draft(
    place: &Place,
    record: &Record,
    is_asked_for: bool,
) -> Result<Option<(Draft, Arc<Store>)>, SetupError> {
    let mut draft = Draft::new(place.clone(), None, record.system_identifier.clone())?;
    let config = draft.given()?;
    (draft.found, draft.before) = (config.clone(), Some(record.clone()));
    let is_in_doubt = record.fronts.is_none() && record.machine.is_node() && !is_asked_for;
    // Then the operator has set up a proxy by hand, and keeps it up to date.
    let is_by_hand = record.machine.agents.contains(&AgentKind::Proxy)
        == config.pgbouncer.admin_sockets.is_empty();
    if is_by_hand && is_asked_for {
        streams::aside(format_args!(
            "pgcm: no PgBouncer is taken over, because pgbouncer.admin-sockets in {} was set by hand; add the PgBouncer there yourself",
            place.config().display()
        ));
    }
    if is_in_doubt || is_by_hand || draft.managed().others().await?.is_empty() {
        return Ok(None);
    }
    let store = store_access::connect(&config, &Identity::of(&record.user)?).await?;
    let view = store.upgrade().await?.active.ok_or(SetupError::NoPrimary)?;
    (draft.nodes, draft.fronts) = (nodes_of(&view), record.fronts.clone().unwrap_or_default());
    draft.system_identifier = view.system_identifier;
    if record.machine.is_node() {
        let manager = profile::of(config.manager).setup();
        let lost = SetupError::NoManager("first start Postgres with its cluster manager");
        draft.local = Some(node::watched(&config).await.ok_or(lost)?);
        draft.nodes = manager.nodes(&config).await.map_err(SetupError::Manager)?;
        draft.fronts.extend(manager.fronts(&config, &draft.nodes).await);
    }
    draft.map(&record.machine.name)?;
    Ok(Some((draft, store)))
}

/// An application machine cannot ask the cluster manager.
fn nodes_of(view: &ClusterView) -> Vec<Node> {
    let node = |(name, address): (&str, _)| Node {
        name: name.to_owned(),
        addresses: vec![address],
        port: view.ports.get(name).copied().unwrap_or(Postgres::default().port),
        role_port: None,
        runs: true,
        is_primary: name == view.primary.name,
    };
    view.others().chain([(&*view.primary.name, view.primary.address)]).map(node).collect()
}
