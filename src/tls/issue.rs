//! Creates the CA of a cluster, and the certificates that it signs.

use std::{net::IpAddr, time::Duration};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose as Usage, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::ServerName;

use crate::config::source::sha256;
use crate::tls::validity;

#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error(
        "`{host}` is not a host name or address; give the name of the machine, such as pg01, or of a group, such as \
         *.web.apps"
    )]
    Name { host: String },
    #[error("the CA's certificate and key cannot be used; they must come from `pgcm create-ca`")]
    Authority(#[source] rcgen::Error),
    #[error("cannot create the certificate")]
    Make(#[source] rcgen::Error),
}

/// A certificate and its key, both as PEM.
#[derive(Clone)]
pub struct Pair {
    pub certificate: String,
    pub key: String,
}

/// The time during which a certificate is valid, in seconds since 1970.
#[derive(Debug, Clone, Copy)]
pub struct Validity {
    pub begins_unix_s: u64,
    pub ends_unix_s: u64,
}

/// The certificate that a machine needs.
#[derive(Debug, Clone)]
pub struct Wish {
    /// The name of the machine, which can be an IP address, or `*.web.apps` for all machines with such a name.
    pub host: String,
    /// Additional IP addresses of the machine.
    pub addresses: Vec<IpAddr>,
    /// Whether the machine may call agents. Otherwise it can only answer calls.
    pub may_call: bool,
    pub validity: Validity,
}

/// The name that the certificate of `host` has. A member of Patroni can have a name that is no host name, such as
/// `db-10.0.0.1`. Then a checksum stands for it.
pub fn certified(host: &str) -> String {
    if ServerName::try_from(host).is_ok() {
        host.to_owned()
    } else {
        format!("{}.invalid", &sha256(host)[..48])
    }
}

/// Creates a CA.
pub fn authority(validity: Validity) -> Result<Pair, IssueError> {
    let mut wanted = params("pgcm CA", validity);
    wanted.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    wanted.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate().map_err(IssueError::Make)?;
    let certificate = wanted.self_signed(&key).map_err(IssueError::Make)?;
    Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Creates a certificate and signs it with the CA `authority`. It expires no later than the CA.
///
/// # Errors
/// If the host name is not usable, or if `authority` is not a CA with its key.
pub fn certificate(authority: &Pair, wish: &Wish) -> Result<Pair, IssueError> {
    // Clients accept a `*` only if two more parts follow.
    let group = wish.host.strip_prefix("*.").filter(|group| group.contains('.'));
    let plain = group.unwrap_or(&wish.host);
    let is_name = matches!(ServerName::try_from(plain), Ok(ServerName::DnsName(_)));
    // It is also the name of a directory, and a part of keys in etcd.
    let is_odd = |it: char| it.is_whitespace() || it.is_control() || "*/".contains(it);
    let is_member =
        group.is_none() && !plain.contains(is_odd) && plain.contains(char::is_alphanumeric);
    let name = match wish.host.parse() {
        Ok(address) => Some(SanType::IpAddress(address)),
        Err(_) if is_name => wish.host.as_str().try_into().ok().map(SanType::DnsName),
        Err(_) => certified(&wish.host).try_into().ok().filter(|_| is_member).map(SanType::DnsName),
    };
    let name = name.ok_or_else(|| IssueError::Name { host: wish.host.clone() })?;
    let key = KeyPair::from_pem(&authority.key).map_err(IssueError::Authority)?;
    let issuer =
        Issuer::from_ca_cert_pem(&authority.certificate, key).map_err(IssueError::Authority)?;
    let last = validity(authority.certificate.as_bytes()).map_or(u64::MAX, |(_, ends)| ends);
    let ends_unix_s = wish.validity.ends_unix_s.min(last);
    let mut wanted = params(&wish.host, Validity { ends_unix_s, ..wish.validity });
    wanted.subject_alt_names = vec![name];
    wanted.subject_alt_names.extend(wish.addresses.iter().copied().map(SanType::IpAddress));
    wanted.is_ca = IsCa::ExplicitNoCa;
    wanted.use_authority_key_identifier_extension = true;
    wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    wanted.extended_key_usages = vec![Usage::ServerAuth];
    if wish.may_call {
        wanted.extended_key_usages.push(Usage::ClientAuth);
    }
    let key = KeyPair::generate().map_err(IssueError::Make)?;
    let certificate = wanted.signed_by(&key, &issuer).map_err(IssueError::Make)?;
    Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
}

fn params(name: &str, validity: Validity) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, name);
    let at = |unix_s| date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s);
    params.not_before = at(validity.begins_unix_s);
    params.not_after = at(validity.ends_unix_s);
    params
}
