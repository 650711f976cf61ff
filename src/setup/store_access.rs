//! The way to etcd, and the commands with which the operator opens it.

use std::{net::IpAddr, path::Path, sync::Arc};

use pgcm_system::{error::chain, shell, user::Identity};

use crate::{
    config::{self, Config, section::secs},
    machine::{
        MachineError,
        place::{Place, plain},
    },
    model::{CLUSTER, invitation::Node},
    setup::error::SetupError,
    store::{Store, StoreError},
    wiring,
};

pub(super) const PASSWORD: &str = "etcd-password";

/// A client with more patience than the daemons have. It reads its files as `user`, as they will.
pub(super) async fn connect(
    section: &config::Etcd,
    user: &Identity,
) -> Result<Arc<Store>, SetupError> {
    let call_timeout = section.call_timeout.max(secs(5));
    let config =
        Config { etcd: config::Etcd { call_timeout, ..section.clone() }, ..Config::default() };
    Ok(user.during(async { wiring::store(&config) }).await.map_err(MachineError::Switch)??)
}

/// Whether etcd answers, but wants a user.
pub(super) fn wants_user(error: &StoreError) -> bool {
    let words = chain(error).to_string();
    ["user name is empty", "permission denied"].iter().any(|it| words.contains(it))
}

/// The URLs at which other machines reach all members, if `section` has fewer, or only that of this machine.
pub(super) async fn all_members(
    store: &Store,
    section: &config::Etcd,
    user: &Identity,
) -> Option<Vec<String>> {
    let is_remote = |url: &String| {
        !["//127.", "//localhost", "//[::1]", "//0.0.0.0"].iter().any(|it| url.contains(it))
    };
    let scheme = section.endpoints.first()?.split_inclusive("://").next()?;
    let mut endpoints = store.server_urls().await.ok()?;
    endpoints.retain(|it| is_remote(it) && it.starts_with(scheme));
    if endpoints.len() <= section.endpoints.iter().filter(|it| is_remote(it)).count() {
        return None;
    }
    let other = connect(&config::Etcd { endpoints: endpoints.clone(), ..section.clone() }, user)
        .await
        .ok()?;
    other.get(CLUSTER).await.ok().map(|_| endpoints)
}

/// The name of pgcm's user and role.
pub(super) fn user_of(section: &config::Etcd) -> String {
    plain(&section.namespace)
}

/// Runs `lines` with the rights of etcd's root. The parentheses keep the question from reading the pasted text.
fn as_root(section: &config::Etcd, lines: &str) -> String {
    let files =
        [("CACERT", &section.ca_file), ("CERT", &section.cert_file), ("KEY", &section.key_file)];
    let files = files.into_iter().filter(|(_, path)| !path.as_os_str().is_empty());
    let files = files.map(|(name, path)| {
        format!(" ETCDCTL_{name}={}", shell::line(&[&path.display().to_string()]))
    });
    format!(
        "(\nset -e\nread -rsp 'Password of root in etcd: ' password; echo\n\
         export ETCDCTL_USER=\"root:$password\" ETCDCTL_ENDPOINTS={}{}\n{lines})\n",
        shell::line(&[&section.endpoints.join(",")]),
        files.collect::<String>()
    )
}

/// The commands that create pgcm's user, and the file with its password.
pub(super) fn role_commands(section: &config::Etcd, place: &Place, owner: &str) -> String {
    let (name, keys) = (user_of(section), shell::line(&[&format!("{}/", section.namespace)]));
    let file = place.file(PASSWORD).display().to_string();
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

/// The commands that remove that user, if `section` has it.
pub(super) fn removal_commands(section: &config::Etcd, kept: &Path) -> Option<String> {
    let name = Some(user_of(section)).filter(|it| *it == section.username)?;
    // A copy that pgcm has made is gone by then.
    let ca_file =
        if section.ca_file.starts_with(kept) { "CA_FILE".into() } else { section.ca_file.clone() };
    let section = config::Etcd { ca_file, ..section.clone() };
    Some(as_root(&section, &format!("etcdctl user delete {name}\netcdctl role delete {name}\n")))
}

/// The commands that give the machine `name` a client certificate. Its key is made here.
pub(super) fn certificate_commands(place: &Place, name: &str, owner: &str) -> String {
    let (directory, subject) = (place.directory(), shell::line(&[&format!("/CN={name}")]));
    format!(
        "mkdir -p {0} && cd {0}\n\
         openssl req -new -newkey rsa:2048 -nodes -subj {subject} -keyout etcd.key -out etcd.csr\n\
         chown {owner}: etcd.key && chmod 600 etcd.key\n\
         # Sign etcd.csr where the CA of etcd is, and copy etcd.pem to this directory:\n\
         # openssl x509 -req -in etcd.csr -CA ca.crt -CAkey ca.key -days 730 -out etcd.pem \
         -extfile <(echo extendedKeyUsage=clientAuth)\n",
        directory.display()
    )
}

/// The names of up to three `nodes`, and the commands that make each a member of a new etcd.
pub(super) fn etcd_commands(nodes: &[Node]) -> (String, String) {
    let members: Vec<(&str, IpAddr)> =
        nodes.iter().filter_map(|it| Some((&*it.name, *it.addresses.first()?))).take(3).collect();
    let url = |address: IpAddr| format!("http://{}", std::net::SocketAddr::new(address, 2380));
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
