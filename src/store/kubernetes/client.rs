//! The connection to the API server, and its errors in pgcm's words.

use std::error::Error;

use kube::{
    Api, Client, Config,
    api::{ApiResource, DynamicObject, GroupVersionKind},
    client::AuthError,
    config::{KubeConfigOptions, Kubeconfig},
};
use pgcm_system::error::causes;
use tokio::time::timeout;

use crate::{
    cryptography,
    store::{StoreError, kubernetes::Kubernetes},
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
        cryptography::install_provider();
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
        Client::try_from(config).map_err(|error| of_plugin(&error).map_or(error.into(), Into::into))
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

/// Describes the failure of a credential plugin. kube would quote its output, which may have a token.
fn of_plugin(error: &kube::Error) -> Option<String> {
    let what = match causes(error).find_map(<dyn Error>::downcast_ref)? {
        AuthError::AuthExecRun { cmd, out } => format!("`{cmd}` has failed ({})", out.status),
        AuthError::AuthExecParse(_) => "has printed no valid credential".to_owned(),
        _ => return None,
    };
    Some(format!("the kubeconfig's credential plugin {what}; run it by hand to see why"))
}

pub(super) fn failure(error: &kube::Error) -> StoreError {
    let kube::Error::Api(status) = error else {
        // Each of kube's errors repeats its cause.
        let first_cause = || causes(error).last().unwrap_or(error).to_string();
        return silent(of_plugin(error).unwrap_or_else(first_cause));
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

#[cfg(test)]
mod tests {
    use pgcm_system::error::chain;
    use serde_json::json;

    use super::*;
    use crate::config;

    #[tokio::test]
    async fn an_error_does_not_quote_what_a_credential_plugin_has_printed() {
        let dir = tempfile::tempdir().unwrap();
        let kubeconfig = dir.path().join("kubeconfig");
        for (script, words) in [
            ("echo s3cret; exit 3", "`sh` has failed (exit status: 3)"),
            ("echo '{status: [s3cret'", "no valid credential"),
        ] {
            let exec = json!({
                "apiVersion": "client.authentication.k8s.io/v1", "command": "sh", "args": ["-c", script],
            });
            let file = json!({
                "current-context": "a",
                "contexts": [{ "name": "a", "context": { "cluster": "a", "user": "a" } }],
                "clusters": [{ "name": "a", "cluster": { "server": "http://127.0.0.1:1" } }],
                "users": [{ "name": "a", "user": { "exec": exec } }],
            });
            std::fs::write(&kubeconfig, file.to_string()).unwrap();
            let section =
                config::Kubernetes { kubeconfig: kubeconfig.clone(), ..Default::default() };
            let error = Kubernetes::new(&section).api(Kind::Lease).await.unwrap_err();
            let error = chain(&error).to_string();
            assert!(error.contains(words) && !error.contains("s3cret"), "{error}");
        }
    }
}
