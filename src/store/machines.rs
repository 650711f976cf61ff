//! The machines that have joined, and the removal of all that pgcm has stored.

use std::collections::BTreeSet;

use etcd_client::{DeleteOptions, TxnOp};

use crate::{
    model::{AGENTS, CLUSTER, MACHINES, MASTER, Machine, format},
    store::{Put, Snapshot, Store, StoreError},
};

/// The namespace may also contain keys of others. The lock is not among these: its holder removes it.
const KEYS: [&str; 3] = [MASTER, CLUSTER, "/restart"];
const PREFIXES: [&str; 7] =
    [AGENTS, MACHINES, "/history/", "/events/", "/leaving/", "/upgrade/", "/passive/"];

impl Snapshot {
    pub fn machines(&self) -> Vec<Machine> {
        self.entries.iter().filter_map(|it| Machine::read(&it.key, &it.value)).collect()
    }
}

impl Store {
    pub async fn machines(&self) -> Result<Vec<Machine>, StoreError> {
        Ok(self.get_prefix(MACHINES).await?.machines())
    }

    /// The registered agents, as `host/kind`.
    pub async fn agents(&self) -> Result<Vec<String>, StoreError> {
        let all = self.get_prefix(AGENTS).await?.entries;
        Ok(all.iter().filter_map(|it| it.key.strip_prefix(AGENTS)).map(str::to_owned).collect())
    }

    /// The names of the machines that have joined, or have a registered agent.
    pub async fn hosts(&self) -> Result<BTreeSet<String>, StoreError> {
        let (machines, agents) = tokio::try_join!(self.machines(), self.agents())?;
        let hosts = agents.iter().filter_map(|it| Some(it.rsplit_once('/')?.0.to_owned()));
        Ok(hosts.chain(machines.into_iter().map(|it| it.name)).collect())
    }

    pub async fn add_machine(&self, machine: &Machine) -> Result<(), StoreError> {
        let (key, value) = (Machine::key_of(&machine.name), format::encode(machine));
        self.put_if(&[], &[Put { key, value, lease: 0 }]).await.map(drop)
    }

    pub async fn remove_machine(&self, name: &str) -> Result<(), StoreError> {
        let delete = TxnOp::delete(self.full(&Machine::key_of(name)), None);
        self.transact("delete a key", &[], vec![delete]).await.map(drop)
    }

    /// Deletes all keys of pgcm except the lock.
    pub async fn clear(&self) -> Result<(), StoreError> {
        let below = |it| TxnOp::delete(self.full(it), Some(DeleteOptions::new().with_prefix()));
        let keys = KEYS.map(|key| TxnOp::delete(self.full(key), None));
        let all = keys.into_iter().chain(PREFIXES.map(below)).collect();
        self.transact("delete keys", &[], all).await.map(drop)
    }

    /// The client URLs that the members announce.
    pub async fn member_urls(&self) -> Result<Vec<String>, StoreError> {
        let list = |mut client: etcd_client::Client| async move { client.member_list().await };
        let listed = self.members.call("list its members", list).await?;
        let mut urls: Vec<String> =
            listed.members().iter().flat_map(|it| it.client_urls().to_vec()).collect();
        urls.sort();
        Ok(urls)
    }
}
