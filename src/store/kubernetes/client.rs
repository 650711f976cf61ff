//! The connection to the API server, and its errors in pgcm's words.

use std::error::Error;

use kube::{
    Api, Client, Config,
    api::{ApiResource, DynamicObject, GroupVersionKind},
    config::{KubeConfigOptions, Kubeconfig},
};
use tokio::time::timeout;

use crate::{
    store::{StoreError, kubernetes::Kubernetes},
    tls,
};

/// The kinds of objects that pgcm uses. Their typed forms would only make the program larger.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    ConfigMap,
    Lease,
    Event,
}

impl Kind {
    pub(super) fn resource(self) -> ApiResource {
        let group = if matches!(self, Self::Lease) { "coordination.k8s.io" } else { "" };
        ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", &format!("{self:?}")))
    }
}

/// An answer of the API server that is no error.
pub(super) enum Answer<T> {
    Done(T),
    Absent,
    /// The object exists already, or has another version.
    Conflict,
}

impl<T> Answer<T> {
    pub(super) fn done(self) -> Option<T> {
        if let Self::Done(value) = self { Some(value) } else { None }
    }
}

impl Kubernetes {
    /// It never takes the user's own kubeconfig, whose context may be another cluster.
    async fn connect(&self) -> Result<Client, Box<dyn Error + Send + Sync>> {
        tls::install_provider();
        let mut config = if self.section.kubeconfig.as_os_str().is_empty() {
            Config::incluster()?
        } else {
            let file = Kubeconfig::read_from(&self.section.kubeconfig).map_err(without_content)?;
            Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?
        };
        if !self.section.namespace.is_empty() {
            config.default_namespace.clone_from(&self.section.namespace);
        }
        // The loops of pgcm try again themselves, and report the reason. Like its other clients, this one uses no proxy.
        (config.default_retry, config.proxy_url) = (false, None);
        Ok(Client::try_from(config)?)
    }

    pub(super) async fn api(&self, kind: Kind) -> Result<Api<DynamicObject>, StoreError> {
        let message = "cannot log in to the Kubernetes API; give the pod the token of a service account, or set \
                       kubernetes.kubeconfig";
        let client = self.client.get_or_try_init(|| Box::pin(self.connect())).await;
        let client =
            client.map_err(|source| StoreError::Refused { message: message.into(), source })?;
        Ok(Api::default_namespaced_with(client.clone(), &kind.resource()))
    }

    /// Waits for the answer to `request`, for at most `kubernetes.call-timeout`.
    pub(super) async fn call<T>(
        &self,
        request: impl Future<Output = kube::Result<T>>,
    ) -> Result<Answer<T>, StoreError> {
        let limit = self.section.call_timeout;
        match timeout(limit.get(), Box::pin(request)).await {
            Ok(Ok(value)) => Ok(Answer::Done(value)),
            Ok(Err(kube::Error::Api(status))) if status.code == 409 => Ok(Answer::Conflict),
            Ok(Err(kube::Error::Api(status)))
                if status.code == 404
                    && status.details.as_ref().is_some_and(|it| it.kind != "namespaces") =>
            {
                Ok(Answer::Absent)
            }
            Ok(Err(error)) => Err(failure(&error)),
            Err(_) => Err(silent(format!(
                "no answer within {limit}; if it is only slow, raise kubernetes.call-timeout"
            ))),
        }
    }
}

/// The parser quotes the lines around a mistake, and those may have a token.
fn without_content(error: kube::config::KubeconfigError) -> Box<dyn Error + Send + Sync> {
    match error {
        kube::config::KubeconfigError::Parse(_) => "that file is not a valid kubeconfig".into(),
        other => other.to_string().into(),
    }
}

pub(super) fn failure(error: &kube::Error) -> StoreError {
    let kube::Error::Api(status) = error else {
        // Each of kube's errors repeats its cause.
        let causes = std::iter::successors(Some(error as &dyn Error), |&it| it.source());
        return silent(causes.last().map(ToString::to_string).unwrap_or_default());
    };
    let message = match status.code {
        429 | 500.. => return silent(status.message.clone()),
        401 => {
            "the Kubernetes API does not accept pgcm's token; check that its service account still exists"
        }
        403 => {
            "pgcm lacks a right in Kubernetes; give its service account the Role in docs/guides/kubernetes.md#rights"
        }
        _ => "the Kubernetes API refused a request",
    };
    StoreError::Refused { message: message.to_owned(), source: status.message.clone().into() }
}

fn silent(why: String) -> StoreError {
    let message = format!("the Kubernetes API did not answer ({why})");
    StoreError::Unreachable { message, tried: vec![why] }
}
