//! The plan for the first node of a cluster.

use std::sync::Arc;

use pgcm_system::user::Identity;

use crate::{
    config::{self, load},
    machine::{MachineError, changes::NewFile, place::Place},
    manager::{profile, setup::USER},
    model::{CLUSTER, Machine},
    setup::{
        SetupOptions,
        error::SetupError,
        node,
        plan::{Plan, Signer, draft::Draft, finish::Parts},
        record::Record,
        store_access,
    },
    store::Store,
    tls::issue::{self, Pair, Validity},
};

/// What a command has to do.
pub(crate) enum Work {
    Plan(Box<Plan>),
    /// This machine has joined the cluster before.
    Done(Place, Box<Record>),
}

/// `cluster` chooses between several on this machine.
pub(crate) async fn plan(
    cluster: Option<&str>,
    setup_options: &SetupOptions,
) -> Result<Work, SetupError> {
    let mut all = node::all().await?;
    let names: Vec<String> = all.iter().map(|it| it.cluster.clone()).collect();
    all.retain(|it| cluster.is_none_or(|name| it.cluster == name));
    let mut local = match (all.pop(), all.len(), names.len()) {
        (Some(only), 0, _) => only,
        (_, _, 0) => return Err(SetupError::NoManager("run this on a Postgres node")),
        _ => return Err(SetupError::WhichCluster(names)),
    };
    let identifier = node::examine(&mut local).await?;
    let has_joined = |(place, record): &(Place, Record)| {
        let watches = || load::load(&place.config()).is_ok_and(|it| node::watches(&it, &local));
        record.system_identifier == identifier || (record.machine.is_node() && watches())
    };
    if let Some((place, record)) = Record::all()?.into_iter().find(has_joined) {
        return Ok(Work::Done(place, Box::new(record)));
    }
    let (name, user) = (local.found.node.name.clone(), Identity::of(USER)?);
    let (namespace, without_etcd) =
        (format!("/pgcm/{}", local.cluster.trim_matches('/')), local.without_etcd.clone());
    let mut draft = Draft::new(
        Place::free(setup_options.file.as_deref(), &local.cluster)?,
        Some(local),
        identifier,
    )?;
    let is_given = draft.given()?.etcd.endpoints != config::Etcd::default().endpoints;
    if is_given {
        draft.found.etcd = config::Etcd::default();
    }
    if !draft.names_namespace() {
        draft.found.etcd.namespace = namespace;
    }
    let config = draft.config()?;
    node::test(&config).await?;
    let manager = profile::of(config.manager).setup();
    draft.nodes = manager.nodes(&config).await.map_err(SetupError::Manager)?;
    draft.find_address(&name, None).await?;
    draft.fronts = manager.fronts(&config, &draft.nodes).await;
    let store = find_etcd(&mut draft, &user, without_etcd.filter(|_| !is_given)).await?;
    let authority = find_authority(&mut draft, &store).await?;
    let pooler = draft.find_pooler(&name, setup_options).await?;
    let (trusted, key) = (authority.certificate.clone(), issue::new_key()?);
    let parts = Parts {
        name,
        user,
        pooler,
        store,
        key,
        signer: Signer::Own(authority),
        trusted,
        pin: None,
    };
    Ok(Work::Plan(Box::new(draft.finish(parts).await?)))
}

/// Without settings, it tries the etcd of this machine. `lacking` is why the cluster manager has none.
async fn find_etcd(
    draft: &mut Draft,
    user: &Identity,
    lacking: Option<String>,
) -> Result<Arc<Store>, SetupError> {
    let password = draft.place.file(store_access::PASSWORD);
    if password.exists() {
        draft.found.etcd.username = store_access::user_of(&draft.config()?.etcd);
        draft.found.etcd.password_file = password;
    }
    let section = draft.config()?.etcd;
    let store = store_access::connect(&section, user).await?;
    match (store.get(CLUSTER).await, lacking) {
        (Ok(_), _) => {}
        (Err(error), _) if section.username.is_empty() && store_access::wants_user(&error) => {
            return Err(SetupError::NoRole {
                commands: store_access::role_commands(&section, &draft.place, &user.name),
            });
        }
        (Err(_), Some(why)) => {
            let (nodes, commands) = store_access::etcd_commands(&draft.nodes);
            return Err(SetupError::NoEtcd { why, file: draft.place.config(), nodes, commands });
        }
        (Err(error), None) => return Err(error.into()),
    }
    if let Some(endpoints) = store_access::all_members(&store, &section, user).await {
        draft.found.etcd.endpoints = endpoints;
    }
    Ok(store)
}

/// The CA that this machine has already, or a new one. With the old one it may return to machines that have stayed.
async fn find_authority(draft: &mut Draft, store: &Store) -> Result<Pair, SetupError> {
    draft.found.api.ca_directory = draft.place.file("ca");
    let directory = draft.config()?.api.ca_directory;
    let (exists, machines) = (directory.join("ca.key").exists(), store.machines().await?);
    let hosts = Vec::from_iter(store.hosts().await?);
    match Machine::lack_signer(&machines) {
        true if !exists => return Err(SetupError::LostAuthority),
        false if !hosts.is_empty() => return Err(SetupError::Begun(hosts.join(", "))),
        _ => {}
    }
    if exists {
        let read = Identity::of(USER)?.during(async { Pair::read_authority(&directory) }).await;
        return Ok(read.map_err(MachineError::Switch)??);
    }
    let pair = issue::authority(Validity::ten_years())?;
    draft.files.push(NewFile::public(directory.join("ca.pem"), pair.certificate.clone()));
    draft.files.push(NewFile {
        mode: 0o640,
        ..NewFile::public(directory.join("ca.key"), pair.key.clone())
    });
    Ok(pair)
}
