//! The command line: its commands, and the flags of those that have few.

use std::{env, io, net::IpAddr, path::PathBuf};

use clap::{
    Arg, ArgAction, Args, FromArgMatches, Parser, Subcommand, ValueEnum,
    builder::PossibleValuesParser, parser::ValueSource,
};

use crate::{
    cli::{failover_args, help, setup_args, store, text::page::Terminal, upgrade_args},
    config::{
        Postgres,
        ancestor::{given::Given, keys::KEYS},
        load::{DEFAULT_PATH, Inputs},
        section::Span,
        variables,
    },
    exit::Exit,
    model::Check,
    report::status::question::Question,
};

/// Maintenance of Postgres without client errors, under Patroni or Pacemaker.
#[derive(Debug, Parser)]
#[command(name = "pgcm", version = crate::version::get(), after_help = Exit::TABLE)]
pub struct Cli {
    /// Configuration file; `pgcm show-config` prints one to start from
    #[arg(long, global = true, value_name = "PATH", default_value = DEFAULT_PATH)]
    pub config_file: PathBuf,

    #[command(subcommand)]
    pub command: Command,
}

/// Reads the command line and the environment. Ends the process after `--help`, and after wrong usage.
///
/// The flags of pgsql-cluster-manager are added only here, so that no help, manual page or completion offers them.
pub fn parse() -> (Command, Inputs) {
    let own = help::command(Terminal::of(io::stdout()).columns);
    let is_ours = |name: &str| {
        let mut flags = own.get_subcommands().flat_map(clap::Command::get_arguments);
        flags.any(|it| {
            it.get_long() == Some(name)
                || it.get_all_aliases().is_some_and(|all| all.contains(&name))
        })
    };
    let names = KEYS.iter().flat_map(|key| key.names.iter().map(move |name| (key, *name)));
    let names: Vec<_> = names.filter(|(_, name)| !is_ours(name)).collect();
    let flags = names.iter().map(|&(_, name)| {
        let flag = Arg::new(name).long(name).global(true).hide(true);
        // Otherwise an error would show a password that begins with a hyphen.
        flag.action(ArgAction::Append).allow_hyphen_values(name.ends_with("password"))
    });
    let matches = own.args(flags).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let mut old = Given::variables(|name| env::var(name).ok());
    old.extend(names.into_iter().filter_map(|(key, name)| {
        let mut values: Vec<String> = matches.get_many(name)?.cloned().collect();
        let value = if key.is_list() { values.join(",") } else { values.pop()? };
        Some(Given::flag(key, name, value))
    }));
    let is_named = matches.value_source("config_file") == Some(ValueSource::CommandLine);
    (
        cli.command,
        Inputs {
            file: is_named.then_some(cli.config_file),
            old,
            variables: variables::of_environment(),
        },
    )
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Set pgcm up on the first node of a running cluster, and print tokens for the other machines
    ///
    /// Reads the settings of Patroni or Pacemaker and of PgBouncer, shows what it will do, and asks once. It restarts nothing, and
    /// clients notice nothing. Exit codes: 0 done; 3 something did not answer; 4 refused, nothing changed; 5 the lock is
    /// held elsewhere; 6 failed, everything undone; 7 failed, run it again.
    Init(setup_args::Init),

    /// Set pgcm up on a further node, or on an application machine
    ///
    /// Like `pgcm init`. It tests logins before PgBouncer switches. From then on a planned failover expects this machine.
    Join(setup_args::Join),

    /// Remove pgcm from this machine, or stop expecting a machine that is gone
    ///
    /// PgBouncer gets its old lines back, or the address of the present primary. The last machine also cleans the store. Exit
    /// codes: as for `pgcm init`.
    Leave(setup_args::Leave),

    /// Let this machine's HAProxy keep its clients connected when the primary moves
    ///
    /// New clients still go to the PgBouncer on the primary's node. They are disconnected only if that PgBouncer is gone.
    /// Run it when all nodes have joined. If `--section` names a section for readers, a new reader whose standby has
    /// stopped goes to another one. It needs no configuration of pgcm. Exit codes: as for `pgcm init`.
    LoadBalancer(setup_args::LoadBalancer),

    /// Print a token for `pgcm join`; runs on the node that has the key of the CA
    Token(setup_args::Token),

    /// Give this node a new copy of the primary's data, and wait until it streams
    ///
    /// For a new standby, or a broken one. Clients of the primary notice nothing. Exit codes: 0 done; 4 refused, nothing
    /// changed; 7 failed, the node may have no data.
    #[command(visible_alias = "clone")]
    Rebuild(setup_args::Rebuild),

    /// Replace the data of the whole cluster by a backup
    ///
    /// Your backup tool puts the backup in place between `stop` and `start`. Clients cannot write meanwhile. Exit codes: 0
    /// done; 3 the store did not answer; 4 refused, nothing changed; 5 the lock is held elsewhere; 7 failed, the message says
    /// what to do.
    #[command(subcommand)]
    Restore(super::restore::Action),

    /// Publish the primary in the store and serve the API; runs on every Postgres node
    ///
    /// Reads the state of the cluster from its manager. If this node runs the primary and has quorum, it
    /// publishes the address under `/master` and the state of the cluster under `/cluster`. If the store or the cluster
    /// manager does not answer, Postgres and PgBouncer keep running unchanged. Stops on SIGTERM.
    Supervise,

    /// Keep PgBouncer pointed at the primary; runs on every machine with a PgBouncer
    ///
    /// When the primary changes, it renders the templates, reloads PgBouncer and verifies that PgBouncer uses the new
    /// primary. While the store does not name the primary, it asks the nodes. Stops on SIGTERM.
    Proxy,

    /// Follow the primary while `pgcm proxy` is stopped; the unit pgcm-stand-in runs this
    #[command(hide = true)]
    StandIn,

    /// Watch the clients that were connected when this machine left; `pgcm leave` starts this
    #[command(hide = true)]
    LastClients {
        /// What to watch, as JSON
        watch: String,
    },

    /// Do one task of a major upgrade from stdin; the unit `pgcm-upgrade@` runs this
    #[command(hide = true)]
    UpgradeTask,

    /// Move the primary to a standby without dropping clients
    ///
    /// This is a planned failover (switchover). Queries wait at every PgBouncer while Patroni or Pacemaker moves the
    /// primary, at most `--pause-expiry`; no query fails. Ctrl-C stops the move and undoes it. Exit codes: 0 moved; 3
    /// the store did not answer; 4 checks failed, nothing changed; 5 lock held elsewhere; 6 stopped, everything undone; 7
    /// stopped, manual action required.
    #[command(visible_alias = "switchover")]
    Failover(failover_args::Failover),

    /// Take all clients away from this node, because its Postgres is about to stop
    ///
    /// The unit `pgcm-hand-over@` runs this before the machine or the cluster manager stops. On the primary it is a planned
    /// failover that overrides every check that can be overridden, disconnects session pools, and in the end terminates
    /// transactions that block it. The node also leaves the pools for reads, until 15 s after `--timeout`. Exit codes: 0
    /// no client uses this node; 7 some still do; otherwise those of `pgcm failover`.
    HandOver(failover_args::HandOver),

    /// Restart every Postgres, one after the other, without dropping clients
    ///
    /// Each standby first leaves the pools for reads, and stops being the synchronous one. A planned failover restarts the
    /// primary. To lower a setting such as `max_connections`, the primary restarts first, in place, while queries wait. The
    /// next step begins only when the cluster is healthy. After a failure, the same command continues where it stopped. Exit
    /// codes: 0 done; 3 the store did not answer; 4 refused, nothing changed; 5 lock held elsewhere; 6 stopped, the cluster is
    /// healthy; 7 stopped, the cluster is not healthy.
    Restart(failover_args::Restart),

    /// Move to a new major version of Postgres without dropping clients, with a way back
    ///
    /// See docs/guides/upgrade.md. Exit codes: 0 done; 3 the store or Postgres did not answer; 4 checks failed, or rows differ; 5
    /// lock held elsewhere; 6 stopped, clients are where they were; 7 stopped, manual action required.
    Upgrade(upgrade_args::Upgrade),

    /// Stop one of several PgBouncer processes after its clients have left
    ///
    /// The unit `pgbouncer@` runs this. The other processes take all new clients. Those that are still connected after
    /// `--timeout` are logged, and disconnected when their transaction ends. It needs PgBouncer 1.23, and does nothing if no
    /// other process runs. Exit codes: 0 stopped, or nothing to do; 3 PgBouncer did not answer.
    StopPgbouncer(StopPgbouncer),

    /// Show the primary, its standbys, where each PgBouncer points, and all problems
    ///
    /// Reads the store and asks each registered agent. Changes nothing. Exit codes: 0 shown, or with `--check` yes; 3 the store
    /// did not answer, or refused; 4 with `--check` no.
    Status(Status),

    /// Find what is wrong or missing, and say what to do, in the right order
    ///
    /// Works on every machine with a configuration, also before the other parts exist. Checks the configuration and
    /// the store. Then it asks every agent, as `status` and `failover --dry-run` do. Changes nothing. Exit codes: 0 nothing
    /// found; 2 invalid configuration; 3 the store did not answer, or refused; 4 something found.
    Doctor(Doctor),

    /// Say what a check has found, why it matters, and what to do
    ///
    /// Each warning and each refusal ends with the name of its check in brackets. This command needs no configuration.
    Explain {
        /// Name of the check
        #[arg(value_parser = PossibleValuesParser::new(Check::names()), hide_possible_values = true)]
        check: String,
    },

    /// Show past changes of the primary, planned and unplanned, newest first
    ///
    /// Reads the store. Changes nothing. Exit codes: 0 shown; 3 the store did not answer, or refused.
    History(History),

    /// Read or delete single keys in the store, whichever it is
    ///
    /// Exit codes: 0 done; 3 the store did not answer, or refused; 4 there is no such key.
    #[command(subcommand)]
    Store(store::Action),

    /// Run a command while holding the failover lock, so that no other planned failover can start
    ///
    /// The command runs in this terminal, with `PGCM_FENCING_TOKEN` in its environment. A `pgcm failover` or `with-lock`
    /// in it borrows the lock, by the variable `PGCM_LOCK`, which `sudo` must keep. If the lock is lost, or on
    /// SIGTERM or SIGHUP, the command and all processes that it started get SIGTERM, and SIGKILL after `--kill-after`.
    /// Daemons with their own session are not stopped. If pgcm itself is killed, the command continues, and the lock
    /// expires with its lease. Exit codes: 1 error; 5 lock held elsewhere, nothing was run; otherwise the exit code of
    /// the command.
    WithLock(WithLock),

    /// Print a configuration file with every setting, its comment and its default
    ///
    /// With `--config-file`, it prints the settings of that file instead, as `pgcm config show` does.
    ShowConfig,

    /// Print the settings that are in effect: `pgcm config show`
    Config {
        /// What to do
        #[arg(value_parser = ["show"])]
        action: String,
    },

    /// Check the configuration
    ///
    /// Also renders the templates of `pgcm proxy` for an example cluster: primary pg01, with and without its standby
    /// pg02. Missing templates are listed. Settings of gocardless/pgsql-cluster-manager are printed in the new form.
    /// For root, it also checks that the user of the services can use the files. Changes nothing. Exit codes: 0 valid; 2 invalid, with the reason.
    CheckConfig,

    /// Create the CA of a cluster; agents accept calls from machines with a certificate of this CA
    ///
    /// Run it once for each cluster, on any machine. Clients notice nothing. An existing CA is never overwritten. Exit
    /// codes: 0 created; 2 not created, with the reason.
    CreateCa(CreateCa),

    /// Create the certificate of one machine, signed by the cluster's CA, and say where to copy it
    ///
    /// Run it where the CA is. To renew a certificate, run it again and copy the files: agents use them within seconds,
    /// and clients notice nothing. Exit codes: 0 created; 2 not created, with the reason.
    CreateCertificate(CreateCertificate),

    /// Print a completion script for a shell
    Completions {
        /// Shell to create the script for
        shell: clap_complete::Shell,
    },

    /// Write the manual pages of pgcm and its subcommands; for packages
    #[command(hide = true)]
    ManPages {
        /// Directory to write them to
        directory: PathBuf,
    },

    /// Install or remove the command that lets pgcm stop Postgres for Patroni
    ///
    /// It makes planned failovers a second shorter. It changes `postgresql.before_stop` in Patroni's dynamic
    /// configuration, without a restart. An existing command is kept and runs first. pgcm must be installed on every
    /// Postgres node. Exit codes: 0 done; 2 invalid configuration; 3 Patroni did not answer, or refused.
    #[command(alias = "patroni-hook")]
    StopHook {
        #[arg(value_enum)]
        change: HookChange,
    },

    /// Let pgcm act before Postgres stops; Patroni runs this as `before_stop`
    #[command(hide = true)]
    BeforeStop {
        /// Port of Postgres
        #[arg(long, value_name = "PORT", default_value_t = Postgres::default().port)]
        port: u16,

        /// Read the port from the configuration of the Patroni that runs this
        #[arg(long, conflicts_with = "port")]
        own_port: bool,

        /// Where this container has the directory /run/pgcm of supervise
        #[arg(long, value_name = "DIRECTORY")]
        run_directory: Option<PathBuf>,

        /// Command that Patroni ran before pgcm was installed
        #[arg(last = true)]
        other: Vec<String>,
    },

    /// Render the template on stdin for example clusters, and print nothing; for `pgcm proxy`
    #[command(hide = true, name = crate::agent::proxy::limits::COMMAND)]
    RenderTemplate,

    /// Wake `pgcm supervise` on this node; for Pacemaker alerts
    #[command(hide = true)]
    Poke,

    /// Run one action of the resource agent; for the script that earlier versions installed as `ocf:pgcm:pgsql`
    #[command(hide = true)]
    ResourceAgent {
        /// OCF action, such as start, stop or monitor
        action: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum HookChange {
    Install,
    Remove,
}

#[derive(Debug, Args)]
pub struct StopPgbouncer {
    /// Directory with the admin socket of the process, which must be in `pgbouncer.admin-sockets`
    pub directory: PathBuf,

    /// How long its clients may take to connect again
    #[arg(long, value_name = "SPAN", default_value = "60s")]
    pub timeout: Span,
}

#[derive(Debug, Args)]
pub struct Status {
    /// Show the status again whenever it changes, until Ctrl-C
    #[arg(long)]
    pub watch: bool,

    /// Answer one question with the exit code, for scripts and monitoring: 0 yes, 4 no, 3 unknown
    #[arg(long, value_enum, value_name = "WHAT", conflicts_with = "watch")]
    pub check: Option<Question>,

    /// With `--check`: ask again until the answer is yes, at most for this time, or for five minutes
    #[arg(long, value_name = "SPAN", requires = "check", num_args = 0..=1, default_missing_value = "5m")]
    pub wait: Option<Span>,

    /// Node to ask about with `--check primary` and `--check standby` [default: this node]
    #[arg(long, value_name = "NODE", requires = "check")]
    pub node: Option<String>,

    /// Output format
    #[arg(long, value_enum, default_value_t = Output::Text)]
    pub output: Output,
}

#[derive(Debug, Args)]
pub struct Doctor {
    /// Output format
    #[arg(long, value_enum, default_value_t = Output::Text)]
    pub output: Output,
}

/// Default directory of `create-ca` and `create-certificate`.
const CA_DIRECTORY: &str = "/etc/pgsql-cluster-manager/ca";

#[derive(Debug, Args)]
pub struct CreateCa {
    /// Directory to create the CA in
    #[arg(long, value_name = "PATH", default_value = CA_DIRECTORY)]
    pub directory: PathBuf,
}

#[derive(Debug, Args)]
pub struct CreateCertificate {
    /// Name of the machine: its `node.name` or, if that is not set, its host name. A name such as `*.web.apps` is for
    /// all machines of a group, such as containers
    pub host: String,

    /// IP address of the machine, needed if `failover.endpoints` contains it; may be given several times
    #[arg(long = "address", value_name = "IP")]
    pub addresses: Vec<IpAddr>,

    /// For a machine that answers calls but must not make any, such as an application server: with this certificate it
    /// cannot call other agents, and `pgcm failover` does not work there
    #[arg(long)]
    pub server_only: bool,

    /// Validity in days; `pgcm status` warns 30 days before the end
    #[arg(long, value_name = "COUNT", default_value_t = 730,
          value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub days: u32,

    /// Directory of the CA
    #[arg(long, value_name = "PATH", default_value = CA_DIRECTORY)]
    pub directory: PathBuf,
}

#[derive(Debug, Args)]
pub struct WithLock {
    /// How long to wait if the lock is held elsewhere; 0s: do not wait [default: from the
    /// configuration]
    #[arg(long, value_name = "SPAN")]
    pub lock_timeout: Option<Span>,

    /// Time between SIGTERM and SIGKILL
    #[arg(long, value_name = "SPAN", default_value = "10s")]
    pub kill_after: Span,

    /// Command to run, after `--`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct History {
    /// Number of changes to show
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    pub last: usize,

    /// Output format; JSON contains everything that was recorded
    #[arg(long, value_enum, default_value_t = Output::Text)]
    pub output: Output,
}

/// Output for people or for programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    Text,
    Json,
}
