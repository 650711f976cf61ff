//! Why a request to Patroni has failed, and what to do.

use std::time::Duration;

use pgcm_system::{error::chain, files::FileError, printable::one_line};
use reqwest::StatusCode;

use crate::http_client::HttpClientError;

#[derive(Debug, thiserror::Error)]
pub enum PatroniError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Client(#[from] HttpClientError),
    #[error("Patroni's API does not answer at {url}{}", remedy(.source))]
    Silent { url: String, source: reqwest::Error },
    #[error(
        "Patroni's API does not answer at {url} within {limit:?}; it waits if its store is down, or if Postgres hangs"
    )]
    Late { url: String, limit: Duration },
    #[error("pgcm does not understand Patroni's answer to GET {path}")]
    Unreadable { path: String, source: serde_json::Error },
    #[error("Patroni's main loop hangs; the reason is in the log of Patroni on this node")]
    Hangs,
    #[error("Patroni is ending, and no longer answers")]
    Exits,
    #[error("Patroni does not reach its store; the reason is in the log of Patroni on this node")]
    WithoutStore,
    #[error(
        "Patroni {found} does not know before_stop, one of its later settings; update Patroni to version 3.0.3 or later"
    )]
    TooOld { found: String },
    #[error("Patroni refused {request} with status {status}: {}", words(*.status, .answer))]
    Refused { request: String, status: StatusCode, answer: String },
}

/// What to do about a certificate that rustls refuses with only the name of an internal error.
fn remedy(source: &reqwest::Error) -> &'static str {
    if chain(source).to_string().contains("CaUsedAsEndEntity") {
        "; its certificate is that of a CA, and pgcm accepts none for a server; create it again, with the option \
         `-addext basicConstraints=CA:FALSE` of `openssl req` (OpenSSL 3)"
    } else {
        ""
    }
}

/// What an answer means for pgcm's own settings.
fn words(status: StatusCode, answer: &str) -> String {
    let remedy = match status {
        StatusCode::UNAUTHORIZED => {
            "; set patroni.username and patroni.password-file to those in restapi.authentication of Patroni"
        }
        StatusCode::FORBIDDEN if answer.contains("certificate") => {
            "; set patroni.cert-file and patroni.key-file to a certificate that Patroni accepts"
        }
        StatusCode::FORBIDDEN => "; add this machine to restapi.allowlist of Patroni",
        StatusCode::SERVICE_UNAVAILABLE => "; look at the log of Patroni",
        _ => "",
    };
    // Python's server answers an error with a whole page.
    let message = answer.split_once("<p>Message: ").and_then(|(_, it)| it.split_once("</p>"));
    format!("{}{remedy}", one_line(message.map_or(answer, |(words, _)| words)))
}
