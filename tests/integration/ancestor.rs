//! `pgcm proxy` with a configuration of gocardless/pgsql-cluster-manager, against etcd and PgBouncer.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, sync::Arc};

use pgcm::{
    config::password::Password,
    model::cluster::MASTER,
    pgbouncer::{Console, ConsoleError},
};
use pgcm_testing::{eventually, free_port, hang_limit};

use crate::support::{
    certificates,
    etcd::{client, put, start_etcd},
    pgbouncer::{Pgbouncer, settings},
    process::Process,
};

const NEEDS_PASSWORD: &str = "auth_type = md5\nadmin_users = pgbouncer, admin";

/// A PgBouncer whose console user `admin` has the password `hunter2`, and a console for that user without it.
async fn guarded() -> (Pgbouncer, Console) {
    let mut pgbouncer = Pgbouncer::new(free_port(), "[databases]\napp = host=127.0.0.9\n", "");
    fs::write(pgbouncer.dir().join("users"), "\"pgbouncer\" \"\"\n\"admin\" \"hunter2\"\n")
        .unwrap();
    pgbouncer.start().await;
    let open = fs::read_to_string(&pgbouncer.file).unwrap();
    fs::write(&pgbouncer.file, format!("{open}{NEEDS_PASSWORD}\n")).unwrap();
    pgbouncer.command("RELOAD").await;
    let console = Console::new(pgbouncer.socket(), "admin".to_owned(), hang_limit());
    assert!(matches!(console.connect().await, Err(ConsoleError::Login { .. })));
    (pgbouncer, console)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_follows_the_old_key_and_logs_in_with_the_old_password() {
    let (server, (pgbouncer, console)) = (start_etcd().await, guarded().await);
    let (dir, port) = (pgbouncer.dir(), pgbouncer.port);
    let (template, config) = (dir.join("template"), dir.join("config.toml"));
    let rest = settings(dir, port, NEEDS_PASSWORD);
    fs::write(&template, format!("[databases]\napp = host={{{{.Host}}}}\n{rest}")).unwrap();
    let text = format!(
        "etcd-endpoints = [{:?}]\npostgres-master-etcd-key = \"/leader\"\n\
         pgbouncer-socket-dir = {dir:?}\npgbouncer-port = \"{port}\"\n\
         pgbouncer-user = \"admin\"\npgbouncer-password = \"hunter2\"\n\
         pgbouncer-config-template-file = {template:?}\npgbouncer-config-file = {:?}\n\
         [node]\nname = \"pg01\"\naddress = \"127.0.0.1\"\n[web]\nproxy-listen = \"\"\n\
         [api]\nproxy-listen = \"127.0.0.1:{}\"\n{}",
        server.url(),
        pgbouncer.file,
        free_port(),
        certificates::settings(dir, "pg01")
    );
    fs::write(&config, text).unwrap();
    let (program, log) = (Path::new(env!("CARGO_BIN_EXE_pgcm")), dir.join("pgcm.log"));
    let _proxy =
        Process::start(program, &["proxy", "--config-file", config.to_str().unwrap()], &log, false);

    let console = console.with_password(Some(Password::Text("hunter2".to_owned())));
    let without_namespace = client(&server.url(), "");
    for address in ["127.0.0.11", "127.0.0.12"] {
        put(&without_namespace, "/leader", address).await;
        eventually("PgBouncer follows", async || {
            let databases = console.connect().await.unwrap().databases().await.unwrap();
            let shown = format!("{databases:?}");
            if shown.contains(address) { Ok(()) } else { Err((shown, fs::read_to_string(&log))) }
        })
        .await;
    }
    assert!(!fs::read_to_string(&log).unwrap().contains("hunter2"));
}

#[tokio::test]
async fn the_primary_is_written_to_its_own_key_and_nothing_else_is() {
    let server = start_etcd().await;
    let moved = Arc::new(crate::support::etcd::store(server.options()).with_primary_key("leader"));
    put(&moved, MASTER, "127.0.0.11").await;
    put(&moved, "/other", "value").await;
    let all = client(&server.url(), "");
    assert!(all.get("/postgres/master").await.unwrap().is_none());
    let found = all.get_all(&["leader", "/postgres/other"]).await.unwrap();
    assert_eq!(found.entries.len(), 2);
    let read = moved.get_all(&[MASTER]).await.unwrap();
    assert_eq!(read.get(MASTER).unwrap().value, "127.0.0.11");
}

#[tokio::test]
async fn the_password_file_is_read_for_each_login() {
    let (pgbouncer, console) = guarded().await;
    let file = pgbouncer.dir().join("password");
    let console = console.with_password(Some(Password::File(file.clone())));
    assert!(matches!(console.connect().await, Err(ConsoleError::Password(_))));
    fs::write(&file, "hunter2\n").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    console.connect().await.unwrap();
}
