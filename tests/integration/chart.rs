//! The Helm chart on a real API server. No pod runs here; `make kubernetes` does that.

use std::time::Duration;

use pgcm::{
    model::{Change, HISTORY, change::key},
    store::{history, lease::Lease},
    wiring,
};
use pgcm_system::log::discard;
use pgcm_testing::eventually;

use crate::{
    store::{awaited, maintained, watch},
    support::{etcd::put, kubernetes::ApiServer},
};

const NEW: &str = "postgres.enabled=true";
const EXISTING: &str = "existing.serviceAccount=theirs,pooler.userlistSecret=users";

fn install(server: &ApiServer, release: &str, values: &str) -> Result<String, String> {
    server.command(&format!(
        "helm upgrade --install {release} deploy/helm/pgcm --set images.pooler=a,images.postgres=b --set {values}"
    ))
}

/// One test, because the server takes seconds to start.
#[tokio::test]
async fn the_chart_installs_with_few_rights_and_harms_nothing() {
    let server = ApiServer::new().await;
    server
        .command("kubectl label namespace default pod-security.kubernetes.io/warn=restricted")
        .unwrap();
    wrong_values_and_foreign_objects_are_refused(&server);
    let said = install(&server, "shop", NEW).unwrap();
    assert!(!said.contains("PodSecurity"), "{said}");
    the_role_is_enough_for_the_store(&server).await;

    let data = || {
        server.command("kubectl get secret/shop-passwords secret/shop-node-tls cm/shop-store -o jsonpath={..data}")
    };
    let before = data().unwrap();
    let said = install(&server, "shop", &format!("{NEW},securityContext.runAsUser=0")).unwrap();
    assert!(said.contains("PodSecurity"), "the server does not judge pods: {said}");
    assert_eq!(data().unwrap(), before);

    install(&server, "old", EXISTING).unwrap();
    for (operator, words) in [("zalando", "additionalVolumes"), ("crunchy", ".hippo-pods.default.")]
    {
        install(
            &server,
            "old",
            &format!("{EXISTING},existing.operator={operator},existing.cluster=hippo"),
        )
        .unwrap();
        let manifest = server
            .command("kubectl get configmap old-manifest --output jsonpath={.data.manifest}")
            .unwrap();
        assert!(manifest.contains(words), "{manifest}");
    }
    server.command("helm uninstall shop old").unwrap();
    let left = server
        .command("kubectl get configmaps,secrets,deployments,statefulsets,roles --output name");
    assert_eq!(left.unwrap(), "configmap/taken-store\nsecret/shop-passwords\n");
}

fn wrong_values_and_foreign_objects_are_refused(server: &ApiServer) {
    let before =
        server.command("kubectl create configmap taken-store --from-literal a=b --output yaml");
    for (values, words) in [
        ("pooler.writers=3", "postgres.enabled=true"),
        ("postgres.enable=true", "'enable' not allowed"),
        ("existing.serviceAccount=theirs", "pooler.userlistSecret"),
        ("existing.operator=crunchy", "existing.cluster"),
        (NEW, "\"taken-store\""),
    ] {
        let error = install(server, "taken", values).unwrap_err();
        assert!(error.contains(words), "{values}: {error}");
    }
    assert_eq!(server.command("kubectl get configmap taken-store --output yaml"), before);
}

async fn the_role_is_enough_for_the_store(server: &ApiServer) {
    server.command("kubectl create rolebinding test --role=shop-store --user=pgcm").unwrap();
    server.command("kubectl delete configmap shop-store-archive").unwrap();
    let store = wiring::store(&server.config("shop-store", "pgcm")).unwrap();
    let (wake, watcher) = watch(&store);
    awaited(&wake, "the watch begins").await;
    let lease = Lease::grant(&store, Duration::from_secs(1)).await.unwrap();
    lease.register("/brief", String::new()).await.unwrap();
    lease.renew().await.unwrap();
    for number in [1, 2] {
        put(&store, &key(number), "entry").await;
    }
    let _agent = maintained(store.clone());
    eventually("the lease has ended, and one entry is archived", async || {
        let state =
            server.command("kubectl get configmap shop-store --output jsonpath={.data}").unwrap();
        !state.contains("/brief") && state.matches("entry").count() == 1
    })
    .await;
    assert_eq!(store.get_prefix(HISTORY).await.unwrap().entries.len(), 2);
    history::announce(&store, &Change::default(), &discard()).await;
    assert!(server.command("kubectl events").unwrap().contains("shop-store"));
    let other = wiring::store(&server.config("other", "pgcm")).unwrap();
    assert!(other.get("/a").await.is_err(), "it may read other ConfigMaps");
    watcher.abort();
}
