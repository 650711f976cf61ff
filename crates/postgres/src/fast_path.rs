//! Calls a function by its OID, which SQL cannot do. No name is looked up, so nobody can put another function in its place.
//!
//! tokio-postgres lacks this part of the protocol. The session is one at a Unix socket that needs no password.

use std::{io, path::Path, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
};

use crate::session::{all_options, major_version};

const PROTOCOL_3: u32 = 3 << 16;
/// No answer that is expected here is longer.
const LONGEST_MESSAGE: usize = 1 << 16;

/// A session. The caller limits each wait.
pub(crate) struct FastPath(BufReader<UnixStream>);

impl FastPath {
    /// Logs in with the settings of all of pgcm's sessions. A call waits for a lock no longer than `limit`.
    pub(crate) async fn open(
        socket: &Path,
        user: &str,
        database: &str,
        limit: Duration,
    ) -> io::Result<Self> {
        let options = all_options(major_version(socket), limit);
        let options = format!("{options} -c lock_timeout={}", limit.as_millis());
        let mut body = Vec::from(PROTOCOL_3.to_be_bytes());
        for text in [
            "user",
            user,
            "database",
            database,
            "application_name",
            "pgcm supervise",
            "options",
            &options,
            "",
        ] {
            body.extend(text.bytes().chain([0]));
        }
        let mut session = Self(BufReader::new(UnixStream::connect(socket).await?));
        session.exchange(&[], &body).await?;
        Ok(session)
    }

    /// Calls the `function` in a transaction of its own. All values are text. `None` if it fails, or returns NULL.
    pub(crate) async fn call(
        &mut self,
        function: u32,
        arguments: &[&str],
    ) -> io::Result<Option<String>> {
        const AS_TEXT: [u8; 2] = [0; 2];
        let mut body =
            [&function.to_be_bytes()[..], &AS_TEXT, &(arguments.len() as u16).to_be_bytes()]
                .concat();
        for argument in arguments {
            body.extend((argument.len() as u32).to_be_bytes().into_iter().chain(argument.bytes()));
        }
        body.extend(AS_TEXT);
        self.exchange(b"F", &body).await
    }

    /// Sends one message, and reads until the server is ready for the next. Returns the result of a function, if one came.
    async fn exchange(&mut self, kind: &[u8], body: &[u8]) -> io::Result<Option<String>> {
        self.0.write_all(&[kind, &(body.len() as u32 + 4).to_be_bytes(), body].concat()).await?;
        let mut result = None;
        loop {
            let (kind, length) = (self.0.read_u8().await?, self.0.read_u32().await? as usize);
            let length = length.checked_sub(4).filter(|it| *it <= LONGEST_MESSAGE);
            let mut body = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
            self.0.read_exact(&mut body).await?;
            match (kind, body.split_first_chunk()) {
                (b'Z', _) => return Ok(result),
                (b'V', Some((_, value))) if !value.is_empty() => {
                    result = Some(String::from_utf8_lossy(value).into_owned())
                }
                // The server asks for a password.
                (b'R', Some((method, _))) if *method != [0; 4] => {
                    return Err(io::ErrorKind::PermissionDenied.into());
                }
                _ => {}
            }
        }
    }
}
