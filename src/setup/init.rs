//! The plan for the first node of a cluster.

use std::sync::Arc;

use pgcm_system::user::Identity;

use crate::{
    config::{Servers, load},
    machine::{MachineError, changes::NewFile, place::Place},
    manager::{profile, setup::USER},
    model::{Machine, StoreKind},
    setup::{
        SetupOptions,
        error::SetupError,
        later, node,
        plan::{
            Application, Plan, Signer,
            draft::Draft,
            finish::{Member, Parts},
        },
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
        return later::plan(place, record, setup_options).await;
    }
    let (name, user) = (local.found.node.name.clone(), Identity::of(USER)?);
    let (namespace, without_store) =
        (format!("pgcm/{}", local.cluster.trim_matches('/')), local.without_store.clone());
    let mut draft = Draft::new(
        Place::free(setup_options.file.as_deref(), &local.cluster)?,
        Some(local),
        identifier,
    )?;
    let given = draft.given()?;
    if given.store == StoreKind::Kubernetes {
        return Err(SetupError::Kubernetes);
    }
    let is_given = given.servers().endpoints != Servers::usual(given.store).endpoints;
    let mut servers = draft.found.servers();
    let is_chosen = draft.names(&["store"])
        || ["endpoints", "namespace", "username"].iter().any(|key| draft.names(&["etcd", key]));
    if is_given || (is_chosen && given.store != servers.kind) {
        servers = Servers::usual(given.store);
    }
    if !draft.names(&[servers.kind.section(), "namespace"]) {
        // Consul's keys begin without a slash.
        let start = if servers.kind == StoreKind::Etcd { "/" } else { "" };
        servers.namespace = format!("{start}{namespace}");
    }
    let without_store = without_store.filter(|_| !is_given && servers.kind == StoreKind::Etcd);
    draft.found.set_servers(servers);
    let config = draft.config()?;
    node::test(&config).await?;
    let manager = profile::of(config.manager).setup();
    draft.nodes = manager.nodes(&config).await.map_err(SetupError::Manager)?;
    draft.find_address(&name, None).await?;
    draft.fronts = manager.fronts(&config, &draft.nodes).await;
    let store = find_store(&mut draft, &user, without_store).await?;
    let authority = find_authority(&mut draft, &store).await?;
    let pooler = draft.find_pooler(&name, setup_options).await?;
    let (trusted, key) = (authority.certificate.clone(), issue::new_key()?);
    let member =
        Member::New(Application { key, signer: Signer::Own(authority), trusted, pin: None });
    let parts = Parts { name, user, pooler, store, member };
    Ok(Work::Plan(Box::new(draft.finish(parts).await?)))
}

/// Without settings, it tries the etcd of this machine. `lacking` is why the cluster manager has none.
async fn find_store(
    draft: &mut Draft,
    user: &Identity,
    lacking: Option<String>,
) -> Result<Arc<Store>, SetupError> {
    let secret_file = store_access::secret_file(&draft.place, draft.found.store);
    if secret_file.exists() {
        let username = store_access::user_of(&draft.config()?.servers());
        draft.found.set_servers(Servers { username, secret_file, ..draft.found.servers() });
    }
    let config = draft.config()?;
    let (section, store) = (config.servers(), store_access::connect(&config, user).await?);
    match (store.check_access().await, lacking) {
        (Ok(()), _) => {}
        (Err(error), _) if !section.has_secret() && store_access::wants_user(&error) => {
            let commands = store_access::role_commands(&section, &draft.place, &user.name);
            let login = if section.kind == StoreKind::Consul {
                "a token in Consul"
            } else {
                "a user in etcd"
            };
            return Err(SetupError::NoRole { login, commands });
        }
        (Err(_), Some(why)) => {
            let (nodes, commands) = store_access::etcd_commands(&draft.nodes);
            return Err(SetupError::NoEtcd { why, file: draft.place.config(), nodes, commands });
        }
        (Err(error), None) => return Err(error.into()),
    }
    if let Some(endpoints) = store_access::all_members(&store, &config, user).await {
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
