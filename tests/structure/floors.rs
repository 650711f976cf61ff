//! Imports run one way: a module uses only those before it in its list.

use crate::source::{self, File};

const PGCM: &[&str] = &[
    "cryptography",
    "exit",
    "http_client",
    "metrics",
    "shutdown",
    "version",
    "model",
    "config",
    "event_command",
    "machine",
    "store",
    "tls",
    "pgbouncer",
    "haproxy",
    "rpc",
    "manager",
    "wiring",
    "checks",
    "operation",
    "report",
    "events",
    "agent/counted",
    "agent/web",
    "agent/fencing",
    "agent/gate",
    "agent/register",
    "agent/own_address",
    "agent/pause",
    "agent/mover",
    "agent/checks",
    "agent/duplicate_name",
    "agent/proxy",
    "agent/supervise",
    "agent/join",
    "agent/authority",
    "agent/server",
    "agent/monitored",
    "agent/watchdog",
    "agent/daemon",
    "agent/start",
    "setup",
    "cli",
];

const RESOURCE_AGENT: &[&str] = &[
    "postgres",
    "code",
    "state_file",
    "parameters",
    "meta_data",
    "cib",
    "condition",
    "failure",
    "failure_report",
    "context",
    "repair",
    "server",
    "watch",
    "rejoin",
    "promotion",
    "replication",
    "actions",
    // Only tests.
    "simulation",
    "compatibility",
];

/// The paths in `tree`, which follows a `use`: `a::{b, c::d}` has `a/b` and `a/c/d`. Ignores what follows it.
fn paths(tree: &str) -> Vec<String> {
    let (mut prefixes, mut path, mut found) = (Vec::<String>::new(), String::new(), Vec::new());
    for letter in tree.replace("::", "/").chars() {
        match letter {
            '{' if path.is_empty() || path.ends_with('/') => prefixes.push(path.clone()),
            _ if letter.is_alphanumeric() || "_/*".contains(letter) => path.push(letter),
            _ if prefixes.is_empty() => break,
            ',' | '}' => {
                found.push(path);
                if letter == '}' {
                    prefixes.pop();
                }
                let Some(prefix) = prefixes.last() else { return found };
                path = prefix.clone();
            }
            _ => {}
        }
    }
    found.push(path);
    found
}

/// What `file` names of its own crate, through `crate::` or `super::`.
fn imports(File { path, code }: &File) -> Vec<String> {
    let mut found: Vec<_> = code.split("crate::").skip(1).flat_map(paths).collect();
    let code = code.replace("super::super::", "super::../").replace("../super::", "../../");
    for rest in code.split("super::").skip(1) {
        let mut parent: Vec<_> = path.trim_end_matches("/mod.rs").split('/').collect();
        parent.truncate(
            parent
                .len()
                .saturating_sub(1 + rest.split("../").take_while(|it| it.is_empty()).count()),
        );
        let below = paths(rest.trim_start_matches("../"));
        found.extend(below.iter().map(|it| [&parent[..], &[it]].concat().join("/")));
    }
    found
}

fn floor(floors: &[&str], path: &str) -> Option<usize> {
    let path = format!("{}/", path.trim_end_matches(".rs"));
    floors.iter().position(|floor| path.starts_with(&format!("{floor}/")))
}

/// The imports that run upwards, and the files that have no floor.
fn faults(floors: &[&str], files: &[File]) -> Vec<String> {
    let mut found = Vec::new();
    for file in
        files.iter().filter(|it| !["lib.rs", "main.rs", "agent/mod.rs"].contains(&&*it.path))
    {
        let Some(own) = floor(floors, &file.path) else {
            found.push(format!("{} has no floor", file.path));
            continue;
        };
        let upwards = imports(file).into_iter().filter(|it| floor(floors, it) > Some(own));
        found.extend(upwards.map(|import| format!("{} imports {import}", file.path)));
    }
    found
}

#[test]
fn pgcm_imports_only_from_lower_floors() {
    assert_eq!(faults(PGCM, &source::below("src")), [""; 0]);
}

#[test]
fn the_resource_agent_imports_only_from_lower_floors() {
    let files = source::below("resource-agents/pgsql/src");
    assert_eq!(faults(RESOURCE_AGENT, &files), [""; 0]);
    // A method needs no import.
    let methods = source::lines(&files, |line| line.starts_with("impl") && line.contains(" Agent"));
    assert!(methods.iter().all(|it| it.starts_with("context.rs: ")), "{methods:?}");
}

#[test]
fn an_import_against_the_floors_is_found_however_it_is_written() {
    for (path, code, count) in [
        ("model/a.rs", "use crate::cli::say;", 1),
        (
            "model/a.rs",
            "use crate::{\n exit::Exit,\n agent::{pause::Pauser, proxy::{self, A}},\n};",
            3,
        ),
        ("model/a.rs", "let x = f(crate::config::Config::default(), 1);", 1),
        ("model/a.rs", "use super::super::store::Store;", 1),
        ("model/mod.rs", "use super::{store, exit};", 1),
        ("model/a.rs", "use super::config::A; use crate::{exit::Exit, model::B};", 0),
        ("agent/pause/a.rs", "use crate::agent::proxy::Proxy;", 1),
        ("new.rs", "", 1),
    ] {
        let file = File { path: path.to_owned(), code: code.to_owned() };
        assert_eq!(faults(PGCM, &[file]).len(), count, "{code}");
    }
}
