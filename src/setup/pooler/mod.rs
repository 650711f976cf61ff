//! Finds the PgBouncers of this machine, and makes and tests the templates of those that serve the cluster.

pub(crate) mod edit;
pub(super) mod file_check;
pub(super) mod routes;
pub(super) mod survey;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    path::{Path, PathBuf},
};

use pgcm_system::{address, files, listening, running, user::Identity};

use crate::{
    agent::proxy::adoption::AUTH_FILE,
    checks::tcp::{TIMEOUTS, USER_TIMEOUT, USER_TIMEOUT_MS},
    config::Config,
    machine::MachineError,
    manager::setup::USER,
    pgbouncer::{
        Console,
        files::Files,
        ini::{self, Entry},
        version::Version,
    },
    setup::{
        SetupOptions,
        error::SetupError,
        pooler::{
            edit::{Adopted, Edits},
            routes::{Map, Server},
            survey::{Managed, Survey, survey},
        },
        units::service_user,
    },
};

/// The PgBouncers that will follow the primary.
pub(super) struct Pooler {
    pub user: Identity,
    pub processes: Vec<Process>,
    /// Each file that changes, and its template.
    pub files: Vec<(Adopted, String)>,
    /// A new `auth_file`, and its text.
    pub auth_file: Option<(PathBuf, String)>,
    /// Users who have no pool, and who cannot log in through PgBouncer afterwards.
    pub local_users: BTreeSet<String>,
    /// The floating address by which its databases have reached the primary.
    pub floating: Option<IpAddr>,
    /// How many connections its pools may open to the primary.
    pub connections: u64,
}

pub(super) struct Process {
    user: Identity,
    pub files: Files,
    pub socket: PathBuf,
    /// The databases that do not follow.
    pub fixed: Vec<String>,
    /// It is so old that it gets a `tcp_user_timeout`.
    pub gets_user_timeout: bool,
}

impl Process {
    fn console(&self) -> Console {
        let usual = Config::default().pgbouncer;
        Console::new(self.socket.clone(), usual.admin_user, 5 * usual.query_timeout.get())
    }
}

/// What [`find`] has found.
pub(super) enum Search {
    Found(Box<Pooler>),
    /// Where the databases of other PgBouncers lead. Empty if none runs.
    Others(Vec<String>),
}

/// All PgBouncers of this machine.
async fn processes() -> Result<Vec<Process>, SetupError> {
    let mut all: Vec<Process> = Vec::new();
    for process in running::of("pgbouncer") {
        let Some(user) = service_user(process.uid) else { continue };
        // The others are tests of `pgcm proxy`.
        let file = process.args.iter().rfind(|it| !it.starts_with('-') && **it != user.name);
        let Some(file) = file.filter(|it| !it.ends_with("/copies/start.ini")) else { continue };
        let read = async { Files::of(&process.path(file), &BTreeMap::new()) };
        let Some(files) = user.during(read).await.map_err(MachineError::Switch)? else { continue };
        let settings = ini::settings(&files.entries());
        let directory = settings.get("unix_socket_dir").unwrap_or(&"/tmp");
        let socket = Path::new(directory)
            .join(format!(".s.PGSQL.{}", settings.get("listen_port").unwrap_or(&"6432")));
        if all.iter().all(|it| it.socket != socket) {
            let fixed = Vec::new();
            all.push(Process { user, socket, fixed, files, gets_user_timeout: false });
        }
    }
    Ok(all)
}

/// Where the database of `entry` connects. `known` remembers what hosts resolve to.
async fn server(entry: &Entry<'_>, known: &mut HashMap<String, Server>) -> Server {
    let host = &*entry.option("host").unwrap_or("/".into());
    if !known.contains_key(host) {
        let is_socket = host.starts_with(['/', '@']);
        let addresses =
            if is_socket || host.contains(',') { Vec::new() } else { address::all_of(host).await };
        let is_here = is_socket || addresses.iter().any(|it| address::is_own(*it).unwrap_or(false));
        known
            .insert(host.to_owned(), Server { host: host.to_owned(), addresses, is_here, port: 0 });
    }
    Server { port: entry.port().unwrap_or_default(), ..known[host].clone() }
}

/// A floating address that an unknown program moves, such as a callback or keepalived. It shows on the primary, if nothing
/// else leads there: clients use an additional address to reach a PgBouncer of the node's Postgres.
pub(super) async fn unknown_floating(map: Map<'_>) -> Result<Option<IpAddr>, SetupError> {
    if !map.fronts.is_empty() || map.own != Some(map.primary) {
        return Ok(None);
    }
    let (mut ports, mut known) = (BTreeSet::new(), HashMap::new());
    for process in processes().await? {
        for entry in process.files.entries().iter().filter(|it| it.is_database()) {
            let is_local = map.is_local(&server(entry, &mut known).await);
            ports.extend(process.console().port().filter(|_| is_local));
        }
    }
    for other in address::additional().into_iter().filter(|it| !map.primary.addresses.contains(it))
    {
        if listening::used_ports(other).await.is_ok_and(|it| !it.is_disjoint(&ports)) {
            return Ok(Some(other));
        }
    }
    Ok(None)
}

/// Makes and tests the templates of the PgBouncers that lead to the primary. Changes nothing.
pub(super) async fn find(
    map: Map<'_>,
    managed: &Managed,
    setup_options: &SetupOptions,
) -> Result<Search, SetupError> {
    let Survey { ours, others, mut edits, floating } =
        survey(map, managed, &setup_options.databases).await?;
    let Some((first, _)) = ours.first() else { return Ok(Search::Others(others)) };
    let user = if map.own.is_some() { Identity::of(USER)? } else { first.user.clone() };
    let mut pooler = Pooler {
        user,
        processes: Vec::new(),
        files: Vec::new(),
        auth_file: None,
        local_users: BTreeSet::new(),
        floating,
        connections: 0,
    };
    for (process, was_local) in ours {
        pooler.add(process, was_local, setup_options, &mut edits).await?;
    }
    for (file, mut edits) in edits {
        let ports = pooler.processes.iter().filter_map(|it| it.console().port());
        edits.is_chosen_by_role =
            ports.into_iter().any(|port| map.fronts.iter().any(|it| it.pooler == Some(port)));
        let read = pooler.user.during(async { files::read_commented(&file) });
        let text = read.await.map_err(MachineError::Switch)??;
        if managed.is_copy(&file, &text) {
            return Err(SetupError::Copied(file));
        }
        pooler.files.push(Adopted::new(file, text, &edits));
    }
    let new = pooler
        .files
        .iter()
        .map(|(it, _)| &it.template)
        .chain(pooler.auth_file.iter().map(|(path, _)| path));
    if let Some(taken) = new.into_iter().find(|it| it.exists()) {
        return Err(SetupError::Exists(taken.clone()));
    }
    pooler.local_users =
        pooler.user.during(pooler.test(map)).await.map_err(MachineError::Switch)??;
    Ok(Search::Found(Box::new(pooler)))
}

impl Pooler {
    /// Adds the settings that the `process` lacks to `edits`. `was_local`: it has used the Postgres of its node.
    async fn add(
        &mut self,
        mut process: Process,
        was_local: bool,
        setup_options: &SetupOptions,
        edits: &mut BTreeMap<PathBuf, Edits>,
    ) -> Result<(), SetupError> {
        let (files, entries) = (&process.files, process.files.entries());
        if process.user != self.user {
            return Err(SetupError::OtherUser {
                found: process.user.name.clone(),
                needed: self.user.name.clone(),
            });
        }
        let last = entries.iter().rfind(|it| it.section == "pgbouncer");
        let Some(last) = last.filter(|_| process.socket.is_absolute()) else {
            return Err(SetupError::NoConsole(files.first().to_owned()));
        };
        let settings = ini::settings(&entries);
        let missing = TIMEOUTS.iter().filter(|(key, _)| !settings.contains_key(key));
        let mut added: Vec<String> =
            missing.map(|(key, value)| format!("{key} = {value}")).collect();
        let asked = async {
            let session = process.console().connect().await?;
            let follows = |name: &str, _: &str| process.fixed.iter().all(|it| it != name);
            tokio::try_join!(session.version(), session.connection_limit(follows))
        };
        let (version, connections) =
            self.user.during(asked).await.map_err(MachineError::Switch)??;
        let version = Version::parse(&version);
        self.connections += connections;
        process.gets_user_timeout =
            !version.can_kill_clients() && !settings.contains_key(USER_TIMEOUT);
        added.extend(
            process.gets_user_timeout.then(|| format!("{USER_TIMEOUT} = {USER_TIMEOUT_MS}")),
        );
        // Over a Unix socket, Postgres may trust that user.
        let asker =
            settings.get("auth_user").filter(|_| was_local && !settings.contains_key("auth_file"));
        if let Some(asker) = asker {
            let password = setup_options
                .auth_password
                .as_ref()
                .ok_or(SetupError::NoAuthPassword((*asker).to_owned()))?;
            let line = format!("\"{asker}\" \"{}\"\n", password.replace('"', "\"\""));
            let (path, _) =
                self.auth_file.get_or_insert((last.file.with_file_name(AUTH_FILE), line));
            added.push(format!("auth_file = {}", path.display()));
        }
        if !added.is_empty() {
            edits.entry(last.file.to_owned()).or_default().settings.insert(last.line, added);
        }
        self.processes.push(process);
        Ok(())
    }
}
