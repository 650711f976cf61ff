//! The client of the supervise that has the key of the cluster's CA.

use std::{net::SocketAddr, time::Duration};

use pgcm_system::{error::chain, printable::one_line, span::millis};
use tokio::time::timeout;
use tokio_rustls::rustls;
use tonic::{
    Code, Response, Status,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint},
};

use crate::{
    model::invitation::{Invitation, Role, Token},
    rpc::{
        client::{innermost, tls_error},
        pb::{self, authority_client::AuthorityClient},
    },
    tls::{Loaded, issue::certified, pin},
};

/// Limit for each call. The supervise asks its cluster manager, Postgres and etcd.
const LIMIT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error(
        "`pgcm supervise` does not answer at {api} ({reason}); check that it runs, and that no firewall closes this port"
    )]
    Silent { api: SocketAddr, reason: String },
    #[error(
        "the machine at {api} is not the one that made this token, so it may belong to another cluster; get a new one with \
         `pgcm token`"
    )]
    Stranger { api: SocketAddr },
    #[error("{api} does not have the key of the CA (`api.ca-directory`)")]
    NoKey { api: SocketAddr },
    #[error("{api} refuses: {reason}")]
    Refused { api: SocketAddr, reason: String },
}

/// It connects at the first call.
pub struct Authority {
    api: SocketAddr,
    client: AuthorityClient<Channel>,
}

impl Authority {
    /// The one that has made `token`. Nobody else hears its secret.
    pub fn of_token(token: &Token) -> Result<Self, AuthorityError> {
        let tls = ClientTlsConfig::new().domain_name("pgcm");
        Self::at(token.api, |it| it.tls_config_with_verifier(tls, pin::verifier(&token.pin)))
    }

    /// The supervise on `host`, which one of the CAs in `trusted` has certified. It is shown no certificate.
    pub fn of_host(api: SocketAddr, host: &str, trusted: &str) -> Result<Self, AuthorityError> {
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(trusted));
        Self::at(api, |it| it.tls_config(tls.domain_name(certified(host))))
    }

    /// The same for a caller that shows its `own` certificate.
    pub fn for_caller(api: SocketAddr, host: &str, own: &Loaded) -> Result<Self, AuthorityError> {
        Self::at(api, |it| it.tls_config(own.client(host)))
    }

    fn at(
        api: SocketAddr,
        secure: impl FnOnce(Endpoint) -> Result<Endpoint, tonic::transport::Error>,
    ) -> Result<Self, AuthorityError> {
        let endpoint = Endpoint::from_shared(format!("https://{api}")).and_then(secure);
        let endpoint = endpoint
            .map_err(|error| AuthorityError::Silent { api, reason: chain(&error).to_string() })?;
        let channel = endpoint.connect_timeout(LIMIT / 6).connect_lazy();
        Ok(Self { api, client: AuthorityClient::new(channel) })
    }

    pub async fn create_token(
        &self,
        role: Role,
        uses: u32,
        lifetime: Duration,
    ) -> Result<Token, AuthorityError> {
        let request =
            pb::CreateTokenRequest { role: role.to_string(), uses, lifetime_ms: millis(lifetime) };
        let answer = self.within(self.client.clone().create_token(request)).await?;
        answer.token.parse().map_err(|_| self.is_newer())
    }

    pub async fn invite(&self, applicant: &pb::Applicant) -> Result<Invitation, AuthorityError> {
        let answer = self.within(self.client.clone().invite(applicant.clone())).await?;
        // Certificates and passwords must stay as they are.
        serde_json::from_str(&answer.invitation).map_err(|_| self.is_newer())
    }

    /// Returns the certificate, as PEM.
    pub async fn sign(&self, applicant: &pb::Applicant) -> Result<String, AuthorityError> {
        Ok(self.within(self.client.clone().sign(applicant.clone())).await?.pem)
    }

    /// Returns the successor of the certificate `old`. Both are PEM.
    pub async fn renew(&self, old: &str) -> Result<String, AuthorityError> {
        let request = pb::Certificate { pem: old.to_owned() };
        Ok(self.within(self.client.clone().renew(request)).await?.pem)
    }

    fn is_newer(&self) -> AuthorityError {
        let reason =
            "its answer is that of another version; install the same pgcm on both machines";
        AuthorityError::Refused { api: self.api, reason: reason.to_owned() }
    }

    async fn within<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, AuthorityError> {
        let api = self.api;
        let status = match timeout(LIMIT, call).await {
            Ok(Ok(answer)) => return Ok(answer.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable(format!("no answer within {LIMIT:?}")),
        };
        let unknown = rustls::CertificateError::ApplicationVerificationFailure.into();
        Err(match status.code() {
            _ if tls_error(&status) == Some(&unknown) => AuthorityError::Stranger { api },
            Code::Unauthenticated | Code::Unimplemented => AuthorityError::NoKey { api },
            Code::PermissionDenied | Code::FailedPrecondition | Code::InvalidArgument => {
                AuthorityError::Refused { api, reason: one_line(status.message()).into_owned() }
            }
            _ => AuthorityError::Silent { api, reason: innermost(&status) },
        })
    }
}
