//! `pgcm.v1.Authority`: the supervise with the key of the CA lets machines join, and renews their certificates.
//!
//! Every machine can write to etcd. So rights come only from the tokens, which stay on this machine, and from old
//! certificates.

pub mod renewal;
pub mod tokens;

use std::{
    error::Error,
    fs::Permissions,
    net::{IpAddr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use pgcm_postgres::observer::{LocalPostgres, Postgres};
use pgcm_system::{
    clock,
    error::chain,
    files::{self, FileError, Owner},
};
use slog::{Logger, info};
use tokio::sync::{Mutex, watch};
use tonic::{Request, Response, Status};

use crate::{
    agent::authority::tokens::{Refusal, Tokens, may_have},
    config::{self, Config},
    manager::profile,
    model::{
        format,
        invitation::{Access, Invitation, Node, Role, Token},
    },
    pgbouncer::exclusive::DIRECTORY,
    rpc::pb,
    store::Store,
    tls::{
        self, Certificates,
        issue::{self, Issued, Pair, Validity, Wish},
        pin,
    },
};

/// The gRPC methods of the authority that a machine may call without a client certificate.
pub const OPEN: [&str; 3] =
    ["/pgcm.v1.Authority/Invite", "/pgcm.v1.Authority/Sign", "/pgcm.v1.Authority/Renew"];
/// The longest lifetime of a join token: one week.
pub const LONGEST_MS: u64 = 7 * 24 * 3600 * 1000;

/// The gRPC service that gives out join tokens, and signs the certificates of machines.
pub struct Authority {
    pub config: Config,
    /// The address of this machine, and the port of its API.
    pub api: (watch::Receiver<IpAddr>, u16),
    pub certificates: Arc<Certificates>,
    pub store: Arc<Store>,
    pub postgres: Arc<Postgres>,
    /// Locked while the file of join tokens is read and written.
    pub turn: Mutex<()>,
    pub log: Logger,
}

fn failed(error: impl Error) -> Status {
    Status::failed_precondition(chain(&error).to_string())
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        Self::permission_denied(refusal.to_string())
    }
}

impl Authority {
    /// The checksum of the CA's key. A token contains it, so that a new machine can recognize this cluster.
    fn pin(&self) -> Result<String, Status> {
        Ok(self.certificates.current().map_err(failed)?.pin())
    }

    /// The path and the content of the file of join tokens. The file does not outlive a reboot.
    fn tokens(&self) -> Result<(PathBuf, Tokens), Status> {
        let file = Path::new(DIRECTORY).join(format!("tokens-{}", self.pin()?));
        let tokens = files::recall(&file).unwrap_or_default();
        Ok((file, tokens))
    }

    /// Writes the join `tokens` to their `file`, which only this user may read.
    fn keep(file: &Path, tokens: &Tokens) -> Result<(), Status> {
        files::create_public_dir(Path::new(DIRECTORY)).map_err(failed)?;
        let mode = Some(Permissions::from_mode(0o600));
        files::replace_with_mode(file, format::encode(tokens), Owner::Writer, mode).map_err(failed)
    }

    /// Spends a use of the `applicant`'s join token, if it may join. Returns its role and the cluster's nodes.
    async fn admit(
        &self,
        applicant: &pb::Applicant,
        tokens: &mut Tokens,
    ) -> Result<(Role, Vec<Node>), Status> {
        let pb::Applicant { secret, role, name, public_key } = applicant;
        let role = role.parse().map_err(Status::invalid_argument)?;
        // This comes first, so that a stranger learns nothing, and causes no work.
        tokens.spend(
            secret,
            role,
            format!("{name} {}", pin::of_key(public_key)),
            clock::unix_ms(),
        )?;
        let nodes = profile::of(self.config.manager).setup().nodes(&self.config).await;
        let mut nodes = nodes.map_err(|error| failed(&*error))?;
        for own in nodes.iter_mut().filter(|it| it.name == self.certificates.host()) {
            own.addresses.push(*self.api.0.borrow());
        }
        may_have(name, role, &nodes, &self.store.hosts().await.map_err(failed)?)?;
        Ok((role, nodes))
    }

    /// Signs a certificate for the public `key` with the cluster's CA.
    fn certify(&self, wish: &Wish, key: &[u8]) -> Result<Response<pb::Certificate>, Status> {
        let authority = Pair::read_authority(&self.config.api.ca_directory).map_err(failed)?;
        Ok(Response::new(pb::Certificate {
            pem: issue::sign(&authority, wish, key).map_err(failed)?,
        }))
    }
}

/// The settings with which a joining machine reaches the store. The key of a client certificate stays here.
fn access(servers: config::Servers) -> Result<Access, FileError> {
    let is_given = |path: &Path| !path.as_os_str().is_empty();
    let secret = servers.has_secret().then(|| files::read_secret(&servers.secret_file));
    Ok(Access {
        kind: servers.kind,
        datacenter: servers.datacenter,
        endpoints: servers.endpoints,
        namespace: servers.namespace,
        primary_key: servers.primary_key,
        user: secret.transpose()?.map(|secret| (servers.username, secret)),
        ca: is_given(&servers.ca_file)
            .then(|| tls::only_certificates(&servers.ca_file))
            .transpose()?,
        shows_certificate: is_given(&servers.cert_file),
    })
}

#[tonic::async_trait]
impl pb::authority_server::Authority for Authority {
    async fn create_token(
        &self,
        request: Request<pb::CreateTokenRequest>,
    ) -> Result<Response<pb::CreateTokenResponse>, Status> {
        let pb::CreateTokenRequest { role, uses, lifetime_ms } = request.into_inner();
        let role = role.parse().map_err(Status::invalid_argument)?;
        if uses == 0 || !(1..=LONGEST_MS).contains(&lifetime_ms) {
            let words = "a token is for at least one machine, and is valid for at most seven days";
            return Err(Status::invalid_argument(words));
        }
        let secret = tls::random_digits().ok_or_else(|| Status::internal("no random numbers"))?;
        let _turn = self.turn.lock().await;
        let ((file, mut tokens), now) = (self.tokens()?, clock::unix_ms());
        tokens.forget_old(now);
        tokens.add(&secret, role, uses as usize, now + lifetime_ms);
        Self::keep(&file, &tokens)?;
        info!(self.log, "created a token"; "event" => "authority.token.create",
            "role" => %role, "uses" => uses, "lifetime_ms" => lifetime_ms);
        let api = SocketAddr::new(*self.api.0.borrow(), self.api.1);
        let token = Token { role, api, pin: self.pin()?, secret };
        Ok(Response::new(pb::CreateTokenResponse { token: token.to_string() }))
    }

    async fn invite(
        &self,
        request: Request<pb::Applicant>,
    ) -> Result<Response<pb::InviteResponse>, Status> {
        let (role, nodes) = self.admit(request.get_ref(), &mut self.tokens()?.1).await?;
        info!(self.log, "told the holder of a token how to reach the store"; "event" => "authority.invite",
            "host" => &request.get_ref().name, "role" => %role,
            "peer" => request.remote_addr().map(|it| it.ip().to_string()));
        let fronts = profile::of(self.config.manager).setup().fronts(&self.config, &nodes).await;
        let invitation = Invitation {
            system_identifier: self.postgres.facts().await.map_err(failed)?.system_identifier,
            ca: tls::only_certificates(&self.config.api.ca_file).map_err(failed)?,
            store: access(self.config.servers()).map_err(failed)?,
            nodes,
            fronts,
            web_listen: self.config.web.supervise_listen.clone(),
        };
        Ok(Response::new(pb::InviteResponse { invitation: format::encode(&invitation) }))
    }

    async fn sign(
        &self,
        request: Request<pb::Applicant>,
    ) -> Result<Response<pb::Certificate>, Status> {
        let (applicant, _turn) = (request.get_ref(), self.turn.lock().await);
        let (file, mut tokens) = self.tokens()?;
        let (role, _) = self.admit(applicant, &mut tokens).await?;
        let wish = Wish {
            host: applicant.name.clone(),
            addresses: Vec::new(),
            may_call: role == Role::Node,
            validity: Validity::one_year(),
        };
        let certificate = self.certify(&wish, &applicant.public_key)?;
        Self::keep(&file, &tokens)?;
        info!(self.log, "gave a certificate to a machine"; "event" => "authority.certificate.sign",
            "host" => &wish.host, "role" => %role);
        Ok(certificate)
    }

    async fn renew(
        &self,
        request: Request<pb::Certificate>,
    ) -> Result<Response<pb::Certificate>, Status> {
        let trusted = files::read(&self.config.api.ca_file).map_err(failed)?;
        let Some(Issued { wish, key }) = issue::issued(&request.get_ref().pem, &trusted) else {
            return Err(Status::permission_denied("this certificate is not of the cluster's CA"));
        };
        let machines = self.store.machines().await.map_err(failed)?;
        if !machines.iter().any(|it| it.name == wish.host && it.key == pin::of_key(&key)) {
            return Err(Status::permission_denied("no machine with this certificate has joined"));
        }
        self.certify(&Wish { validity: Validity::one_year(), ..wish }, &key)
    }
}
