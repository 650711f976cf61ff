//! Problems with certificates are reported before any call is made.

use std::{fs, os::unix::fs::PermissionsExt};

use pgcm_system::log::discard;
use pgcm_testing::Says;

use crate::tls::{
    issue::{Pair, Validity, Wish},
    *,
};

const DAY_S: u64 = 24 * 3600;

fn now_unix_s() -> u64 {
    clock::unix_ms() / 1000
}

fn authority() -> Pair {
    let now = now_unix_s();
    issue::authority(Validity { begins_unix_s: now - DAY_S, ends_unix_s: now + 90 * DAY_S })
        .expect("a CA")
}

/// A certificate for `host` at 127.0.0.1, valid until `ends_unix_s`.
fn signed(ca: &Pair, host: &str, ends_unix_s: u64) -> Pair {
    let validity = Validity { begins_unix_s: now_unix_s() - 2 * DAY_S, ends_unix_s };
    let addresses = vec!["127.0.0.1".parse().expect("an address")];
    let wish = Wish { host: host.to_owned(), addresses, may_call: true, validity };
    issue::certificate(ca, &wish).expect("a certificate")
}

fn write(dir: &Path, ca: &Pair, own: &Pair) -> CertificateFiles {
    let files = CertificateFiles {
        ca: dir.join("ca.pem"),
        certificate: dir.join("host.pem"),
        key: dir.join("host.key"),
    };
    fs::write(&files.ca, &ca.certificate).expect("writable");
    fs::write(&files.certificate, &own.certificate).expect("writable");
    fs::write(&files.key, &own.key).expect("writable");
    fs::set_permissions(&files.key, fs::Permissions::from_mode(0o600)).expect("chmod");
    files
}

/// Certificates of `host`, from their own CA. The files are deleted afterwards, but the loaded certificates stay in
/// use.
pub(crate) fn certificates(host: &str) -> Arc<Certificates> {
    let dir = tempfile::tempdir().expect("a directory");
    let ca = authority();
    let files = write(dir.path(), &ca, &signed(&ca, host, now_unix_s() + 60 * DAY_S));
    Arc::new(Certificates::new(files, host, discard()))
}

#[test]
fn only_the_wildcard_of_containers_stands_for_every_name() {
    let (dir, ca) = (tempfile::tempdir().expect("a directory"), authority());
    for (name, expected) in
        [("*.any.pgcm.invalid", true), ("a.any.pgcm.invalid", false), ("*.web.apps", false)]
    {
        let files = write(dir.path(), &ca, &signed(&ca, name, now_unix_s() + DAY_S));
        let read = Loaded::read(&files, "shop-postgres-0").expect("readable");
        assert_eq!(read.verify("shop-postgres-0").is_ok(), expected, "{name}");
    }
}

#[test]
fn certificates_that_callers_would_refuse_are_named_with_the_remedy() {
    let dir = tempfile::tempdir().expect("a directory");
    let (ca, other, soon) = (authority(), authority(), now_unix_s() + DAY_S);
    let own = signed(&ca, "pg01", soon);
    let expired = signed(&ca, "pg01", now_unix_s() - DAY_S);
    let elsewhere = signed(&ca, "pg02", soon);
    let mixed = Pair { key: elsewhere.key.clone(), ..own.clone() };
    let told = |ca: &Pair, own: &Pair| {
        let files = write(dir.path(), ca, own);
        let read = Loaded::read(&files, "pg01").and_then(|read| read.verify("pg01"));
        read.err().map(|error| error.to_string()).unwrap_or_default()
    };
    for (ca, own, words) in [
        (&ca, &own, ""),
        (&ca, &expired, "pgcm create-certificate pg01"),
        (&ca, &elsewhere, "host.pem is not for `pg01`"),
        (&other, &own, "host.pem was not signed by the CA"),
        (&ca, &mixed, "host.key is not the key of"),
        (
            &Pair { certificate: "nothing".to_owned(), ..ca.clone() },
            &own,
            "ca.pem contains no complete",
        ),
        (
            &ca,
            &Pair { key: "nothing".to_owned(), ..own.clone() },
            "host.key contains no private key",
        ),
    ] {
        let told = told(ca, own);
        assert!(told.contains(words) && told.is_empty() == words.is_empty(), "{words}: {told}");
    }
    let files = write(dir.path(), &ca, &own);
    fs::set_permissions(&files.key, fs::Permissions::from_mode(0o644)).expect("chmod");
    let error = Loaded::read(&files, "pg01").expect_err("others can read the key").to_string();
    assert!(error.contains("chmod 600"), "{error}");
    fs::remove_file(&files.ca).expect("removed");
    let error = Loaded::read(&files, "pg01").expect_err("no CA").to_string();
    assert!(error.says("pgcm create-ca") && error.contains("ca.pem"), "{error}");
}

#[test]
fn a_certificate_never_outlives_its_ca() {
    let ca = authority();
    let dir = tempfile::tempdir().expect("a directory");
    let files = write(dir.path(), &ca, &signed(&ca, "pg01", now_unix_s() + 4000 * DAY_S));
    let expiry = Loaded::read(&files, "pg01").expect("readable").expiry;
    assert_eq!(expiry.certificate_unix_s, expiry.ca_unix_s);
}

#[test]
fn the_certificate_of_a_group_is_for_its_machines_alone() {
    let (ca, soon) = (authority(), now_unix_s() + DAY_S);
    let dir = tempfile::tempdir().expect("a directory");
    let files = write(dir.path(), &ca, &signed(&ca, "*.web.apps", soon));
    let read = Loaded::read(&files, "a1.web.apps").expect("readable");
    for (host, is_member) in [
        ("a1.web.apps", true),
        ("0123456789ab.web.apps", true),
        ("web.apps", false),
        ("a1.b2.web.apps", false),
        ("a1.other.apps", false),
        ("pg01", false),
    ] {
        assert_eq!(read.verify(host).is_ok(), is_member, "{host}");
    }
    let validity = Validity { begins_unix_s: now_unix_s(), ends_unix_s: soon };
    for host in ["*", "*.apps", "web-*.apps.example", "a.*.example"] {
        let wish = Wish { host: host.to_owned(), addresses: Vec::new(), may_call: false, validity };
        assert!(issue::certificate(&ca, &wish).is_err(), "{host}");
    }
}

#[test]
fn a_member_whose_name_is_no_host_name_gets_a_certificate_of_its_own() {
    let (ca, dir) = (authority(), tempfile::tempdir().expect("a directory"));
    for host in ["postgresql-10.20.30.13", "db:1", "knoten-\u{fc}", "-a"] {
        let files = write(dir.path(), &ca, &signed(&ca, host, now_unix_s() + DAY_S));
        let read = Loaded::read(&files, host).expect("readable");
        assert!(read.verify(host).is_ok(), "{host}");
        assert!(read.verify("postgresql-10.20.30.14").is_err(), "{host}");
    }
}
