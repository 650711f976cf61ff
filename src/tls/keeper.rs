//! Reloads certificates when their files are replaced.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use pgcm_system::{clock, error::chain};
use slog::{Logger, error, info};

use crate::tls::{CertificateError, CertificateFiles, Loaded};

/// The files are checked at most this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The certificates of this machine. Ask for them before each new connection, to use the current files.
///
/// If new files cannot be used, the error is logged and the old certificates stay in use.
#[derive(Debug)]
pub struct Certificates {
    files: CertificateFiles,
    host: String,
    state: Mutex<State>,
    log: Logger,
}

#[derive(Debug)]
struct State {
    looked_at: Instant,
    seen: [Stamp; 3],
    in_use: Result<Arc<Loaded>, Arc<CertificateError>>,
    /// What is wrong with the current files.
    trouble: Option<Arc<CertificateError>>,
}

/// Changes when a file is replaced, written, or gets other permissions. `None` if there is no file.
type Stamp = Option<(u64, i64, i64, u64)>;

impl Certificates {
    /// Reads `files`. The certificate must be for `host`. Unusable files are not an error here, because they may be
    /// replaced later.
    pub fn new(files: CertificateFiles, host: &str, log: Logger) -> Self {
        let seen = stamps(&files);
        let (in_use, trouble) = read(&files, host);
        if let Some(trouble) = &trouble {
            error!(log, "the certificates of the API cannot be used";
                "event" => "api.certificate.fail", "error" => %chain(trouble));
        }
        let state = State { looked_at: Instant::now(), seen, in_use, trouble };
        Self { files, host: host.to_owned(), state: Mutex::new(state), log }
    }

    /// The host name that the certificate is for.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The certificates to use now.
    ///
    /// # Errors
    /// If no readable certificates have been found yet.
    pub fn current(&self) -> Result<Arc<Loaded>, Arc<CertificateError>> {
        self.look().in_use.clone()
    }

    /// The certificates to use for calls to agents.
    ///
    /// # Errors
    /// Like [`Self::current`], and if agents would refuse them.
    pub fn for_calls(&self) -> Result<Arc<Loaded>, Arc<CertificateError>> {
        let own = self.current()?;
        let (host, ends_unix_s) = (self.host.clone(), own.expiry.certificate_unix_s);
        if ends_unix_s <= clock::unix_ms() / 1000 {
            let (path, date) = (self.files.certificate.clone(), clock::date(ends_unix_s));
            return Err(Arc::new(CertificateError::Expired { path, date, host }));
        }
        if !own.may_call {
            return Err(Arc::new(CertificateError::ServerOnly { host }));
        }
        Ok(own)
    }

    /// What is wrong with the files. Older certificates may still be in use.
    pub fn trouble(&self) -> Option<Arc<CertificateError>> {
        self.look().trouble.clone()
    }

    fn look(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if state.looked_at.elapsed() < POLL_INTERVAL {
            return state;
        }
        state.looked_at = Instant::now();
        let seen = stamps(&self.files);
        if seen == state.seen {
            return state;
        }
        state.seen = seen;
        let (read, trouble) = read(&self.files, &self.host);
        match &trouble {
            None => info!(self.log, "new certificates are in use";
                "event" => "api.certificate.replace"),
            Some(trouble) => {
                error!(self.log, "the new certificates cannot be used, the old ones stay in use";
                "event" => "api.certificate.fail", "error" => %chain(trouble))
            }
        }
        if trouble.is_none() || state.in_use.is_err() {
            state.in_use = read;
        }
        state.trouble = trouble;
        state
    }
}

type Read = (Result<Arc<Loaded>, Arc<CertificateError>>, Option<Arc<CertificateError>>);

/// The certificates in `files`, and what is wrong with them. An expired certificate is still returned: the other side
/// then gets a clear error.
fn read(files: &CertificateFiles, host: &str) -> Read {
    match Loaded::read(files, host) {
        Ok(read) => {
            let trouble = read.verify(host).err().map(Arc::new);
            (Ok(Arc::new(read)), trouble)
        }
        Err(error) => {
            let error = Arc::new(error);
            (Err(error.clone()), Some(error))
        }
    }
}

fn stamps(files: &CertificateFiles) -> [Stamp; 3] {
    [&files.ca, &files.certificate, &files.key].map(|path| stamp(path))
}

fn stamp(path: &Path) -> Stamp {
    let found = fs::metadata(path).ok()?;
    Some((found.ino(), found.ctime(), found.ctime_nsec(), found.len()))
}
