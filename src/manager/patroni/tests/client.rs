//! Requests to Patroni's API: the password, TLS and strange answers.

use std::os::unix::fs::PermissionsExt;

use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    },
};

use super::*;
use crate::{
    cryptography::provider,
    tls::issue::{Validity, authority},
};

#[tokio::test]
async fn a_strange_answer_is_not_silence() {
    let answers = Router::new().route("/cluster", get(|| async { "{}" }));
    let hangs = get(|| async { StatusCode::SERVICE_UNAVAILABLE });
    let api = served(answers.route("/liveness", hangs)).await;
    assert!(matches!(api.cluster().await, Err(PatroniError::Unreadable { .. })));
    let hangs = async || matches!(api.is_alive().await, Err(PatroniError::Hangs));
    eventually("its answer comes within the limit", hangs).await;
}

#[tokio::test]
async fn a_test_of_the_access_does_not_sound_like_a_switchover() {
    let silent = Patroni {
        request_timeout: Span(Duration::from_millis(50)),
        ..settings(Router::new().route("/switchover", post(pending::<()>))).await
    };
    let error = Api::new(&silent).expect("no files").may_change().await.expect_err("no answer");
    let words = pgcm_system::error::chain(&error).to_string();
    assert!(words.says("does not answer") && !words.contains("switchover"), "{words}");
}

#[tokio::test]
async fn a_patroni_that_would_stay_strict_is_not_made_strict() {
    for (version, is_safe) in [("4.0.5", false), ("4.0.6", true)] {
        let is_changed = Arc::new(AtomicBool::new(false));
        let changes = Arc::clone(&is_changed);
        let own = json!({"role": "replica", "state": "running", "patroni": {"version": version}})
            .to_string();
        let answers = Router::new()
            .route("/patroni", get(move || async move { own }))
            .route("/config", patch(move || async move { changes.store(true, Ordering::SeqCst) }));
        let (settings, mut cluster) = (settings(answers).await, cluster());
        cluster.members[1].api_url = format!("{}/patroni", settings.api);
        let (api, config) =
            (Api::new(&settings).expect("no files"), dynamic(r#"{"synchronous_mode": true}"#));
        let is_possible =
            shortcut::prepare(&api, (cluster, config), Some("pg02")).await.expect("answered");
        assert_eq!(
            (is_possible, is_changed.load(Ordering::SeqCst)),
            (is_safe, is_safe),
            "{version}"
        );
    }
}

#[tokio::test]
async fn each_change_carries_the_password() {
    let directory = tempfile::tempdir().expect("made");
    let password_file = directory.path().join("password");
    std::fs::write(&password_file, "secret\n").expect("written");
    let mode = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(&password_file, mode).expect("set");
    let config = patch(|headers: HeaderMap| async move {
        let is_known =
            headers.get("authorization").is_some_and(|it| it == "Basic cGdjbTpzZWNyZXQ=");
        if is_known { StatusCode::OK } else { StatusCode::UNAUTHORIZED }
    });
    let nobody = settings(Router::new().route("/config", config)).await;
    let user = Patroni { username: "pgcm".to_owned(), password_file, ..nobody.clone() };
    Api::new(&user).expect("a password").wake().await.expect("let in");
    let error = Api::new(&nobody).expect("no files").wake().await.expect_err("refused");
    assert!(error.to_string().says("set patroni.username"), "{error}");
}

/// `openssl req -x509` makes such a certificate.
#[tokio::test]
async fn an_api_with_the_certificate_of_a_ca_is_named_with_the_remedy() {
    let directory = tempfile::tempdir().expect("made");
    let ca_file = directory.path().join("ca.pem");
    let validity = Validity { begins_unix_s: 0, ends_unix_s: 4_000_000_000 };
    let ca = authority(validity).expect("a CA");
    std::fs::write(&ca_file, &ca.certificate).expect("written");
    let own = CertificateDer::from_pem_slice(ca.certificate.as_bytes()).expect("a certificate");
    let key = PrivateKeyDer::from_pem_slice(ca.key.as_bytes()).expect("a key");
    let tls = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![own], key)
        .expect("a pair");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let api = format!("https://{}", listener.local_addr().expect("an address"));
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.expect("a caller");
        let _ = TlsAcceptor::from(Arc::new(tls)).accept(stream).await;
    });
    let api = Api::new(&Patroni {
        api,
        ca_file,
        request_timeout: Span(hang_limit()),
        ..Patroni::default()
    })
    .expect("usable files");
    let error = api.cluster().await.expect_err("refused");
    assert!(error.to_string().contains("basicConstraints=CA:FALSE"), "{}", chain(&error));
}
