//! Sessions that keep a server busy until the test ends them, and the processes of a server.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_testing::{blocking::eventually, equal};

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

impl Cluster {
    /// Starts `query` on `node`, and waits until its commit waits for a standby.
    #[track_caller]
    pub(crate) fn waiting_commit(&self, node: &str, query: &str) -> Child {
        let mut psql = self.psql(node, query);
        let session = psql.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("psql");
        let waits = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'";
        eventually("the commit waits for a standby", || equal(self.answer(node, waits), "1"));
        session
    }

    pub(crate) fn select_pid(&self, node: &str, query: &str) -> Pid {
        Pid::from_raw(self.sql(node, query).parse().expect("a pid"))
    }

    /// The only process of `node` with the `backend_type` `kind`.
    pub(crate) fn process(&self, node: &str, kind: &str) -> Pid {
        let query = format!("select pid from pg_stat_activity where backend_type = '{kind}'");
        self.select_pid(node, &query)
    }

    /// Stops the walreceiver of `node` with SIGSTOP, and returns it.
    pub(crate) fn freeze_walreceiver(&self, node: &str) -> Pid {
        let pid = self.select_pid(node, "select pid from pg_stat_wal_receiver");
        kill(pid, Signal::SIGSTOP).expect("stopped");
        pid
    }
}
