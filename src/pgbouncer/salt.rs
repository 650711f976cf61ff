//! Asks PgBouncer which SCRAM secret it has loaded. No command of its console shows that.

use std::io;

use postgres_protocol::message::frontend;
use prost::bytes::BytesMut;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    time::timeout,
};

use crate::pgbouncer::{Console, shown::Pool};

/// The codes of Postgres' messages `AuthenticationSASL` and `AuthenticationSASLContinue`.
const SASL: u32 = 10;
const SASL_CONTINUE: u32 = 11;
/// PgBouncer's errors if its rules do not admit a user on the socket.
const NOT_ADMITTED: [&str; 2] = ["login rejected", "no authentication method"];

impl Console {
    /// The salt of the secret of the `pool`'s user. This begins a login, and gives up before the password. `None` if PgBouncer does not
    /// ask that user for a SCRAM password on its socket.
    pub(super) async fn salt_of(&self, pool: &Pool) -> io::Result<Option<String>> {
        let ask = async {
            let mut stream = UnixStream::connect(&self.socket).await?;
            let mut message = BytesMut::new();
            let login = [("user", &*pool.user), ("database", &*pool.database)];
            frontend::startup_message(login, &mut message)?;
            if exchange(&mut stream, &message.split(), SASL).await?.is_none() {
                return Ok(None);
            }
            frontend::sasl_initial_response("SCRAM-SHA-256", b"n,,n=,r=pgcm", &mut message)?;
            let answer = exchange(&mut stream, &message, SASL_CONTINUE).await?.unwrap_or_default();
            Ok(answer.split(',').find_map(|it| it.strip_prefix("s=")).map(str::to_owned))
        };
        timeout(self.limit, ask).await?
    }
}

/// Sends `message`. Returns the text of the answer, if that is a request for authentication with this `code`.
async fn exchange(
    stream: &mut UnixStream,
    message: &[u8],
    code: u32,
) -> io::Result<Option<String>> {
    stream.write_all(message).await?;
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
