//! The data and tools that every action uses.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use pgcm_postgres::{
    conninfo, installation::find_bindir, local::SqlError, lsn::Position, pid_file::Phase,
    remote::Remote,
};
use pgcm_system::{
    address,
    command::{Call, Processes, Run},
    error::chain,
    poke::{self, Urgency},
    stop_notice,
    user::Identity,
};
use slog::{Logger, warn};
use tokio::time::{Instant, timeout_at};

use crate::{
    cib::{
        Address, Cib, Names, Node,
        archive::Archive,
        attributes::{AttributeError, Attributes},
        claim::{Score, Status},
    },
    code::OcfCode,
    condition::{Answer, Condition, condition},
    failure::Failure,
    parameters::{Environment, Parameters, state_dir},
    postgres::{
        local::Local,
        postmaster::{Postmaster, PostmasterError, Process},
        rewind_files::RewindFiles,
        server_log::{self, ServerLog},
        settings::{Settings, SlotSettings},
        slot::slot_name,
        timeline::newest_with_wal,
        upstream::Upstream,
    },
    state_file::StateFile,
};

/// The first version whose standbys copy logical slots.
const COPIES_LOGICAL: u32 = 17;

/// Everything that one action uses: parameters, this node's name, the tools, and the time left.
pub(crate) struct Agent {
    pub(crate) parameters: Parameters,
    /// This node's name in the cluster, and its `application_name` as a standby.
    pub(crate) node: String,
    pub(crate) postmaster: Postmaster,
    pub(crate) attributes: Attributes,
    pub(crate) cib_archive: Archive,
    pub(crate) state_dir: PathBuf,
    pub(crate) log: Logger,
    deadline: Instant,
    /// The server's log since this action began, or since it started the server.
    pub(crate) server_log: ServerLog,
}

impl Agent {
    pub(crate) async fn new(
        env: &Environment,
        parameters: Parameters,
        deadline: Instant,
        log: &Logger,
    ) -> Result<Self, Failure> {
        let mut user = Identity::of(&parameters.pgdba)
            .map_err(|error| Failure::new(OcfCode::Installed, chain(&error).to_string()))?;
        // This comes before the agent reads any file of Postgres.
        user.take_on().map_err(|error| {
            Failure::new(
                OcfCode::Permission,
                format!("cannot switch to the rights of the user {}: {error}", user.name),
            )
        })?;
        // Other users can read the arguments of a program, but not its environment.
        let password = conninfo::get(&parameters.conninfo_options, "password");
        user.variables.extend(password.map(|password| ("PGPASSWORD".to_owned(), password)));
        let node = match env.get("OCF_RESKEY_CRM_meta_on_node").filter(|name| !name.is_empty()) {
            Some(name) => name.clone(),
            None => node_name().await?,
        };
        let logfile = parameters.logfile.clone().unwrap_or_else(|| {
            server_log::default_output(&parameters.config_file(), &parameters.pgdata)
        });
        let server_log = ServerLog::mark(&parameters.pgdata, &logfile);
        let postmaster = Postmaster {
            pgdata: parameters.pgdata.clone(),
            bindir: parameters.bindir.clone().unwrap_or_else(|| find_bindir(&parameters.pgdata)),
            config_file: parameters.config_file(),
            user,
            port: parameters.port,
            socketdir: parameters.socketdir.clone(),
            logfile,
            start_options: parameters.start_opt.clone(),
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let names = Names::of(&parameters.resource);
        Ok(Self {
            server_log,
            attributes: Attributes {
                run: Processes,
                names,
                own: (node.clone(), parameters.pgdata.clone()),
                limit: (left / 2).min(Duration::from_secs(10)),
                deadline,
            },
            parameters,
            node,
            postmaster,
            cib_archive: Archive::find(env),
            state_dir: state_dir(env),
            log: log.clone(),
            deadline,
        })
    }

    pub(crate) fn names(&self) -> &Names {
        &self.attributes.names
    }

    /// The time left in the action's budget.
    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns 1/`parts` of the time left, at most `limit`.
    pub(crate) fn share(&self, parts: u32, limit: Duration) -> Duration {
        (self.left() / parts).min(limit)
    }

    /// Does `work` until the action's time is over. It must be work that can be interrupted anywhere, and that the next
    /// monitor continues.
    pub(crate) async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        timeout_at(self.deadline, work).await.unwrap_or_else(|_| {
            let late = Failure::generic("the time of this action is over");
            Err(Failure { is_passing: true, ..late })
        })
    }

    /// Connects to the local server. `limit` applies to the connection and to each query.
    pub(crate) async fn connect(&self, limit: Duration) -> Result<Local, SqlError> {
        Local::connect(&self.parameters.socket(), &self.postmaster.user, limit).await
    }

    /// The server's condition, from its files only.
    pub(crate) async fn condition_from_files(&self) -> (Condition, Option<u32>) {
        let (process, pid) = self.postmaster.process();
        let answer = self.answer_from_files(process).await;
        let signal = self.postmaster.has("standby.signal");
        (condition(process, answer, signal), pid)
    }

    /// The server's role from its files, if it is not asked or does not answer.
    ///
    /// The lock file of a hot standby says `ready`, like that of a primary. Only the control file shows the
    /// difference: `standby.signal` can also be created next to a running primary.
    pub(crate) async fn answer_from_files(&self, process: Process) -> Answer {
        let is_ready = process == Process::Running(Some(Phase::Ready));
        if !is_ready || !self.postmaster.has("standby.signal") {
            return Answer::Busy;
        }
        match self.postmaster.control_data(self.share(6, Duration::from_secs(3))).await {
            Ok(control) if control.was_standby() => Answer::Standby,
            Ok(_) => Answer::Primary,
            Err(error) => {
                warn!(self.log, "cannot read the control file, the processes of the server show its role";
                    "event" => "agent.files.fail", "error" => %chain(&error));
                // Only a server in recovery has this process.
                if self.postmaster.startup().is_some() { Answer::Standby } else { Answer::Primary }
            }
        }
    }

    /// This node's address, for the other nodes.
    pub(crate) async fn own_address(&self) -> Result<IpAddr, Failure> {
        let found = async {
            match self.parameters.address {
                Some(address) => address.find(),
                None => address::only_ipv4(&address::host_name()?).await.map(IpAddr::V4),
            }
        };
        found.await.map_err(|error| {
            let reason = format!("{}; set the parameter `address`", chain(&error));
            Failure::new(OcfCode::Arguments, reason)
        })
    }

    /// The value of `primary_conninfo` for the Postgres at the first of `addresses` that accepts this node.
    pub(crate) fn conninfo(&self, addresses: &[Address<'_>]) -> String {
        let hosts: Vec<_> = addresses.iter().map(|address| self.host(*address)).collect();
        let ips: Vec<_> = addresses.iter().map(|address| address.ip).collect();
        let mut ports: Vec<_> = addresses.iter().map(|it| self.port(*it).to_string()).collect();
        // A single port counts for all hosts.
        if ports.windows(2).all(|pair| pair[0] == pair[1]) {
            ports.truncate(1);
        }
        self.conninfo_as(&self.node, &hosts.join(","), &ips.join(","), &ports.join(","))
    }

    /// The same for arguments of programs and for messages: without passwords.
    pub(crate) fn open_conninfo(&self, address: Address<'_>) -> String {
        conninfo::without_passwords(&self.conninfo(&[address]))
    }

    /// The same for a program that copies the data directory. With the node's own name it would look like the
    /// standby, and commits might wait for it.
    pub(crate) fn backup_conninfo(&self, address: Address<'_>) -> String {
        let (host, port) = (self.host(address), self.port(address).to_string());
        let conninfo = self.conninfo_as("pg_basebackup", &host, address.ip, &port);
        conninfo::without_passwords(&conninfo)
    }

    /// What the certificate of the Postgres at `address` must contain.
    fn host(&self, address: Address<'_>) -> String {
        match self.parameters.certificate_name.as_str() {
            "" => address.ip.to_owned(),
            name => name.replace("%n", address.node),
        }
    }

    /// The port of the Postgres at `address`.
    pub(crate) fn port(&self, address: Address<'_>) -> u16 {
        address.port.unwrap_or(self.parameters.port)
    }

    /// `host`, `address` and `port`: see [`Upstream`].
    pub(crate) fn conninfo_as(
        &self,
        application_name: &str,
        host: &str,
        address: &str,
        port: &str,
    ) -> String {
        let upstream = Upstream {
            address,
            host,
            port,
            user: &self.parameters.repuser,
            application_name,
            options: &self.conninfo_options(),
        };
        upstream.conninfo()
    }

    /// Queries the Postgres at `address` over a replication connection.
    pub(crate) fn remote(&self, address: Address<'_>, limit: Duration) -> Remote {
        Remote {
            psql: self.postmaster.program("psql"),
            user: self.postmaster.user.clone(),
            conninfo: self.open_conninfo(address),
            address: address.ip.to_owned(),
            limit,
        }
    }

    /// The settings for a standby of `upstream`. They also apply right after its promotion.
    pub(crate) fn standby_settings(&self, upstream: Option<&Node>) -> Settings {
        let address = upstream.and_then(|node| node.address(self.names()));
        Settings {
            primary_conninfo: address.map(|it| self.conninfo(&[it])).unwrap_or_default(),
            sync_name: self.parameters.mode.without_standby(self.parameters.strict),
            slots: self.slot_settings(),
        }
    }

    /// Changes the settings of the running server.
    pub(crate) fn reconfigure(&self, settings: &Settings) -> Result<(), Failure> {
        self.tolerate_exclusion(self.postmaster.reconfigure(settings))
    }

    /// Logs that the main configuration file does not include the settings, and cannot be changed. Only a server that
    /// something else starts needs that, and `start` refuses it.
    pub(crate) fn tolerate_exclusion(
        &self,
        written: Result<(), PostmasterError>,
    ) -> Result<(), Failure> {
        match written {
            Err(error @ PostmasterError::NotIncluded { .. }) => {
                warn!(self.log, "the main configuration file lacks a line, and `start` will refuse it";
                    "event" => "agent.settings.excluded", "error" => %chain(&error));
                Ok(())
            }
            written => Ok(written?),
        }
    }

    /// The newest position that this standby has, from the position that it reports as received.
    pub(crate) fn received(&self, lsn: pgcm_postgres::lsn::Lsn, checkpoint: u32) -> Position {
        Position { timeline: newest_with_wal(&self.parameters.pgdata).max(checkpoint), lsn }
    }

    /// Makes supervise check the cluster now. Nothing is lost if supervise does not run.
    pub(crate) fn poke(&self, urgency: Urgency) {
        let _ = poke::poke_all(urgency);
    }

    /// Lets supervise take the clients away from a server that works, and is about to stop. It answers at once if pgcm has
    /// done that already, or if something has failed.
    pub(crate) fn give_notice(&self) {
        let socket = stop_notice::socket_of(self.parameters.port);
        let _ = stop_notice::ask(&socket, self.share(3, stop_notice::LONGEST));
    }

    /// The address of the primary, if it is another node.
    pub(crate) fn primary_address<'a>(&self, cib: &'a Cib) -> Option<Address<'a>> {
        cib.primary_other_than(&self.node, self.names())?.address(self.names())
    }

    /// Sets the status of this node, and tolerates an error.
    pub(crate) async fn show_status(&self, status: Status) {
        let set = self.attributes.set(&self.node, &self.names().status, status.name()).await;
        self.tolerate("status", set);
    }

    /// Sets the promotion score of this node, and tolerates an error.
    pub(crate) async fn show_score(&self, score: Score) {
        self.tolerate("promotion score", self.attributes.set_score(&self.node, score).await);
    }

    /// Logs that an attribute could not be set. The next monitor sets it.
    pub(crate) fn tolerate(&self, what: &str, result: Result<(), AttributeError>) {
        if let Err(error) = result {
            warn!(self.log, "cannot change an attribute, the next monitor tries again";
                "event" => "agent.attribute.fail", "what" => what, "error" => %chain(&error));
        }
    }

    /// The slot settings that are known before the server runs.
    ///
    /// Copying logical slots is enabled later: some servers of version 17 end if it is enabled while
    /// `wal_level` does not allow it. Feedback stays as it was, because the copies are lost without it.
    pub(crate) fn slot_settings(&self) -> Option<SlotSettings> {
        self.parameters.replication_slots.then(|| SlotSettings {
            own: slot_name(&self.node).unwrap_or_default(),
            wal_limit: self.parameters.slot_wal_limit.clone(),
            feedback: self.copies_logical()
                && self.postmaster.settings().slots.is_some_and(|slots| slots.feedback),
            ..SlotSettings::default()
        })
    }

    /// The operator's connection options, with the database that copying logical slots needs.
    pub(crate) fn conninfo_options(&self) -> String {
        let options = &self.parameters.conninfo_options;
        if self.copies_logical() && conninfo::get(options, "dbname").is_none() {
            return format!("{options} dbname=postgres");
        }
        options.clone()
    }

    pub(crate) fn copies_logical(&self) -> bool {
        self.parameters.sync_logical_slots && self.postmaster.major_version() >= COPIES_LOGICAL
    }

    pub(crate) fn rewind_files(&self) -> RewindFiles<'_> {
        RewindFiles::beside(&self.parameters.pgdata)
    }

    pub(crate) fn state_file(&self, what: &str) -> StateFile {
        StateFile(self.state_dir.join(format!("pgcm-{}.{what}", self.parameters.resource)))
    }
}

/// The node's name in the cluster, if the caller did not set it.
async fn node_name() -> Result<String, Failure> {
    let call = Call::new("crm_node", &["-n"], Duration::from_secs(3));
    if let Ok(output) = Processes.run(call).await
        && output.success()
        && !output.stdout.trim().is_empty()
    {
        return Ok(output.stdout.trim().to_owned());
    }
    address::host_name().map_err(|error| Failure::caused_by(&error))
}
