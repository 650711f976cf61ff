//! Finds out whether a Postgres is there, without a password.

use std::{io, net::SocketAddr, time::Duration};

use futures_util::future::select_ok;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_postgres::{NoTls, error::SqlState};

use crate::model::STRANGER;

/// How many attempts to connect a machine must leave unanswered to count as silent.
const KNOCKS: u32 = 6;
/// Time between the starts of two attempts to connect. TCP itself repeats a lost packet only after a second.
const APART: Duration = Duration::from_millis(50);
/// A machine counts as silent if it answers no attempt to connect within this time.
pub(in crate::agent::proxy) const SILENCE: Duration = Duration::from_millis(500);
/// How long a server may take to answer a login. A slower one counts as busy, not as gone.
pub(super) const BUSY: Duration = Duration::from_millis(500);
/// A server hangs if it does not even ask for a password within this time.
const HANG: Duration = Duration::from_secs(3);

/// Why clients cannot work with a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Gone {
    #[error("it refuses connections")]
    Refuses,
    /// The machine answers no attempt to connect. The network may only be losing packets.
    #[error("its machine does not answer")]
    Silent,
}

/// How a server that is not known to be gone reacts to a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Accepts,
    /// No answer in time. The server may be busy with clients, or with its shutdown.
    Late,
}

/// Whether the server would let a client log in that has a password. It may be a standby.
pub(super) async fn accepts(server: SocketAddr) -> Result<Answer, Gone> {
    accepts_within(server, BUSY).await
}

/// Whether the machine of `server` answers, but its Postgres does not.
pub(in crate::agent::proxy) async fn hangs(server: SocketAddr) -> bool {
    accepts_within(server, HANG).await == Ok(Answer::Late)
}

/// Whether the Postgres at `server` does not even close a connection that its client has left, though the `primary` does.
/// Unlike a login, that leaves no error in the log of a server that only runs a long query.
pub(in crate::agent::proxy) async fn is_frozen(server: SocketAddr, primary: SocketAddr) -> bool {
    // Slow DNS would delay all servers.
    closes(server).await == Some(false) && closes(primary).await == Some(true)
}

/// Whether `server` closes a connection in time on which nothing will come. `None` if there is no connection.
async fn closes(server: SocketAddr) -> Option<bool> {
    let mut stream = knock(server).await.ok()?;
    stream.shutdown().await.ok()?;
    Some(timeout(HANG, stream.read(&mut [0])).await.is_ok())
}

/// The same as [`accepts`], with this `limit` for the answer.
pub(super) async fn accepts_within(server: SocketAddr, limit: Duration) -> Result<Answer, Gone> {
    let stream = knock(server).await?;
    let mut config = tokio_postgres::Config::new();
    config.user(STRANGER).dbname("postgres").application_name("pgcm proxy");
    let error = match timeout(limit, config.connect_raw(stream, NoTls)).await {
        Ok(Err(error)) => error,
        Ok(Ok(_)) => return Ok(Answer::Accepts),
        Err(_) => return Ok(Answer::Late),
    };
    let is_broken = std::error::Error::source(&error).is_some_and(|it| it.is::<io::Error>());
    if is_broken || error.is_closed() || error.code() == Some(&SqlState::CANNOT_CONNECT_NOW) {
        return Err(Gone::Refuses);
    }
    Ok(Answer::Accepts)
}

/// Whether a Postgres at `server` accepts clients.
pub(in crate::agent::proxy) async fn is_there(server: SocketAddr) -> bool {
    accepts(server).await == Ok(Answer::Accepts)
}

/// Whether the machine of `server` answers no attempt to connect. One that refuses is not silent.
pub(crate) async fn is_silent(server: SocketAddr) -> bool {
    knock(server).await.err() == Some(Gone::Silent)
}

/// Connects to `server` with several overlapping attempts, so that one lost packet does not look like silence.
pub(super) async fn knock(server: SocketAddr) -> Result<TcpStream, Gone> {
    let attempts = (0..KNOCKS).map(|number| {
        Box::pin(async move {
            sleep(APART * number).await;
            match TcpStream::connect(server).await {
                Ok(stream) => Ok(Ok(stream)),
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    Ok(Err(Gone::Refuses))
                }
                Err(_) => Err(()),
            }
        })
    });
    match timeout(SILENCE, select_ok(attempts)).await {
        Ok(Ok((answer, _))) => answer,
        _ => Err(Gone::Silent),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use pgcm_testing::ends;
    use tokio::net::TcpListener;

    use super::*;

    pub(crate) const ASKS_FOR_A_PASSWORD: &[u8] = b"R\0\0\0\x08\0\0\0\x03";

    fn error(code: &str) -> Vec<u8> {
        let fields = format!("SFATAL\0C{code}\0Mno\0\0");
        let length = u32::try_from(fields.len() + 4).expect("short").to_be_bytes();
        [&b"E"[..], &length, fields.as_bytes()].concat()
    }

    #[tokio::test]
    async fn only_a_server_that_accepts_nobody_is_gone() {
        for (answer, expected) in [
            (Some(ASKS_FOR_A_PASSWORD.to_vec()), Ok(Answer::Accepts)),
            // No entry in pg_hba.conf, and too many clients.
            (Some(error("28000")), Ok(Answer::Accepts)),
            (Some(error("53300")), Ok(Answer::Accepts)),
            (None, Ok(Answer::Late)),
            (Some(error("57P03")), Err(Gone::Refuses)),
            (Some(Vec::new()), Err(Gone::Refuses)),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let server = listener.local_addr().expect("bound");
            let serves = async {
                let (mut stream, _) = listener.accept().await.expect("a client");
                assert!(stream.read(&mut [0; 1000]).await.expect("a login") > 0);
                match &answer {
                    Some(answer) => stream.write_all(answer).await.expect("sent"),
                    None => drop(stream.read(&mut [0]).await),
                }
            };
            let (found, ()) =
                ends("the probe ends", async { tokio::join!(accepts(server), serves) }).await;
            assert_eq!(found, expected, "{answer:?}");
        }
    }
}
