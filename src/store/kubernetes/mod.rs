//! Two ConfigMaps hold the [document](super::document) and its archive, and each lease is a Lease.
//!
//! Changes are patches, which keep the labels and annotations of others. An update would also bring a deleted Lease back.

mod client;
mod event;

use std::{pin::pin, time::Duration};

use futures_util::StreamExt;
use k8s_openapi::{
    apimachinery::pkg::apis::meta::v1::{MicroTime, OwnerReference},
    jiff::Timestamp,
};
use kube::{
    Client, ResourceExt,
    api::{
        DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams, Preconditions,
        WatchEvent, WatchParams,
    },
};
use parking_lot::Mutex;
use pgcm_system::clock;
use serde_json::{Value, json};
use tokio::{sync::OnceCell, time::timeout};

use crate::{
    config,
    model::{Change, format::encode},
    store::{
        LeaseId, StoreError,
        document::objects::{Name, Object, Objects, Renewal, Watched},
        kubernetes::client::{Answer, Kind, failure},
    },
};

/// Each object of the store has this label, with `kubernetes.name` as its value. pgcm changes no other object.
const LABEL: &str = "pgcm/store";
/// The key in the data of a ConfigMap.
const FIELD: &str = "pgcm.json";
/// The server ends a watch after this long.
const WATCH_S: u32 = 240;

/// A connection to the API server. It connects at the first call.
pub struct Kubernetes {
    section: config::Kubernetes,
    client: OnceCell<Client>,
    /// The ConfigMap with the state, as last seen. Kubernetes deletes the Leases together with it.
    owner: Mutex<Option<OwnerReference>>,
}

impl Kubernetes {
    pub fn new(section: &config::Kubernetes) -> Self {
        Self { section: section.clone(), client: OnceCell::new(), owner: Mutex::default() }
    }

    fn place(&self, name: Name) -> (Kind, String) {
        let store = &self.section.name;
        match name {
            Name::State => (Kind::ConfigMap, store.clone()),
            Name::Archive => (Kind::ConfigMap, format!("{store}-archive")),
            Name::Lease(lease) => (Kind::Lease, format!("{store}-{}", lease.0)),
        }
    }

    fn new_object(&self, kind: Kind, name: &str, data: Value) -> DynamicObject {
        let mut object = DynamicObject::new(name, &kind.resource()).data(data);
        object.labels_mut().insert(LABEL.to_owned(), self.section.name.clone());
        object
    }

    /// # Errors
    /// If the object that was `found` belongs to somebody else.
    fn object(&self, name: Name, found: &DynamicObject) -> Result<Object, StoreError> {
        if found.labels().get(LABEL) != Some(&self.section.name) {
            let message = format!(
                "{} is not pgcm's, and pgcm does not change it; configure another name",
                self.describe(name)
            );
            let source = format!("it lacks the label {LABEL}={}", self.section.name).into();
            return Err(StoreError::Refused { message, source });
        }
        if name == Name::State {
            *self.owner.lock() = kube::Resource::owner_ref(found, &Kind::ConfigMap.resource());
        }
        let spec = &found.data["spec"];
        let text = match name {
            Name::Lease(_) => encode(&Renewal {
                lifetime_s: serde_json::from_value(spec["leaseDurationSeconds"].clone())
                    .unwrap_or(0),
                renewed_unix_ms: spec["renewTime"]
                    .as_str()
                    .and_then(clock::unix_ms_of)
                    .unwrap_or(0),
            }),
            _ => found.data["data"][FIELD].as_str().unwrap_or_default().to_owned(),
        };
        Ok(Object { text, version: found.resource_version().unwrap_or_default() })
    }

    /// Creates a ConfigMap without data, and returns its version unless somebody has filled it.
    ///
    /// It is applied, because a Role can limit only that way of creating to one name.
    async fn create_config_map(&self, name: Name) -> Result<Option<String>, StoreError> {
        // The caller's knowledge may be old, and a foreign object must not get the label.
        if self.get(name).await?.is_some() {
            return Ok(None);
        }
        let (kind, place) = self.place(name);
        let (api, empty) = (self.api(kind).await?, json!(self.new_object(kind, &place, json!({}))));
        let applied =
            self.call(api.patch(&place, &PatchParams::apply("pgcm"), &Patch::Apply(empty))).await?;
        let object = applied.done().map(|it| self.object(name, &it)).transpose()?;
        Ok(object.filter(|it| it.text.is_empty()).map(|it| it.version))
    }
}

/// The fields that hold `text`.
fn content(name: Name, text: &str) -> Value {
    let Name::Lease(_) = name else { return json!({"data": {FIELD: text}}) };
    let Renewal { lifetime_s, renewed_unix_ms } = Renewal::of(text);
    let time =
        MicroTime(Timestamp::from_millisecond(renewed_unix_ms.cast_signed()).unwrap_or_default());
    json!({"spec": {"leaseDurationSeconds": lifetime_s, "renewTime": time}})
}

#[tonic::async_trait]
impl Objects for Kubernetes {
    fn describe(&self, name: Name) -> String {
        let (kind, place) = self.place(name);
        format!("the {kind:?} {place} (kubernetes.name)")
    }

    async fn get(&self, name: Name) -> Result<Option<Object>, StoreError> {
        let (kind, place) = self.place(name);
        let found = self.call(self.api(kind).await?.get(&place)).await?.done();
        if name == Name::State && found.is_none() {
            *self.owner.lock() = None;
        }
        found.map(|it| self.object(name, &it)).transpose()
    }

    async fn put(
        &self,
        name: Name,
        text: &str,
        version: Option<&str>,
    ) -> Result<Option<String>, StoreError> {
        let ((kind, place), mut content) = (self.place(name), content(name, text));
        let api = self.api(kind).await?;
        let version = match (version, name) {
            (Some(version), _) => Some(version.to_owned()),
            (None, Name::Lease(_)) => {
                let mut lease = self.new_object(kind, &place, content);
                lease.owner_references_mut().extend(self.owner.lock().clone());
                let created = self.call(api.create(&PostParams::default(), &lease)).await?;
                return Ok(created.done().and_then(|it| it.resource_version()));
            }
            (None, _) => self.create_config_map(name).await?,
        };
        let Some(version) = version else { return Ok(None) };
        content["metadata"] = json!({"resourceVersion": version});
        let written =
            self.call(api.patch(&place, &PatchParams::default(), &Patch::Merge(content))).await?;
        Ok(written.done().and_then(|it| it.resource_version()))
    }

    async fn delete(&self, name: Name, version: Option<&str>) -> Result<bool, StoreError> {
        let (kind, place) = self.place(name);
        let condition = Preconditions { resource_version: version.map(str::to_owned), uid: None };
        let options = DeleteParams::default().preconditions(condition);
        let answer = self.call(self.api(kind).await?.delete(&place, &options)).await?;
        Ok(!matches!(answer, Answer::Conflict))
    }

    async fn leases(&self) -> Result<Vec<(LeaseId, Object)>, StoreError> {
        let ours = ListParams::default().labels(&format!("{LABEL}={}", self.section.name));
        let listed = self.call(self.api(Kind::Lease).await?.list(&ours)).await?.done();
        let lease = |found: DynamicObject| {
            let lease = LeaseId(found.name_any().rsplit_once('-')?.1.parse().ok()?);
            Some((lease, self.object(Name::Lease(lease), &found).ok()?))
        };
        Ok(listed.into_iter().flatten().filter_map(lease).collect())
    }

    async fn watch(&self, report: &(dyn Fn(Watched) + Sync)) -> Result<(), StoreError> {
        let (api, name) = (self.api(Kind::ConfigMap).await?, &self.section.name);
        let options =
            WatchParams::default().fields(&format!("metadata.name={name}")).timeout(WATCH_S);
        // Without a version it begins with the present object, so there is no version that could be too old.
        let Some(events) = self.call(api.watch(&options, "")).await?.done() else { return Ok(()) };
        report(Watched::Begun);
        let (mut events, limit) = (pin!(events), Duration::from_secs(WATCH_S.into()));
        while let Ok(Some(event)) = timeout(limit, events.next()).await {
            match event.map_err(|error| failure(&error))? {
                WatchEvent::Added(it) | WatchEvent::Modified(it) => {
                    report(Watched::Changed(self.object(Name::State, &it)?));
                }
                WatchEvent::Deleted(_) => report(Watched::Deleted),
                WatchEvent::Bookmark(_) => {}
                WatchEvent::Error(status) => return Err(failure(&kube::Error::Api(status))),
            }
        }
        Ok(())
    }

    async fn announce(&self, change: &Change) -> Result<(), StoreError> {
        let (api, mut fields) = (self.api(Kind::Event).await?, event::describe(change));
        fields["involvedObject"] = json!(*self.owner.lock());
        fields["involvedObject"]["namespace"] = json!(api.namespace());
        fields["source"] = json!({"component": "pgcm"});
        for time in ["firstTimestamp", "lastTimestamp"] {
            fields[time] = json!(clock::now_rfc3339());
        }
        let name = format!("{}.{}", self.section.name, clock::unix_ms());
        let event = self.new_object(Kind::Event, &name, fields);
        self.call(api.create(&PostParams::default(), &event)).await.map(drop)
    }
}
