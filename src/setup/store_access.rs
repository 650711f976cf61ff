//! The way to the store, and the commands with which the operator opens it.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use pgcm_system::{error::chain, shell, user::Identity};

use crate::{
    config::{Config, Servers, section::secs},
    machine::{
        MachineError,
        place::{Place, plain},
    },
    model::{CLUSTER, StoreKind, invitation::Node},
    setup::error::SetupError,
    store::{Store, StoreError},
    wiring,
};

/// The file in which pgcm keeps its own password or token.
pub(super) fn secret_file(place: &Place, kind: StoreKind) -> PathBuf {
    place.file(if kind == StoreKind::Consul { "consul-token" } else { "etcd-password" })
}

/// A client of `servers` with more patience than the daemons of `config` have. It reads its files as `user`, as they will.
pub(super) async fn connect_to(
    servers: &Servers,
    config: &Config,
    user: &Identity,
) -> Result<Arc<Store>, SetupError> {
    let (mut config, limit) = (config.clone(), config.call_timeout().max(secs(5)));
    config.set_servers(servers.clone());
    (config.etcd.call_timeout, config.consul.call_timeout) = (limit, limit);
    let store =
        user.during(async { wiring::store(&config) }).await.map_err(MachineError::Switch)??;
    store.expire_abandoned().await;
    Ok(store)
}

/// The same for the store of `config`.
pub(super) async fn connect(config: &Config, user: &Identity) -> Result<Arc<Store>, SetupError> {
    connect_to(&config.servers(), config, user).await
}

fn is_remote(url: &str) -> bool {
    !["//127.", "//localhost", "//[::1]", "//0.0.0.0"].iter().any(|it| url.contains(it))
}

/// The URLs of Consul's agents on the `nodes`, if `section` names only the agent of this machine.
pub(super) fn agents_of_nodes(section: &Servers, nodes: &[Node]) -> Option<Vec<String>> {
    let is_local =
        section.kind == StoreKind::Consul && !section.endpoints.iter().any(|it| is_remote(it));
    let own = reqwest::Url::parse(section.endpoints.first().filter(|_| is_local)?).ok()?;
    let (scheme, port) = (own.scheme(), own.port_or_known_default()?);
    let addresses = nodes.iter().filter_map(|it| it.addresses.first());
    Some(addresses.map(|it| format!("{scheme}://{}", SocketAddr::new(*it, port))).collect())
}

/// Whether the store answers, but wants a user or a token.
pub(super) fn wants_user(error: &StoreError) -> bool {
    let words = chain(error).to_string();
    ["user name is empty", "permission denied"].iter().any(|it| words.contains(it))
}

/// The URLs at which other machines reach all members, if `config` has fewer, or only that of this machine.
pub(super) async fn all_members(
    store: &Store,
    config: &Config,
    user: &Identity,
) -> Option<Vec<String>> {
    let section = config.servers();
    let scheme = section.endpoints.first()?.split_inclusive("://").next()?;
    let mut endpoints = store.server_urls().await.ok()?;
    endpoints.retain(|it| is_remote(it) && it.starts_with(scheme));
    if endpoints.len() <= section.endpoints.iter().filter(|it| is_remote(it)).count() {
        return None;
    }
    let other = connect_to(&Servers { endpoints: endpoints.clone(), ..section }, config, user)
        .await
        .ok()?;
    other.get(CLUSTER).await.ok().map(|_| endpoints)
}

/// The name of pgcm's user and role in etcd, or of its policy in Consul.
pub(super) fn user_of(section: &Servers) -> String {
    plain(&section.namespace)
}

/// Runs `lines` with the rights of the store's administrator. The parentheses keep the question from reading the pasted text.
fn as_root(section: &Servers, lines: &str) -> String {
    let (question, login, names, endpoints) = match section.kind {
        StoreKind::Consul => (
            "A token of Consul that may write ACLs",
            "CONSUL_HTTP_TOKEN=\"$password\" CONSUL_HTTP_ADDR",
            ["CONSUL_CACERT", "CONSUL_CLIENT_CERT", "CONSUL_CLIENT_KEY"],
            section.endpoints.first().cloned().unwrap_or_default(),
        ),
        _ => (
            "Password of root in etcd",
            "ETCDCTL_USER=\"root:$password\" ETCDCTL_ENDPOINTS",
            ["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"],
            section.endpoints.join(","),
        ),
    };
    let files = names.into_iter().zip([&section.ca_file, &section.cert_file, &section.key_file]);
    let files = files.filter(|(_, path)| !path.as_os_str().is_empty());
    let files = files
        .map(|(name, path)| format!(" {name}={}", shell::line(&[&path.display().to_string()])));
    format!(
        "(\nset -eo pipefail\nread -rsp '{question}: ' password; echo\nexport {login}={}{}\n{lines})\n",
        shell::line(&[&endpoints]),
        files.collect::<String>()
    )
}

/// The commands that create pgcm's user or token, and the file with its secret.
pub(super) fn role_commands(section: &Servers, place: &Place, owner: &str) -> String {
    let (name, keys) = (user_of(section), shell::line(&[&format!("{}/", section.namespace)]));
    let file = secret_file(place, section.kind).display().to_string();
    if section.kind == StoreKind::Consul {
        let prefix = section.namespace.trim_matches('/');
        let rule = shell::line(&[&format!("key_prefix \"{prefix}/\" {{ policy = \"write\" }}")]);
        let lines = format!(
            "consul acl policy read -name {name} > /dev/null 2>&1 ||\n  \
             consul acl policy create -name {name} -rules {rule}\n\
             token=$(consul acl token create -description {name} -policy-name {name})\n\
             echo \"$token\" | sed -n 's/^SecretID: *//p' | install -D -o {owner} -m 0600 /dev/stdin {file}\n"
        );
        return as_root(section, &lines);
    }
    let lines = format!(
        "password=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')\n\
         echo \"$password\" | etcdctl user add {name} --interactive=false\n\
         echo \"$password\" | install -D -o {owner} -m 0600 /dev/stdin {file}\n\
         etcdctl role add {name}\n\
         etcdctl role grant-permission {name} --prefix=true readwrite {keys}\n\
         etcdctl user grant-role {name} {name}\n"
    );
    as_root(section, &lines)
}

/// The commands that remove that user or token, if `section` has it.
pub(super) fn removal_commands(section: &Servers, place: &Place) -> Option<String> {
    let (name, kept) = (user_of(section), place.directory());
    let lines = match section.kind {
        StoreKind::Etcd if name == section.username => {
            format!("etcdctl user delete {name}\netcdctl role delete {name}\n")
        }
        StoreKind::Consul if section.secret_file == secret_file(place, section.kind) => format!(
            "consul acl token list | awk '/^AccessorID:/ {{ id = $2 }} /^Description: *{name}$/ {{ print id }}' |\n  \
             xargs -r -n 1 consul acl token delete -id\n\
             consul acl policy delete -name {name}\n"
        ),
        _ => return None,
    };
    // A copy that pgcm has made is gone by then.
    let ca_file =
        if section.ca_file.starts_with(kept) { "CA_FILE".into() } else { section.ca_file.clone() };
    let section = Servers { ca_file, ..section.clone() };
    Some(as_root(&section, &lines))
}

/// The commands that give the machine `name` a client certificate. Its key is made here.
pub(super) fn certificate_commands(place: &Place, store: &str, name: &str, owner: &str) -> String {
    let (directory, subject) = (place.directory(), shell::line(&[&format!("/CN={name}")]));
    format!(
        "mkdir -p {0} && cd {0}\n\
         openssl req -new -newkey rsa:2048 -nodes -subj {subject} -keyout {store}.key -out {store}.csr\n\
         chown {owner}: {store}.key && chmod 600 {store}.key\n\
         # Sign {store}.csr where the CA of {store} is, and copy {store}.pem to this directory:\n\
         # openssl x509 -req -in {store}.csr -CA ca.crt -CAkey ca.key -days 730 -out {store}.pem \
         -extfile <(echo extendedKeyUsage=clientAuth)\n",
        directory.display()
    )
}

/// The names of up to three `nodes`, and the commands that make each a member of a new etcd.
pub(super) fn etcd_commands(nodes: &[Node]) -> (String, String) {
    let members: Vec<(&str, IpAddr)> =
        nodes.iter().filter_map(|it| Some((&*it.name, *it.addresses.first()?))).take(3).collect();
    let url = |address: IpAddr| format!("http://{}", SocketAddr::new(address, 2380));
    let all: Vec<String> =
        members.iter().map(|(_, address)| format!("{address}={}", url(*address))).collect();
    let choices: String = members.iter().map(|(_, address)| format!(" -e {address}")).collect();
    let own = if members.iter().any(|(_, it)| it.is_ipv6()) { "[$address]" } else { "$address" };
    let commands = format!(
        "apt-get install --yes etcd-server etcd-client\n\
         address=$(hostname -I | tr ' ' '\\n' | grep -Fx{choices})\n\
         if grep -qs ^ETCD_ /etc/default/etcd; then echo 'This machine has an etcd already. Nothing was changed.'; else\n\
         # This etcd has no users and no TLS. Open its ports only to machines with pgcm.\n\
         cat >> /etc/default/etcd <<END\n\
         ETCD_NAME=$address\n\
         ETCD_DATA_DIR=/var/lib/etcd/pgcm\n\
         ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:2379,http://{own}:2379\n\
         ETCD_ADVERTISE_CLIENT_URLS=http://{own}:2379\n\
         ETCD_LISTEN_PEER_URLS=http://{own}:2380\n\
         ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{own}:2380\n\
         ETCD_INITIAL_CLUSTER={}\n\
         ETCD_AUTO_COMPACTION_MODE=periodic\n\
         ETCD_AUTO_COMPACTION_RETENTION=24h\n\
         END\n\
         systemctl enable etcd && systemctl restart --no-block etcd\n\
         fi\n",
        all.join(",")
    );
    (members.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", "), commands)
}
