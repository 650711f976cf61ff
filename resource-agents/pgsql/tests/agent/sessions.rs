//! Sessions that keep a server busy until the test ends them.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

use nix::unistd::Pid;
use pgcm_testing::blocking::eventually;

use super::{
    cluster::{Cluster, run_program, text},
    process::Process,
};

/// Opens sessions of `user` on pg01 until the server allows that user no more. Only a superuser gets the reserved slots.
pub(crate) fn take_slots(cluster: &Cluster, user: &str) -> Vec<Process> {
    let slots = format!(
        "select current_setting('max_connections')::int \
         - case when rolsuper then 0 else current_setting('superuser_reserved_connections')::int end \
         from pg_roles where rolname = '{user}'"
    );
    let slots: usize = cluster.sql("pg01", &slots).parse().expect("a number");
    // A session that has just ended may still have its slot.
    let open = || {
        let mut psql = cluster.psql("pg01", "select 'connected'");
        psql.args(["-U", user, "-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut session = Process::start(&mut psql);
        let answer = BufReader::new(session.stdout()).lines().next();
        answer.map(|_| session)
    };
    (0..slots).map(|_| eventually("the server accepts another session", open)).collect()
}

/// A session on pg01 whose backend does not notice the death of its postmaster, and that backend.
pub(crate) fn stuck_backend(cluster: &Cluster) -> (Process, Pid) {
    let pipe = text(&cluster.path("pipe-without-writer"));
    run_program("mkfifo", &["-m", "644", &pipe]);
    let query = format!("select pg_read_file('{pipe}')");
    let session = Process::start(&mut cluster.psql("pg01", &query));
    let find = "select pid from pg_stat_activity where query like 'select pg_read_file%'";
    let pid = eventually("the query runs", || cluster.sql("pg01", find).parse());
    (session, Pid::from_raw(pid))
}
