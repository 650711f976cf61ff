//! Decides who may call an agent: clients with a caller's certificate from the cluster's CA.

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use tonic::{
    Status,
    transport::server::{TcpConnectInfo, TlsConnectInfo},
};

use crate::{
    agent::authority,
    tls::issue::{SERVER_ONLY, is_for},
};

/// The path of the gRPC health service, which clients may call without a certificate.
const OPEN: &str = "/grpc.health.v1.Health/";

/// Rejects each call of a client without a certificate, even of a method that does not exist, except the health check.
/// An agent that `signs` also hears machines that have a token or an old certificate. A client's certificate was
/// already verified when the connection was opened.
pub(super) async fn admit(State(signs): State<bool>, request: Request, next: Next) -> Response {
    let is_applicant = signs && authority::OPEN.contains(&request.uri().path());
    let connection = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>();
    let chain = connection.and_then(TlsConnectInfo::peer_certs);
    let is_known =
        chain.is_some_and(|chain| chain.first().is_some_and(|it| !is_for(it, SERVER_ONLY)));
    if is_known || is_applicant || request.uri().path().starts_with(OPEN) {
        return next.run(request).await;
    }
    let words = "show a certificate that the cluster's CA signed (see `pgcm create-certificate`)";
    Status::unauthenticated(words).into_http()
}

/// Whether the client of a `request` has shown the certificate of this `host`.
pub(super) fn is_from<T>(request: &tonic::Request<T>, host: &str) -> bool {
    request.peer_certs().is_some_and(|chain| chain.first().is_some_and(|it| is_for(it, host)))
}
