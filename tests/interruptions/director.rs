//! Replaces Pacemaker: shows which node is promoted, accepts the constraint of a move, and moves the role
//! between two real Postgres servers, as the resource agent would. On request it refuses the constraint. It
//! can also let a promotion fail, so that the other node gets the role.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, Instant, UNIX_EPOCH},
};

use nix::sys::signal::Signal;
use pgcm::manager::SETTLE_LIMIT;
use pgcm_system::{clock, proc};

use crate::{
    snare::Snare,
    support::{
        eventually, free_port,
        postgres::{connect_by, login, reconfigure},
        process::{Process, directory, postgres_binary, postgres_user},
    },
};

/// How often the constraint is checked.
const LOOK: Duration = Duration::from_millis(10);
/// Time from a promotion until the new primary's first monitor has set its promotion score.
const FIRST_MONITOR: Duration = Duration::from_millis(500);

pub(crate) const NODES: [&str; 2] = ["pg01", "pg02"];

/// A Postgres node, at 127.0.0.1 or 127.0.0.2.
pub(crate) struct Node {
    pub(crate) name: &'static str,
    pub(crate) address: &'static str,
    dir: tempfile::TempDir,
    process: Mutex<Option<Process>>,
}

impl Node {
    fn new(name: &'static str, address: &'static str) -> Self {
        Self { name, address, dir: directory(), process: Mutex::default() }
    }

    pub(crate) fn socket_dir(&self) -> &Path {
        self.dir.path()
    }

    /// The last errors of its Postgres.
    pub(crate) fn errors(&self) -> String {
        let mut files: Vec<PathBuf> =
            fs::read_dir(self.dir.path()).unwrap().map(|it| it.unwrap().path()).collect();
        files.retain(|it| it.file_name().unwrap().to_string_lossy().starts_with("log-"));
        let log = files.iter().max().and_then(|it| fs::read_to_string(it).ok()).unwrap_or_default();
        let is_error = |line: &&str| ["ERROR", "FATAL", "PANIC"].iter().any(|it| line.contains(it));
        log.lines().rev().filter(is_error).take(3).collect::<Vec<_>>().join("\n")
    }

    /// How many connections its Postgres has on which no login has come.
    pub(crate) fn silent_connections(&self) -> usize {
        proc::untitled_children(self.process.lock().unwrap().as_ref().expect("it runs").pid()).len()
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn start(&self, port: u16) {
        let (data, port) = (self.data(), port.to_string());
        let sockets = self.dir.path().to_str().unwrap();
        let args = ["-D", data.to_str().unwrap(), "-p", &port, "-k", sockets, "-h", self.address];
        let log = self.dir.path().join(format!("log-{}", clock::unix_ms()));
        let process = Process::start(&postgres_binary("postgres"), &args, &log, true);
        *self.process.lock().unwrap() = Some(process.ending_with(Signal::SIGQUIT));
    }

    /// A fast shutdown, like the first step of `demote`.
    async fn stop(&self) {
        let process = self.process.lock().unwrap().take().expect("it runs");
        process.signal(Signal::SIGINT);
        tokio::task::spawn_blocking(|| process.finish("a fast shutdown")).await.unwrap();
    }

    /// Makes the next start a start as a standby.
    fn follows(&self) {
        let signal = self.data().join("standby.signal");
        fs::write(&signal, "").unwrap();
        owned_by_postgres(&signal);
    }
}

fn owned_by_postgres(path: &Path) {
    if let Some((uid, gid)) = postgres_user() {
        std::os::unix::fs::chown(path, Some(uid), Some(gid)).unwrap();
    }
}

/// See the module documentation.
pub(crate) struct Director {
    pub(crate) nodes: [Node; 2],
    /// The port of both Postgres servers.
    pub(crate) port: u16,
    /// Directory of the replacements for Pacemaker's tools.
    pub(crate) tools: tempfile::TempDir,
    state: Mutex<State>,
}

struct State {
    /// None while the role is moving.
    primary: Option<&'static str>,
    /// The node with the higher promotion score: the old primary, until the first monitor of the new one.
    preferred: &'static str,
    /// The constraint was removed before that monitor. Pacemaker would have moved the role back.
    taken_back: bool,
    /// Holds the next move between demotion and promotion.
    snare: Option<Arc<Snare>>,
    /// The next promotion fails.
    fails: bool,
    /// The node where a promotion failed. Pacemaker does not try it again until an operator has cleaned up.
    banned: Option<&'static str>,
}

const CRM_MON: &str = "#!/bin/sh\ncat \"$(dirname \"$0\")/crm_mon.xml\"\n";
const CIBADMIN: &str = "#!/bin/sh
file=$(dirname \"$0\")/constraint
case $1 in
--query)
    if [ \"$2\" != --xpath ]; then
        printf '<constraints>%s</constraints>' \"$(cat \"$file\" 2>/dev/null)\"
    elif [ -e \"$file\" ]; then
        cat \"$file\"
    else
        exit 105
    fi ;;
--modify)
    if [ -e \"$(dirname \"$0\")/refuses\" ]; then
        echo 'Call to cibadmin failed: Permission denied' >&2
        exit 4
    fi
    for xml; do :; done
    printf %s \"$xml\" > \"$file.$$\" && mv \"$file.$$\" \"$file\" ;;
--delete) rm -f \"$file\" ;;
esac
";

const CRMADMIN: &str = "#!/bin/sh\necho S_IDLE\n";

impl Director {
    /// pg01 is the primary, pg02 its synchronous standby.
    pub(crate) async fn start() -> Arc<Self> {
        let director = Arc::new(Self {
            nodes: [Node::new("pg01", "127.0.0.1"), Node::new("pg02", "127.0.0.2")],
            port: free_port(),
            tools: tempfile::tempdir().unwrap(),
            state: Mutex::new(State {
                primary: Some("pg01"),
                preferred: "pg01",
                taken_back: false,
                snare: None,
                fails: false,
                banned: None,
            }),
        });
        for (name, text) in [("crm_mon", CRM_MON), ("cibadmin", CIBADMIN), ("crmadmin", CRMADMIN)] {
            let tool = director.tools.path().join(name);
            fs::write(&tool, text).unwrap();
            fs::set_permissions(&tool, fs::Permissions::from_mode(0o755)).unwrap();
        }
        director.show();
        director.make_nodes().await;
        tokio::spawn(Self::run(Arc::downgrade(&director)));
        director
    }

    async fn make_nodes(&self) {
        let [one, two] = &self.nodes;
        let data = one.data();
        // Each failover leaves a segment of its timeline behind.
        let segments = "--wal-segsize=1";
        let dir = data.to_str().unwrap();
        let args = ["-D", dir, "-A", "trust", "-U", "postgres", "-N", "--no-locale", segments];
        let log = one.dir.path().join("initdb.log");
        Process::start(&postgres_binary("initdb"), &args, &log, true).finish("initdb");
        let access = "local all all trust\nhost all all 127.0.0.0/8 trust\n\
                      host replication all 127.0.0.0/8 trust\n";
        fs::write(data.join("pg_hba.conf"), access).unwrap();
        self.configure(one, two);
        one.start(self.port);
        self.answers(one).await;
        let client = self.client(one.name).await.unwrap();
        client.simple_query("CREATE TABLE acknowledged (id text PRIMARY KEY)").await.unwrap();

        let source = format!("host={} port={} user=postgres", one.address, self.port);
        let data = two.data();
        let args = ["-D", data.to_str().unwrap(), "-d", &source, "-c", "fast", "-N"];
        let log = two.dir.path().join("backup.log");
        Process::start(&postgres_binary("pg_basebackup"), &args, &log, true)
            .finish("pg_basebackup");
        self.configure(two, one);
        two.follows();
        two.start(self.port);
        self.answers(two).await;
        self.waits_for(two.name, &client).await;
    }

    fn configure(&self, node: &Node, other: &Node) {
        let text = format!(
            "fsync = off\nmax_connections = 50\nshared_buffers = 16MB\nhot_standby = on\n\
             wal_retrieve_retry_interval = 100ms\nwal_level = logical\nwal_keep_size = 4MB\n\
             primary_conninfo = 'host={} port={} user=postgres application_name={}'\n",
            other.address, self.port, node.name
        );
        fs::write(node.data().join("postgresql.auto.conf"), text).unwrap();
        owned_by_postgres(&node.data().join("postgresql.auto.conf"));
    }

    /// From now on, commits on that client's server wait for `standby`.
    async fn waits_for(&self, standby: &str, client: &tokio_postgres::Client) {
        reconfigure(client, &[&format!("synchronous_standby_names = '{standby}'")]).await;
    }

    async fn answers(&self, node: &Node) {
        eventually(&format!("Postgres on {} answers", node.name), || async {
            node.process.lock().unwrap().iter().for_each(Process::assert_runs);
            self.client(node.name).await.map(drop)
        })
        .await;
    }

    /// A client of the Postgres on `node` itself.
    pub(crate) async fn client(
        &self,
        node: &str,
    ) -> Result<tokio_postgres::Client, tokio_postgres::Error> {
        connect_by(&login(self.node(node).address, self.port, "postgres", "postgres")).await
    }

    pub(crate) fn node(&self, name: &str) -> &Node {
        self.nodes.iter().find(|node| node.name == name).expect("a node")
    }

    /// The promoted node. None while the role is moving.
    pub(crate) fn primary(&self) -> Option<&'static str> {
        self.state.lock().unwrap().primary
    }

    /// Stops the Postgres of the primary, as if nobody had told Pacemaker.
    pub(crate) async fn stop_primary(&self) {
        self.node(self.primary().unwrap()).stop().await;
    }

    pub(crate) fn start_primary(&self) {
        self.node(self.primary().unwrap()).start(self.port);
    }

    /// Holds the next move between demotion and promotion.
    pub(crate) fn hold(&self) -> Arc<Snare> {
        let snare = Snare::set();
        self.state.lock().unwrap().snare = Some(snare.clone());
        snare
    }

    /// From now on the CIB accepts no constraint.
    pub(crate) fn refuse(&self) {
        fs::write(self.tools.path().join("refuses"), "").unwrap();
    }

    /// The next promotion fails, and the previous primary gets the role back.
    pub(crate) fn fail_promotion(&self) {
        self.state.lock().unwrap().fails = true;
    }

    /// Ends [`Self::refuse`] and [`Self::fail_promotion`], as an operator would.
    pub(crate) fn obey(&self) {
        let _ = fs::remove_file(self.tools.path().join("refuses"));
        let mut state = self.state.lock().unwrap();
        (state.fails, state.banned) = (false, None);
    }

    pub(crate) fn has_constraint(&self) -> bool {
        self.constraint().exists()
    }

    fn constraint(&self) -> PathBuf {
        self.tools.path().join("constraint")
    }

    async fn run(director: std::sync::Weak<Self>) {
        loop {
            tokio::time::sleep(LOOK).await;
            let Some(director) = director.upgrade() else { return };
            let Some(primary) = director.primary() else { continue };
            let other = NODES.into_iter().find(|node| *node != primary).expect("two nodes");
            if director.is_to_move_to(other) {
                director.move_from(primary, other).await;
            }
        }
    }

    /// Reads the constraint without pgcm's own parser. A constraint that only pgcm can read would move
    /// nothing.
    fn is_to_move_to(&self, node: &str) -> bool {
        if self.state.lock().unwrap().banned == Some(node) {
            return false;
        }
        let Ok(xml) = fs::read_to_string(self.constraint()) else { return false };
        let there = format!("attribute=\"#uname\" operation=\"eq\" value=\"{node}\"");
        let end =
            xml.split("operation=\"lt\" end=\"").nth(1).and_then(|rest| rest.split('"').next());
        let end = end.and_then(|end| humantime::parse_rfc3339(end).ok());
        let now = UNIX_EPOCH + Duration::from_millis(clock::unix_ms());
        xml.contains(&there) && end.is_some_and(|end| now < end)
    }

    /// Demote, promote, and start the old primary as a standby of the new one.
    async fn move_from(&self, from: &str, to: &'static str) {
        let (old, began) = (self.node(from), Instant::now());
        self.state.lock().unwrap().primary = None;
        self.show();
        old.stop().await;
        let snare = self.state.lock().unwrap().snare.take();
        if let Some(snare) = snare {
            snare.pass().await;
        }
        old.follows();
        old.start(self.port);
        if std::mem::take(&mut self.state.lock().unwrap().fails) {
            self.state.lock().unwrap().banned = Some(to);
            self.answers(old).await;
            let client = self.client(old.name).await.unwrap();
            client.simple_query("SELECT pg_promote()").await.unwrap();
            self.state.lock().unwrap().primary = Some(old.name);
            self.show();
            return;
        }
        let client = self.client(to).await.unwrap();
        self.waits_for(from, &client).await;
        client.simple_query("SELECT pg_promote()").await.unwrap();
        self.state.lock().unwrap().primary = Some(to);
        self.show();
        // pgcm removes the constraint if nobody is promoted for so long. That may take effect only now.
        self.first_monitor(to, began.elapsed() < SETTLE_LIMIT).await;
        self.answers(old).await;
    }

    /// The new primary's first monitor sets the score that Pacemaker needs. Until then the constraint must
    /// stay, if it `is_needed`.
    async fn first_monitor(&self, of: &'static str, is_needed: bool) {
        let until = Instant::now() + FIRST_MONITOR;
        // If the constraint was removed during the move, Pacemaker would have chosen the new primary itself.
        let stood = is_needed && self.has_constraint();
        while Instant::now() < until {
            if stood && !self.has_constraint() {
                self.state.lock().unwrap().taken_back = true;
            }
            tokio::time::sleep(LOOK).await;
        }
        self.state.lock().unwrap().preferred = of;
        self.show();
    }

    /// Whether a constraint was ever removed too early.
    pub(crate) fn was_taken_back(&self) -> bool {
        self.state.lock().unwrap().taken_back
    }

    /// Writes what crm_mon prints.
    fn show(&self) {
        let (primary, preferred) = {
            let state = self.state.lock().unwrap();
            (state.primary, state.preferred)
        };
        let of_each = |make: &dyn Fn(&str) -> String| NODES.map(make).concat();
        let nodes = of_each(&|node| {
            format!(
                "<node name=\"{node}\" id=\"{node}\" online=\"true\" standby=\"false\" \
                 maintenance=\"false\" pending=\"false\" unclean=\"false\" type=\"member\"/>"
            )
        });
        let attributes = of_each(&|node| {
            let score = if preferred == node { 1000 } else { 100 };
            format!(
                "<node name=\"{node}\"><attribute name=\"master-Postgresql\" value=\"{score}\"/></node>"
            )
        });
        let instances = of_each(&|node| {
            let role = if primary == Some(node) { "Promoted" } else { "Unpromoted" };
            format!(
                "<resource id=\"Postgresql\" resource_agent=\"ocf:pgcm:pgsql\" role=\"{role}\" \
                 active=\"true\" orphaned=\"false\" blocked=\"false\" managed=\"true\" \
                 failed=\"false\" nodes_running_on=\"1\"><node name=\"{node}\" id=\"{node}\"/>\
                 </resource>"
            )
        });
        let text = format!(
            "<pacemaker-result api-version=\"2.38\" request=\"crm_mon\"><summary>\
             <current_dc present=\"true\" version=\"3.0.0\" name=\"pg01\" id=\"pg01\" \
             with_quorum=\"true\"/><cluster_options stonith-enabled=\"true\" \
             maintenance-mode=\"false\"/></summary><nodes>{nodes}</nodes><resources>\
             <clone id=\"msPostgresql\" multi_state=\"true\">{instances}</clone></resources>\
             <node_attributes>{attributes}</node_attributes>\
             <status code=\"0\" message=\"OK\"/></pacemaker-result>"
        );
        let (file, new) = (self.tools.path().join("crm_mon.xml"), self.tools.path().join("new"));
        fs::write(&new, text).unwrap();
        fs::rename(new, file).unwrap();
    }
}
