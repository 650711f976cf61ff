//! What the stores with one document must do besides the contract.
//!
//! Their servers take seconds to start. So all promises share one, and each gets a store with another name.

use std::{sync::Arc, time::Duration};

use pgcm::{
    config::Config,
    model::{Change, HISTORY, change::key},
    store::{Put, Store, Swap, history, lease::Lease},
    wiring,
};
use pgcm_system::{error::chain, log::discard};
use pgcm_testing::eventually;

use super::{Server, maintained};
use crate::support::{consul::ConsulServer, etcd::put, kubernetes::ApiServer};

/// One store on a shared server.
struct Named<'a, S>(&'a mut S, String);

impl Server for Named<'_, ConsulServer> {
    fn client(&self) -> Arc<Store> {
        wiring::store(&self.0.config(&self.1)).unwrap()
    }

    async fn restart(&mut self) {
        self.0.start().await;
    }
}

impl Server for Named<'_, ApiServer> {
    fn client(&self) -> Arc<Store> {
        wiring::store(&self.0.config(&self.1, "pgcm")).unwrap()
    }

    async fn restart(&mut self) {
        self.0.start().await;
    }
}

/// Runs each promise with a store of its own.
macro_rules! in_turn {
    ($server:ident: $($promise:path),*) => {{
        let mut names = (0..).map(|it| format!("store-{it}"));
        $(
            eprintln!("{}", stringify!($promise));
            Box::pin($promise(Named(&mut $server, names.next().unwrap()))).await;
        )*
    }};
}

macro_rules! with_those_of_documents {
    ($server:ident: $($promise:ident)*) => {
        in_turn!($server: $(super::$promise,)* a_long_history_keeps_its_newest_entries, a_command_ends_leases_without_agents)
    };
}

async fn a_long_history_keeps_its_newest_entries(server: impl Server) {
    let (store, value) = (server.client(), |number: u64| format!("\"{number}\"").repeat(16_000));
    let _agents = [maintained(server.client()), maintained(server.client())];
    // Three fit into the archive. All together are larger than any object may be.
    for number in 38..50 {
        put(&store, &key(number), &value(number)).await;
        let is_trimmed = async || store.revisions(HISTORY).await.unwrap().len() <= 3;
        eventually("the oldest entry is deleted", is_trimmed).await;
    }
    let entries = server.client().get_last(HISTORY, 100).await.unwrap();
    let expected = (47..50).rev().map(|it| (key(it), value(it)));
    assert!(entries.into_iter().map(|it| (it.key, it.value)).eq(expected));
    let amended = history::amend(&store, Put::new(key(48), "new")).await.unwrap();
    assert!(matches!(amended, Swap::Done(_)));
    assert_eq!(server.client().get(&key(48)).await.unwrap().unwrap().value, "new");
}

async fn a_command_ends_leases_without_agents(server: impl Server) {
    let lease = Lease::grant(&server.client(), Duration::from_secs(1)).await.unwrap();
    lease.register("/left", String::new()).await.unwrap();
    eventually("it is gone", async || {
        let store = server.client();
        store.expire_abandoned().await;
        store.get("/left").await.unwrap().is_none()
    })
    .await;
}

/// Why a write fails with this configuration.
async fn refusal(config: &Config) -> String {
    let written = wiring::store(config).unwrap().put_if(&[], &[Put::new("/a", "")]).await;
    chain(&written.unwrap_err()).to_string()
}

#[tokio::test]
async fn consul_keeps_all_promises() {
    let mut server = ConsulServer::new().await;
    promises!(with_those_of_documents, server);
}

#[tokio::test]
async fn consul_keeps_foreign_keys_and_takes_a_rotated_token() {
    let server = ConsulServer::new().await;
    server.command(&["kv", "put", "pgcm/foreign/state", "{}"]).unwrap();
    let error = refusal(&server.config("foreign")).await;
    assert!(error.contains("pgcm/foreign/state") && error.contains("consul.namespace"), "{error}");

    server.new_token("read");
    let store = wiring::store(&server.config("own")).unwrap();
    let error = store.check_access().await.unwrap_err().to_string();
    assert!(error.contains("key_prefix \"pgcm/own/\""), "{error}");
    server.new_token("write");
    put(&store, "/master", "10.0.0.1").await;
    store.clear().await.unwrap();
    assert_eq!(server.command(&["kv", "get", "-recurse"]).unwrap(), "pgcm/foreign/state:{}\n");
}

#[tokio::test]
async fn kubernetes_keeps_all_promises() {
    let mut server = ApiServer::new().await;
    server
        .command("kubectl create role pgcm --verb=* --resource=configmaps,leases,events")
        .unwrap();
    server.command("kubectl create rolebinding pgcm --role=pgcm --user=pgcm").unwrap();
    eventually("the role counts", async || {
        server.command("kubectl auth can-i get leases --as pgcm")
    })
    .await;
    promises!(with_those_of_documents, server);
    a_foreign_object_and_a_missing_right_are_named(&server).await;
    a_deleted_config_map_comes_back_and_gets_events(&server).await;
}

async fn a_foreign_object_and_a_missing_right_are_named(server: &ApiServer) {
    let before =
        server.command("kubectl create configmap foreign --from-literal a=b --output yaml");
    let error = refusal(&server.config("foreign", "pgcm")).await;
    assert!(error.contains("ConfigMap foreign") && error.contains("kubernetes.name"), "{error}");
    assert_eq!(server.command("kubectl get configmap foreign --output yaml"), before);
    let error = refusal(&server.config("own", "nobody")).await;
    assert!(
        error.contains("Role") && error.contains("cannot get resource \"configmaps\""),
        "{error}"
    );
}

async fn a_deleted_config_map_comes_back_and_gets_events(server: &ApiServer) {
    let store = wiring::store(&server.config("own", "pgcm")).unwrap();
    put(&store, "/a", "").await;
    let before = store.get("/a").await.unwrap().unwrap();
    server.command("kubectl delete configmap own").unwrap();
    put(&store, "/b", "").await;
    let after = store.get_prefix("/").await.unwrap().entries;
    assert!(
        matches!(&after[..], [it] if it.key == "/b" && it.create_revision > before.mod_revision)
    );
    history::announce(&store, &Change::default(), &discard()).await;
    let events = server.command("kubectl events --for configmap/own").unwrap();
    assert!(events.contains("UnplannedFailover"), "{events}");
}
