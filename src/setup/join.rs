//! The plan for a machine that has a token.

use std::{fs::Permissions, os::unix::fs::PermissionsExt, path::PathBuf, sync::Arc};

use pgcm_system::{
    error::chain,
    files::{self, Owner},
    user::Identity,
};

use crate::{
    config::{Config, Servers, load},
    machine::{MachineError, changes::NewFile, place::Place},
    manager::{
        profile,
        setup::{Local, USER},
    },
    model::{
        ClusterView, StoreKind,
        invitation::{Access, Invitation, Role, Token},
    },
    rpc::{authority::Authority, pb},
    setup::{
        SetupOptions,
        error::SetupError,
        init::Work,
        later, node,
        plan::{
            Application, Signer,
            draft::Draft,
            finish::{Member, Parts},
        },
        record::Record,
        store_access,
    },
    store::{Store, StoreError, upgrade::Stored},
    tls::issue,
    wiring,
};

/// Keeps the key of an attempt that has failed, so that the next one does not use the token again.
pub(super) fn spare_key(pin: &str) -> PathBuf {
    format!("/run/pgcm-join-{pin}.key").into()
}

pub(crate) async fn plan(token: &Token, setup_options: &SetupOptions) -> Result<Work, SetupError> {
    if let Some((place, record)) = Record::all()?.into_iter().find(|(_, it)| it.pin == token.pin) {
        return later::plan(place, record, setup_options).await;
    }
    let key = files::read_secret(&spare_key(&token.pin)).or_else(|_| issue::new_key())?;
    let (secret, public_key) = (token.secret.clone(), issue::public_key(&key)?);
    let mut applicant =
        pb::Applicant { secret, role: token.role.to_string(), name: String::new(), public_key };
    let authority = Authority::of_token(token)?;
    let (local, invitation) = match token.role {
        Role::Node => {
            as_node(&authority, &mut applicant).await.map(|(local, it)| (Some(local), it))?
        }
        Role::App => {
            applicant.name = own_name(setup_options)?;
            (None, authority.invite(&applicant).await?)
        }
    };
    let Invitation { system_identifier, ca: trusted, store: access, nodes, fronts, web_listen } =
        invitation;
    let (name, is_node) = (applicant.name.clone(), local.is_some());
    let cluster = access.namespace.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let mut draft =
        Draft::new(Place::free(setup_options.file.as_deref(), cluster)?, local, system_identifier)?;
    (draft.nodes, draft.fronts) = (nodes, fronts);
    draft.found.node.name.clone_from(&name);
    draft.found.web.supervise_listen.clone_from(&web_listen);
    if is_node {
        let config = draft.config()?;
        node::test(&config).await?;
        // Root can read more than the supervise that has answered.
        let own = profile::of(config.manager).setup().fronts(&config, &draft.nodes).await;
        draft.fronts.extend(own.into_iter().filter(|it| it.is_floating));
    }
    draft.find_address(&name, Some(token.api.ip())).await?;
    if !is_node {
        // Here it is only the port at which the nodes are asked.
        draft.found.web.supervise_listen = web_listen;
    }
    let pooler = draft.find_pooler(&name, setup_options).await?;
    let user = pooler.as_ref().map_or_else(|| Identity::of(USER), |it| Ok(it.user.clone()))?;
    let store = reach_store(&mut draft, access, &user).await?;
    let Stored { active, passive, .. } = store.upgrade().await?;
    let is_other = |view: &ClusterView| view.system_identifier != draft.system_identifier;
    if store.hosts().await?.is_empty()
        || (active.as_ref().is_some_and(is_other) && passive.as_ref().is_none_or(is_other))
    {
        return Err(SetupError::OtherStore(draft.config()?.servers().describe()));
    }
    let agents = store.agents().await?;
    let late = draft
        .nodes
        .iter()
        .filter(|it| it.runs && !agents.contains(&format!("{}/supervise", it.name)));
    let late: Vec<&str> = late.map(|it| &*it.name).collect();
    if !is_node && !late.is_empty() {
        return Err(SetupError::NodesFirst(late.join(" and ")));
    }
    let (signer, pin) = (Signer::Other(Box::new(authority), applicant), Some(token.pin.clone()));
    let member = Member::New(Application { key, signer, trusted, pin });
    Ok(Work::Plan(Box::new(draft.finish(Parts { name, user, pooler, store, member }).await?)))
}

fn own_name(setup_options: &SetupOptions) -> Result<String, SetupError> {
    let file = Place::of(setup_options.file.as_deref())?.config();
    Ok(wiring::node_name(&if file.exists() { load::load(&file)? } else { Config::default() })?)
}

/// The node of this machine that belongs to the cluster of the token. The `applicant` gets its name.
async fn as_node(
    authority: &Authority,
    applicant: &mut pb::Applicant,
) -> Result<(Local, Invitation), SetupError> {
    let mut last = SetupError::NoManager(
        "on a node, first start Postgres with its cluster manager; on an application machine, use the other token",
    );
    for mut local in node::all().await? {
        applicant.name.clone_from(&local.found.node.name);
        match (node::examine(&mut local).await, authority.invite(applicant).await) {
            (Ok(own), Ok(invitation)) if own == invitation.system_identifier => {
                return Ok((local, invitation));
            }
            (Ok(_), Ok(_)) => last = SetupError::OtherCluster,
            (_, Err(error)) => last = error.into(),
            (Err(error), _) => last = error,
        }
    }
    Err(last)
}

/// Adds the way to the store to the `draft`. Returns the new files that it names.
fn adopt_access(draft: &mut Draft, access: Access) -> Result<Vec<NewFile>, SetupError> {
    let Access { kind, datacenter, endpoints, namespace, primary_key, user, ca, shows_certificate } =
        access;
    let mut section =
        Servers { kind, datacenter, endpoints, namespace, primary_key, ..Servers::default() };
    let (found, given) = (draft.found.servers_of(kind), draft.given()?.servers_of(kind));
    let file = |ending: &str| draft.place.file(&format!("{}{ending}", kind.section()));
    if kind == StoreKind::Consul && draft.found.store == kind {
        // Each node has its own agent. That of the first node would be gone with that node.
        section.endpoints = found.endpoints;
    }
    if file(".pem").exists() {
        [section.cert_file, section.key_file] = [".pem", ".key"].map(file);
    } else if shows_certificate {
        // A node uses the certificate that its cluster manager has.
        (section.cert_file, section.key_file) = (found.cert_file, found.key_file);
    }
    let (mut files, (name, secret)) = (Vec::new(), user.unzip());
    section.username = name.unwrap_or_default();
    if let Some(secret) = secret.filter(|_| given.secret_file.as_os_str().is_empty()) {
        section.secret_file = store_access::secret_file(&draft.place, kind);
        files.push(NewFile::secret(section.secret_file.clone(), secret));
    }
    if let Some(ca) = ca.filter(|_| given.ca_file.as_os_str().is_empty()) {
        let own = Some(found.ca_file)
            .filter(|it| crate::tls::only_certificates(it).is_ok_and(|it| it == ca));
        section.ca_file = own.clone().unwrap_or(file("-ca.pem"));
        files.extend(own.is_none().then(|| NewFile::public(section.ca_file.clone(), ca)));
    }
    draft.found.set_servers(section);
    Ok(files)
}

/// A client of `section`, and whether the store admits it. A machine without a Consul agent gets those of the nodes.
async fn try_store(
    draft: &mut Draft,
    section: &Servers,
    user: &Identity,
) -> Result<Result<Arc<Store>, StoreError>, SetupError> {
    let config = draft.config()?;
    let store = store_access::connect_to(section, &config, user).await?;
    let Err(error) = store.check_access().await else { return Ok(Ok(store)) };
    if let Some(endpoints) = store_access::agents_of_nodes(section, &draft.nodes)
        && draft.local.is_none()
        && !draft.names(&["consul", "endpoints"])
    {
        let other = Servers { endpoints, ..section.clone() };
        let store = store_access::connect_to(&other, &config, user).await?;
        if store.check_access().await.is_ok() {
            draft.found.consul.endpoints = other.endpoints;
            return Ok(Ok(store));
        }
    }
    Ok(Err(error))
}

/// Adds the way to the store to the `draft`, and tries it with copies of its files.
async fn reach_store(
    draft: &mut Draft,
    access: Access,
    user: &Identity,
) -> Result<Arc<Store>, SetupError> {
    let shows_certificate = access.shows_certificate;
    let files = adopt_access(draft, access)?;
    let mut section = draft.config()?.servers();
    let copy = async {
        let private = files::private_dir().map_err(MachineError::change(&std::env::temp_dir()))?;
        for (path, name) in [(&mut section.secret_file, "password"), (&mut section.ca_file, "ca")] {
            let Some(file) = files.iter().find(|it| it.path == *path) else { continue };
            *path = private.path().join(name);
            files::replace_with_mode(
                path,
                &file.text,
                Owner::Writer,
                Some(Permissions::from_mode(0o600)),
            )?;
        }
        Ok::<_, SetupError>(private)
    };
    let private = user.during(copy).await.map_err(MachineError::Switch)??;
    draft.files.extend(files);
    let reached = try_store(draft, &section, user).await;
    user.during(async { drop(private) }).await.map_err(MachineError::Switch)?;
    match reached? {
        Ok(store) => Ok(store),
        Err(error) if shows_certificate && section.cert_file.as_os_str().is_empty() => {
            let commands = store_access::certificate_commands(
                &draft.place,
                section.kind.section(),
                &draft.found.node.name,
                &user.name,
            );
            Err(SetupError::NoClientCertificate { why: chain(&error).to_string(), commands })
        }
        Err(error) => Err(error.into()),
    }
}
