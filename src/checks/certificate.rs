//! Checks the certificate of this agent and that of its Postgres, and when they expire.

use pgcm_postgres::observer::Postgres;
use pgcm_system::{clock, error::chain};

use crate::{
    model::{Component, Verdict},
    tls::{self, Certificates, Expiry},
};

/// Name of the component.
pub const CERTIFICATE: &str = "certificate";
/// The warning starts this long before the end.
const NOTICE_S: u64 = 30 * 24 * 3600;
/// The same for Postgres, whose certificate may renew itself. Such programs begin 30 days before the end or earlier, and
/// for certificates of a few weeks when a third of their time is left.
const POSTGRES_NOTICE_S: u64 = 14 * 24 * 3600;

/// The state of this agent's certificates.
pub fn health(certificates: &Certificates) -> Component {
    let (verdict, message) = match (certificates.current(), certificates.trouble()) {
        (Ok(_), Some(trouble)) => (Verdict::Degraded, chain(&trouble).to_string()),
        (Err(trouble), _) => (Verdict::Failed, chain(&trouble).to_string()),
        (Ok(current), None) => judge(certificates.host(), current.expiry, clock::unix_ms() / 1000),
    };
    Component::new(CERTIFICATE, verdict, message)
}

/// The certificate that the Postgres of `node` shows to its clients. `None` if it does not expire soon.
pub(crate) async fn of_postgres(node: &str, postgres: &Postgres) -> Option<Component> {
    let (file, pem) = postgres.certificate().await?;
    let (begins, ends) = tls::validity(&pem)?;
    let words = format!(
        "the certificate of Postgres on {node} expires on {}, and then clients and standbys that verify it cannot log \
         in; renew {} there, and run: SELECT pg_reload_conf()",
        clock::date(ends),
        file.display()
    );
    let component = || Component::new(CERTIFICATE, Verdict::Degraded, words);
    let notice_s = POSTGRES_NOTICE_S.min(ends.saturating_sub(begins) / 4);
    (ends <= clock::unix_ms() / 1000 + notice_s).then(component)
}

fn judge(host: &str, expiry: Expiry, now_unix_s: u64) -> (Verdict, String) {
    let Expiry { certificate_unix_s, ca_unix_s } = expiry;
    let ends = clock::date(expiry.first_unix_s());
    if expiry.first_unix_s() > now_unix_s + NOTICE_S {
        return (Verdict::Healthy, format!("valid until {ends}"));
    }
    let words = if ca_unix_s <= certificate_unix_s {
        format!(
            "the cluster's CA expires on {ends}, and then no agent can be called; create a new one: pgcm create-ca \
             --directory NEW, see docs/guides/maintenance.md#certificates"
        )
    } else {
        format!(
            "it expires on {ends}, and then nobody can call this agent; create a new one: pgcm create-certificate \
             {host}"
        )
    };
    (Verdict::Degraded, words)
}

#[cfg(test)]
mod tests {
    use pgcm_testing::Says;

    use super::*;

    #[test]
    fn an_end_is_told_thirty_days_before() {
        let day = 24 * 3600;
        let at =
            |certificate, ca| Expiry { certificate_unix_s: certificate * day, ca_unix_s: ca * day };
        for (expiry, expected, words) in [
            (at(131, 4000), Verdict::Healthy, "valid until 1970-05-12"),
            (at(130, 4000), Verdict::Degraded, "pgcm create-certificate pg01"),
            (at(130, 130), Verdict::Degraded, "pgcm create-ca"),
            (at(99, 4000), Verdict::Degraded, "it expires on 1970-04-10"),
        ] {
            let (verdict, message) = judge("pg01", expiry, 100 * day);
            assert_eq!(verdict, expected, "{message}");
            assert!(message.says(words), "{message}");
        }
    }
}
