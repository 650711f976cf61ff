//! A proxy that writes several files, for one PgBouncer, for several, or for none.

use std::path::Path;

use pgcm::agent::proxy::install::Handling;

use super::*;

/// The file `name` in `dir`, which is rendered from NAME.template.
fn template(dir: &Path, name: &str) -> Template {
    let source = dir.join(format!("{name}.template"));
    Template { source, target: dir.join(name), handling: None }
}

/// How a file is replaced that has these commands.
fn handling(test: &[&str], run_after: &[&str], limit: Duration) -> Option<Handling> {
    let command = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect();

    let (test, run_after) = (command(test), command(run_after));
    Some(Handling { owner: None, mode: None, test, run_after, limit })
}

/// A proxy for `pgbouncers` with files that are called `names`. Each is rendered from NAME.template.
fn start(etcd: &Arc<Store>, dir: &Path, names: &[&str], pgbouncers: &[&Pgbouncer]) -> Running {
    start_with(etcd, names.iter().map(|name| template(dir, name)).collect(), pgbouncers)
}

fn start_with(etcd: &Arc<Store>, templates: Vec<Template>, pgbouncers: &[&Pgbouncer]) -> Running {
    let options = ProxyOptions {
        templates,
        consoles: pgbouncers.iter().map(|pgbouncer| pgbouncer.console()).collect(),
        poll_interval: POLL,
    };
    run(options, etcd)
}

/// An etcd that names [`ONE`] as the primary.
async fn etcd_with_primary() -> (EtcdServer, Arc<Store>) {
    let server = start_etcd().await;
    let etcd = server.client();
    set_master(&etcd, ONE).await;
    (server, etcd)
}

async fn prove(running: &mut Running) {
    let proven = |state: &ProxyState| state.proven && state.trouble().is_none();
    until(&mut running.state, "it follows without trouble", proven).await;
}

async fn hosts(pgbouncer: &Pgbouncer) -> Vec<Option<String>> {
    pgbouncer.databases().await.into_iter().map(|database| database.host).collect()
}

/// A PgBouncer that was not started, and a template of its own file in which the database follows the primary.
fn with_template() -> Pgbouncer {
    let pgbouncer = Pgbouncer::new(free_port(), "[databases]\napp = host=127.0.0.9\n", "");
    let text = fs::read_to_string(&pgbouncer.file).unwrap();
    write(&pgbouncer, "pgbouncer.ini.template", &text.replace("127.0.0.9", "{{.Host}}"));
    pgbouncer
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_to_pgbouncers_file_is_replaced_and_pgbouncer_follows() {
    let (_server, etcd) = etcd_with_primary().await;
    let mut pgbouncer = with_template();
    let linked = pgbouncer.dir().join("linked.ini");
    fs::rename(&pgbouncer.file, &linked).unwrap();
    std::os::unix::fs::symlink(&linked, &pgbouncer.file).unwrap();
    pgbouncer.start().await;
    let mut running = start(&etcd, pgbouncer.dir(), &["pgbouncer.ini"], &[&pgbouncer]);
    prove(&mut running).await;
    assert_eq!(hosts(&pgbouncer).await, [Some(ONE.to_owned())]);
    assert!(fs::read_to_string(linked).unwrap().contains("127.0.0.9"), "it is not pgcm's");
}

#[tokio::test(flavor = "multi_thread")]
async fn databases_in_an_included_file_follow_whoever_writes_the_other_one() {
    let server = start_etcd().await;
    let etcd = server.client();
    for names in [&["databases.ini"][..], &["pgbouncer.ini", "databases.ini"]] {
        set_master(&etcd, ONE).await;
        let databases = "[databases]\napp = host={{.Host}}\n";
        let mut pgbouncer = with_databases_in_a_file("", databases);
        pgbouncer.start().await;
        let mut running = start(&etcd, pgbouncer.dir(), names, &[&pgbouncer]);
        prove(&mut running).await;
        assert_eq!(hosts(&pgbouncer).await, [Some(ONE.to_owned())], "{names:?}");
        set_master(&etcd, TWO).await;
        running.follower.follow(TWO.parse().unwrap(), hang_limit()).await.unwrap();
        assert_eq!(hosts(&pgbouncer).await, [Some(TWO.to_owned())], "{names:?}");
    }
}

/// A PgBouncer whose databases are in `databases.ini`, which `before` precedes. It is not started yet.
fn with_databases_in_a_file(before: &str, databases: &str) -> Pgbouncer {
    let include = format!("{before}%include DIR/databases.ini\n");
    let pgbouncer = Pgbouncer::new(free_port(), &include, "");
    let text = fs::read_to_string(&pgbouncer.file).unwrap();
    write(&pgbouncer, "pgbouncer.ini", &text);
    write(&pgbouncer, "pgbouncer.ini.template", &text);
    write(&pgbouncer, "databases.ini", &databases.replace("{{.Host}}", "127.0.0.9"));
    write(&pgbouncer, "databases.ini.template", databases);
    pgbouncer
}

#[tokio::test(flavor = "multi_thread")]
async fn an_included_file_may_need_the_section_of_the_one_that_includes_it() {
    let (_server, etcd) = etcd_with_primary().await;
    let mut pgbouncer = with_databases_in_a_file("[databases]\n", "app = host={{.Host}}\n");
    pgbouncer.start().await;
    let mut running = start(&etcd, pgbouncer.dir(), &["databases.ini"], &[&pgbouncer]);
    prove(&mut running).await;
    assert_eq!(hosts(&pgbouncer).await, [Some(ONE.to_owned())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn while_the_databases_cannot_be_written_pgbouncer_does_not_follow() {
    let (_server, etcd) = etcd_with_primary().await;
    let mut pgbouncer = with_databases_in_a_file("", "[databases]\napp = host={{.Host}}\n");
    pgbouncer.start().await;
    let names = ["pgbouncer.ini", "databases.ini"];
    let mut running = start(&etcd, pgbouncer.dir(), &names, &[&pgbouncer]);
    prove(&mut running).await;
    let aside = pgbouncer.dir().join("databases.ini.pgcm-new");
    fs::create_dir(&aside).unwrap();
    set_master(&etcd, TWO).await;
    let named = |state: &ProxyState| mentions(&state.render, "databases.ini");
    until(&mut running.state, "the trouble is named", named).await;
    assert!(!running.state.borrow().proven);
    let limit = Duration::from_millis(500);
    running.follower.follow(TWO.parse().unwrap(), limit).await.expect_err("it is at the old one");
    fs::remove_dir(&aside).unwrap();
    running.follower.follow(TWO.parse().unwrap(), hang_limit()).await.unwrap();
    assert_eq!(hosts(&pgbouncer).await, [Some(TWO.to_owned())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_that_read_different_files_all_follow() {
    let (_server, etcd) = etcd_with_primary().await;
    let dir = support::process::directory();
    let new = |name: &str| {
        let databases = format!("[databases]\n{name} = host=127.0.0.9\n");
        let mut pgbouncer = Pgbouncer::new(free_port(), &databases, "");
        let text = fs::read_to_string(&pgbouncer.file).unwrap();
        let template = dir.path().join(format!("{name}.template"));
        fs::write(template, text.replace("127.0.0.9", "{{.Host}}")).unwrap();
        pgbouncer.file = dir.path().join(name);
        fs::write(&pgbouncer.file, text).unwrap();
        pgbouncer
    };
    let (mut one, mut two) = (new("one"), new("two"));
    one.start().await;
    two.start().await;
    let mut running = start(&etcd, dir.path(), &["one", "two"], &[&one, &two]);
    prove(&mut running).await;
    for address in [TWO, ONE] {
        set_master(&etcd, address).await;
        running.follower.follow(address.parse().unwrap(), hang_limit()).await.unwrap();
        for pgbouncer in [&one, &two] {
            assert_eq!(hosts(pgbouncer).await, [Some(address.to_owned())]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_additional_file_never_keeps_pgbouncer_on_the_old_primary() {
    let (_server, etcd) = etcd_with_primary().await;
    let mut pgbouncer = with_template();
    pgbouncer.start().await;
    fs::create_dir(pgbouncer.dir().join("no")).unwrap();
    for name in ["no/ssh", "service", "hosts"] {
        write(&pgbouncer, &format!("{name}.template"), "{{ host }}");
    }
    let names = ["pgbouncer.ini", "no/ssh", "missing", "service", "hosts"];
    let mut running = start(&etcd, pgbouncer.dir(), &names, &[&pgbouncer]);
    prove(&mut running).await;
    // This one cannot be rendered any more, and the directory of that one is gone.
    write(&pgbouncer, "service.template", "{{ nonsense }}");
    fs::remove_dir_all(pgbouncer.dir().join("no")).unwrap();
    set_master(&etcd, TWO).await;
    running.follower.follow(TWO.parse().unwrap(), hang_limit()).await.unwrap();
    assert_eq!(hosts(&pgbouncer).await, [Some(TWO.to_owned())]);
    for name in ["service", "hosts"] {
        let text = || fs::read_to_string(pgbouncer.dir().join(name)).unwrap();
        eventually(name, async || equal(text(), TWO)).await;
    }
    prove(&mut running).await;
    let named = |state: &ProxyState| state.additional.is_some();
    until(&mut running.state, "the trouble is named", named).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_without_pgbouncer_keeps_its_files_up_to_date() {
    let server = start_etcd().await;
    let etcd = server.client();
    let dir = support::process::directory();
    fs::write(dir.path().join("ssh.template"), "HostName {{ host }}\n").unwrap();
    let mut running = start(&etcd, dir.path(), &["missing", "ssh"], &[]);
    for address in [ONE, TWO] {
        set_master(&etcd, address).await;
        let text = format!("HostName {address}\n");
        eventually("the file names the primary", || async {
            fs::read_to_string(dir.path().join("ssh")).is_ok_and(|found| found == text)
        })
        .await;
    }
    until(&mut running.state, "there is no trouble", |state| state.trouble().is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_pgbouncer_too_the_last_good_template_is_used_after_a_restart() {
    let server = start_etcd().await;
    let (etcd, dir) = (server.client(), support::process::directory());
    let (source, target) = (dir.path().join("ssh.template"), dir.path().join("ssh"));
    let names = async |address: &str| {
        eventually(address, async || fs::read_to_string(&target).is_ok_and(|it| it == address))
            .await;
    };
    fs::write(&source, "{{ host }}").unwrap();
    set_master(&etcd, ONE).await;
    let running = start(&etcd, dir.path(), &["ssh"], &[]);
    names(ONE).await;
    running.switch.token().cancel();
    running.task.await.unwrap();
    fs::write(&source, "{{ nonsense }}").unwrap();
    set_master(&etcd, TWO).await;
    let _running = start(&etcd, dir.path(), &["ssh"], &[]);
    names(TWO).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_test_that_hangs_does_not_delay_pgbouncer() {
    let (_server, etcd) = etcd_with_primary().await;
    let mut pgbouncer = with_template();
    write(&pgbouncer, "haproxy.template", "{{ host }}");
    pgbouncer.start().await;
    let begin = |limit| {
        let mut templates =
            ["pgbouncer.ini", "haproxy"].map(|name| template(pgbouncer.dir(), name));
        templates[1].handling = handling(&["sleep", "600"], &[], limit);
        start_with(&etcd, templates.to_vec(), &[&pgbouncer])
    };
    let mut running = begin(NEVER);
    prove(&mut running).await;
    for address in [TWO, ONE] {
        let begun = Instant::now();
        set_master(&etcd, address).await;
        running.follower.follow(address.parse().unwrap(), hang_limit()).await.unwrap();
        assert_eq!(hosts(&pgbouncer).await, [Some(address.to_owned())]);
        goal(
            "PgBouncer follows while the test of another file hangs",
            begun.elapsed(),
            Duration::from_secs(2),
        );
    }
    running.switch.token().cancel();
    ends("the proxy", running.task).await.unwrap();
    let mut running = begin(Duration::from_millis(200));
    let is_told = |state: &ProxyState| {
        let words = "did not pass its test, so the old one stays: `sleep` did not end within 200ms";
        mentions(&state.install_error, words)
    };
    until(&mut running.state, "the trouble is told", is_told).await;
    until(&mut running.state, "there is no trouble", |state| state.trouble().is_none()).await;
    assert!(!pgbouncer.dir().join("haproxy").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_after_a_change_runs_until_it_succeeds_once_even_after_a_restart() {
    let server = start_etcd().await;
    let (etcd, dir) = (server.client(), support::process::directory());
    let place = dir.path().display();
    // Notes for which primary it was called. It succeeds if there is a file `allowed`.
    let script = format!("echo $(cat {place}/hosts) >> {place}/calls; test -e {place}/allowed");
    let calls = || -> Vec<String> {
        let calls = fs::read_to_string(dir.path().join("calls")).unwrap_or_default();
        calls.lines().map(str::to_owned).collect()
    };
    fs::write(dir.path().join("hosts.template"), "{{ host }}").unwrap();
    let begin = || {
        let handling = handling(&[], &["sh", "-c", &script], NEVER);
        start_with(&etcd, vec![Template { handling, ..template(dir.path(), "hosts") }], &[])
    };
    set_master(&etcd, ONE).await;
    let mut running = begin();
    eventually("it is repeated", async || calls().len() > 1).await;
    let is_told = |state: &ProxyState| {
        let words = "hosts has changed, but the command to run after that fails: `sh` ended with";
        mentions(&state.install_error, words)
    };
    until(&mut running.state, "the trouble is told", is_told).await;
    running.switch.token().cancel();
    running.task.await.unwrap();

    fs::write(dir.path().join("allowed"), "").unwrap();
    let before = calls().len();
    let _running = begin();
    eventually("it is not forgotten", async || calls().len() > before).await;
    set_master(&etcd, TWO).await;
    eventually("the file changes", async || calls().len() > before + 1).await;
    // Waiting for something not to happen: many passes.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(calls()[before..], [ONE, TWO]);
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_pgbouncer_refuses_are_loaded_only_for_a_new_primary() {
    let (_server, etcd) = etcd_with_primary().await;
    let mut pgbouncer = with_databases_in_a_file("", "[databases]\napp = host={{.Host}}\n");
    let template = fs::read_to_string(pgbouncer.dir().join("pgbouncer.ini.template")).unwrap();
    let template = format!("{template}%include DIR/reporting.ini\n");
    write(&pgbouncer, "pgbouncer.ini.template", &template);
    write(&pgbouncer, "reporting.ini", "[databases]\nreports = host=127.0.0.9\n");
    write(&pgbouncer, "hosts.template", "{{ host }}");
    pgbouncer.start().await;
    let names = ["pgbouncer.ini", "databases.ini", "hosts"];
    let mut running = start(&etcd, pgbouncer.dir(), &names, &[&pgbouncer]);
    prove(&mut running).await;
    let reloads = || pgbouncer.log().matches("RELOAD command issued").count();
    write(&pgbouncer, "reporting.ini", "broken\n");
    let named = |state: &ProxyState| state.pgbouncer.is_some();
    until(&mut running.state, "the trouble is named", named).await;
    let before = reloads();
    write(&pgbouncer, "hosts.template", "{{ host }} again");
    let hosts = pgbouncer.dir().join("hosts");
    eventually("the additional file changes", async || {
        fs::read_to_string(&hosts).is_ok_and(|text| text.ends_with("again"))
    })
    .await;
    // Waiting for something not to happen: many passes.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(reloads(), before);
    set_master(&etcd, TWO).await;
    eventually("an old primary is worse", async || reloads() > before).await;
}
