//! What a token gives to its holder, and what it does not.

use std::{fs, net::SocketAddr, os::unix::fs::PermissionsExt, time::Duration};

use pgcm::{
    exit::Exit,
    model::{
        AgentKind, Machine,
        invitation::{Role, Token},
    },
    rpc::{
        authority::{Authority, AuthorityError},
        pb,
    },
    tls::{
        issue::{self, Pair, Wish},
        pin,
    },
};
use pgcm_testing::Says;

use super::call;
use crate::support::{
    certificates::{self, authority, channel, cluster_ca, days, signed, wish},
    daemon::{Daemon, postgres_section, tools},
    etcd::{EtcdServer, start_etcd},
    eventually,
    postgres::{Postgres, start_postgres},
};

const HOUR: Duration = Duration::from_secs(3600);

/// The supervise of pg01, which has the key of the CA.
struct Signer {
    daemon: Daemon,
    etcd: EtcdServer,
    _rest: (Postgres, [tempfile::TempDir; 2]),
}

impl Signer {
    async fn start() -> Self {
        let (etcd, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
        let dir = tempfile::tempdir().expect("a directory");
        for (name, text) in [("ca.pem", &cluster_ca().certificate), ("ca.key", &cluster_ca().key)] {
            fs::write(dir.path().join(name), text).expect("writable");
            fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o600))
                .expect("chmod");
        }
        let sections =
            format!("[api]\nca-directory = {:?}\n{}", dir.path(), postgres_section(&postgres));
        let daemon = Daemon::start("supervise", &etcd, &sections, tools.path());
        daemon.can_be_asked().await;
        Self { daemon, etcd, _rest: (postgres, [tools, dir]) }
    }

    fn api(&self) -> SocketAddr {
        ([127, 0, 0, 1], self.daemon.api).into()
    }

    async fn token(&self, role: Role, lifetime: Duration) -> Token {
        let own = certificates::of("ops").for_calls().expect("it may call");
        let authority = Authority::for_caller(self.api(), "pg01", &own).expect("a client");
        authority.create_token(role, 1, lifetime).await.expect("a token")
    }

    fn renewer(&self) -> Authority {
        Authority::of_host(self.api(), "pg01", &cluster_ca().certificate).expect("a client")
    }
}

/// Asks for a certificate with a new key, in the role that `token` claims.
async fn join(token: &Token, name: &str) -> Result<Pair, AuthorityError> {
    let key = issue::new_key().expect("a key");
    let applicant = pb::Applicant {
        secret: token.secret.clone(),
        role: token.role.to_string(),
        name: name.to_owned(),
        public_key: issue::public_key(&key).expect("a key"),
    };
    let authority = Authority::of_token(token)?;
    let (invited, signed) = (authority.invite(&applicant).await, authority.sign(&applicant).await);
    assert_eq!(invited.is_ok(), signed.is_ok(), "the invitation has etcd's password");
    assert_eq!(invited?.ca, cluster_ca().certificate);
    Ok(Pair { certificate: signed?, key })
}

async fn refusal(token: &Token, name: &str) -> String {
    match join(token, name).await {
        Err(AuthorityError::Refused { reason, .. }) => reason,
        other => panic!("{name} was not refused: {:?}", other.map(|it| it.certificate)),
    }
}

fn machine(name: &str, pair: &Pair, agent: AgentKind) -> Machine {
    let key = pin::of_key(&issue::public_key(&pair.key).expect("a key"));
    Machine { name: name.to_owned(), agents: vec![agent], key, signs: false }
}

/// A token works only for its time, its number of machines and its role.
#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_has_expired_is_used_up_or_has_another_role_is_refused() {
    let signer = Signer::start().await;
    let expired = signer.token(Role::App, Duration::from_millis(1)).await;
    tokio::time::sleep(Duration::from_millis(2)).await;
    assert!(refusal(&expired, "app01").await.says("has expired"));

    let app = signer.token(Role::App, HOUR).await;
    assert!(
        refusal(&Token { role: Role::Node, ..app.clone() }, "pg02").await.says("for the role app")
    );
    assert!(refusal(&app, "pg02").await.says("is a node"));
    assert!(refusal(&signer.token(Role::Node, HOUR).await, "app01").await.says("is no node"));

    join(&app, "app01").await.expect("a refusal does not use it up");
    assert!(refusal(&app, "app02").await.says("used up"));
    assert!(refusal(&app, "app01").await.says("used up"), "the same name with another key");
}

/// A token works only in its cluster, and no other machine hears its secret.
#[tokio::test(flavor = "multi_thread")]
async fn a_token_of_another_cluster_is_refused_by_both_sides() {
    let (ours, theirs) = (Signer::start().await, Signer::start().await);
    let (own, foreign) = (ours.token(Role::App, HOUR).await, theirs.token(Role::App, HOUR).await);
    let misled = join(&Token { api: ours.api(), ..foreign.clone() }, "app01").await;
    assert!(matches!(misled, Err(AuthorityError::Stranger { .. })), "{:?}", misled.err());
    assert!(refusal(&Token { secret: foreign.secret, ..own }, "app01").await.says("unknown"));
}

/// An application machine cannot get a certificate that may call, neither by a token nor by a renewal.
#[tokio::test(flavor = "multi_thread")]
async fn an_application_machine_gets_no_certificate_that_may_move_the_primary() {
    let signer = Signer::start().await;
    let may_call = async |pair: &Pair| {
        let channel = channel(signer.daemon.api, cluster_ca(), Some(pair));
        call(channel, "/pgcm.v1.Agent/Health").await.is_ok()
    };
    let node = join(&signer.token(Role::Node, HOUR).await, "pg02").await.expect("joined");
    let app = join(&signer.token(Role::App, HOUR).await, "app01").await.expect("joined");
    assert_eq!((may_call(&node).await, may_call(&app).await), (true, false));

    // It can write to etcd, and claims to be a node there.
    let claim = machine("app01", &app, AgentKind::Supervise);
    signer.etcd.client().add_machine(&claim).await.expect("written");
    let certificate = signer.renewer().renew(&app.certificate).await.expect("renewed");
    assert!(!may_call(&Pair { certificate, key: app.key }).await);

    let forged = signed(&authority(), &wish("app02"));
    signer
        .etcd
        .client()
        .add_machine(&machine("app02", &forged, AgentKind::Supervise))
        .await
        .expect("written");
    assert!(signer.renewer().renew(&forged.certificate).await.is_err());

    let stranger = channel(signer.daemon.api, cluster_ca(), None);
    let refused = call(stranger, "/pgcm.v1.Authority/CreateToken").await.expect_err("no token");
    assert_eq!(refused.code(), tonic::Code::Unauthenticated);
}

/// Only a machine that has joined gets a new certificate, and its key stays.
#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_renews_itself_while_its_machine_has_joined() {
    let signer = Signer::start().await;
    let old = signed(cluster_ca(), &Wish { validity: days(1), ..wish("pg01") });
    assert!(signer.renewer().renew(&old.certificate).await.is_err(), "it has not joined");

    let dir = tempfile::tempdir().expect("a directory");
    let files = certificates::write(dir.path(), cluster_ca(), &old);
    signer
        .etcd
        .client()
        .add_machine(&machine("pg01", &old, AgentKind::Proxy))
        .await
        .expect("written");
    let (template, target) = (dir.path().join("template"), dir.path().join("target"));
    fs::write(&template, "{{ host }}").expect("writable");
    let sections = format!(
        "[api]\ncertificate-file = {:?}\nkey-file = {:?}\n\
         [[proxy.templates]]\nsource = {template:?}\ntarget = {target:?}\nrun-after = [\"true\"]\n",
        files.certificate, files.key
    );
    let proxy = Daemon::start("proxy", &signer.etcd, &sections, dir.path());
    let text = || fs::read_to_string(&files.certificate).expect("readable");
    let renewed = async || if text() == old.certificate { Err(proxy.log()) } else { Ok(text()) };
    let new = issue::issued(&eventually("it is renewed", renewed).await, &cluster_ca().certificate);
    let new = new.expect("of the CA");
    assert_eq!(new.key, issue::public_key(&old.key).expect("a key"));
    assert!(new.wish.validity.ends_unix_s > days(80).ends_unix_s);
}

/// A token need not be an argument, which every local user can read.
#[test]
fn join_reads_its_token_from_a_file_or_from_standard_input() {
    let dir = tempfile::tempdir().expect("a directory");
    let (pin, secret) = ("a".repeat(32), "1".repeat(32));
    let token = Token { role: Role::App, api: ([127, 0, 0, 1], 1).into(), pin, secret };
    // pgcm is not installed here, which `join` finds out after it has read the token.
    let (refused, usage) = (Exit::Refused as i32, Exit::Usage as i32);
    for (text, mode, way, expected) in [
        (format!("{token}\n"), 0o600, "<", refused),
        (format!("\u{feff}  {token}\r\n"), 0o600, "- <", refused),
        (format!("{token}\r\n"), 0o600, "--token-file", refused),
        (format!("{token}\n"), 0o644, "--token-file", usage),
        (format!("{token}x\n"), 0o600, "<", usage),
        (String::new(), 0o600, "<", usage),
    ] {
        let file = dir.path().join("token");
        fs::write(&file, &text).expect("writable");
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).expect("chmod");
        let line = format!("{} join {way} {}", env!("CARGO_BIN_EXE_pgcm"), file.display());
        #[expect(clippy::disallowed_methods, reason = "the test runs the program as a user would")]
        let ended =
            std::process::Command::new("sh").args(["-c", &line]).output().expect("pgcm runs");
        assert_eq!(ended.status.code(), Some(expected), "{way} {text:?}: {ended:?}");
        assert!(!format!("{ended:?}").contains(&token.secret));
    }
}
