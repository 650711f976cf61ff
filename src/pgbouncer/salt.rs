//! Asks PgBouncer which SCRAM secret it has loaded. No command of its console shows that.

use std::{io, sync::Arc, time::Duration};

use futures_util::future::join_all;
use postgres_protocol::message::frontend;
use prost::bytes::BytesMut;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpStream, UnixStream},
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    pgbouncer::{Console, shown::Pool},
    tls::pin,
};

/// The codes of Postgres' messages `AuthenticationSASL` and `AuthenticationSASLContinue`.
const SASL: u32 = 10;
const SASL_CONTINUE: u32 = 11;
/// PgBouncer's errors if its rules do not admit a user on the socket.
const NOT_ADMITTED: [&str; 2] = ["login rejected", "no authentication method"];
/// Limit for a question at one of PgBouncer's TCP addresses. They are on this machine.
const TCP_LIMIT: Duration = Duration::from_millis(500);

impl Console {
    /// Whether the secret of the `pool`'s user has the `new` salt, and no longer the `old` one. If PgBouncer does not ask that user for
    /// a SCRAM password on its socket, its `tcp` addresses are tried, also with TLS. True if it asks nowhere.
    pub(super) async fn has_loaded(
        &self,
        pool: &Pool,
        old: &str,
        new: &str,
        tcp: &[(String, u16)],
    ) -> io::Result<bool> {
        let at_socket = async { salt_of(UnixStream::connect(&self.socket).await?, pool).await };
        if let Some(salt) = timeout(self.limit, at_socket).await?? {
            return Ok(salt == new);
        }
        let ask = async |(host, port): &(String, u16)| {
            let host = if host == "*" { "127.0.0.1" } else { host };
            let connect = || TcpStream::connect((host, *port));
            match salt_of(connect().await?, pool).await {
                Ok(Some(salt)) => Ok(Some(salt)),
                _ => salt_of(with_tls(connect().await?).await?, pool).await,
            }
        };
        let answers = join_all(tcp.iter().map(|address| timeout(TCP_LIMIT, ask(address)))).await;
        // If PgBouncer runs in a container, another program may answer. So only the old salt proves something.
        Ok(!answers.iter().any(|it| matches!(it, Ok(Ok(Some(salt))) if salt == old)))
    }
}

/// Switches the `stream` to TLS, or fails if PgBouncer has none. No secret is sent, so any certificate will do.
async fn with_tls(mut stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    stream.write_all(&request).await?;
    if stream.read_u8().await? != b'S' {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let name = stream.peer_addr()?.ip().into();
    TlsConnector::from(Arc::new(pin::any_server())).connect(name, stream).await
}

/// Begins a login as the `pool`'s user, and gives up before the password. `None` if PgBouncer does not ask for a SCRAM password.
async fn salt_of(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    pool: &Pool,
) -> io::Result<Option<String>> {
    let mut message = BytesMut::new();
    let login = [("user", &*pool.user), ("database", &*pool.database)];
    frontend::startup_message(login, &mut message)?;
    if exchange(&mut stream, &message.split(), SASL).await?.is_none() {
        return Ok(None);
    }
    frontend::sasl_initial_response("SCRAM-SHA-256", b"n,,n=,r=pgcm", &mut message)?;
    let answer = exchange(&mut stream, &message, SASL_CONTINUE).await?.unwrap_or_default();
    Ok(answer.split(',').find_map(|it| it.strip_prefix("s=")).map(str::to_owned))
}

/// Sends `message`. Returns the text of the answer, if that is a request for authentication with this `code`.
async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    message: &[u8],
    code: u32,
) -> io::Result<Option<String>> {
    stream.write_all(message).await?;
    stream.flush().await?;
    let (kind, length) = (stream.read_u8().await?, stream.read_u32().await?);
    let mut body = Vec::new();
    // The length includes itself.
    stream.take(length.saturating_sub(4).into()).read_to_end(&mut body).await?;
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    match kind {
        b'R' => Ok(body.strip_prefix(&code.to_be_bytes()).map(text)),
        _ if NOT_ADMITTED.iter().any(|it| text(&body).contains(it)) => Ok(None),
        // Such as too many clients.
        _ => Err(io::Error::other(text(&body))),
    }
}
