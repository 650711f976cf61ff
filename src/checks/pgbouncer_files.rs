//! What PgBouncer's files say against pgcm, before PgBouncer runs with them.

use std::path::{Path, PathBuf};

use crate::pgbouncer::{
    files::{Files, real},
    ini,
};

/// Returns one sentence for each problem of `files`. `sockets` are the consoles that pgcm is to use.
pub fn problems(files: &Files, sockets: &[PathBuf]) -> Vec<String> {
    let entries = files.entries();
    let settings = ini::settings(&entries);
    // Then the file is only a part of PgBouncer's configuration.
    if settings.is_empty() {
        return Vec::new();
    }
    let (mut found, file) = (Vec::new(), files.first().display());
    let mut lost =
        entries.iter().filter(|it| it.section == "pgbouncer" && !settings.contains_key(it.key));
    found.extend(lost.next().map(|entry| {
        format!(
            "{}, line {}: PgBouncer forgets {} and the rest of this section, because [pgbouncer] begins again later; \
             remove the second header",
            entry.file.display(), entry.line, entry.key
        )
    }));
    let port = settings.get("listen_port").unwrap_or(&"6432");
    let socket = |directory: &str| Path::new(directory).join(format!(".s.PGSQL.{port}"));
    match settings.get("unix_socket_dir").copied().unwrap_or("/tmp") {
        "" => found.push(format!(
            "{file}: PgBouncer would have no Unix socket, so pgcm could not reach its console; set unix_socket_dir"
        )),
        directory if !sockets.iter().any(|it| real(it) == real(&socket(directory))) => found.push(format!(
            "{file}: the console of this PgBouncer is {}, which is not in pgbouncer.admin-sockets; change that setting, \
             or unix_socket_dir (pgcm's services do not see /tmp)",
            socket(directory).display()
        )),
        _ => {}
    }
    let is_session = settings.get("pool_mode").is_none_or(|mode| *mode == "session");
    if is_session && !entries.iter().any(|entry| entry.option("pool_mode").is_some()) {
        found.push(format!(
            "{file}: pool_mode is session, so no planned failover can begin while a client is connected; set it to \
             transaction"
        ));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_with_which_pgcm_could_never_pause_are_named() {
        for (settings, expected) in [
            ("pool_mode = transaction\nunix_socket_dir = /pool", None),
            ("pool_mode = transaction\nunix_socket_dir =", Some("no Unix socket")),
            ("pool_mode = transaction", Some("is /tmp/.s.PGSQL.6432")),
            (
                "pool_mode = transaction\nunix_socket_dir = /pool\nlisten_port = 7",
                Some("is /pool/.s.PGSQL.7"),
            ),
            ("unix_socket_dir = /pool", Some("pool_mode is session")),
            (
                "max_client_conn = 9\n[pgbouncer]\npool_mode = transaction\nunix_socket_dir = /pool",
                Some("line 2: PgBouncer forgets max_client_conn"),
            ),
        ] {
            let texts = [(PathBuf::from("/pool/ini"), format!("[pgbouncer]\n{settings}\n"))].into();
            let files = Files::of(Path::new("/pool/ini"), &texts).expect("rendered");
            let found = problems(&files, &["/pool/.s.PGSQL.6432".into()]);
            assert_eq!(found.len(), usize::from(expected.is_some()), "{settings}: {found:?}");
            assert!(found.iter().zip(expected).all(|(it, words)| it.contains(words)), "{found:?}");
        }
    }
}
