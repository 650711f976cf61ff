//! What each parameter means, as `meta-data` prints it, and its default.

/// One parameter as `meta-data` documents it.
pub(crate) struct Documented {
    pub(crate) name: &'static str,
    /// The content type of OCF: `string`, `integer` or `boolean`.
    pub(crate) kind: &'static str,
    pub(crate) default: &'static str,
    pub(crate) short: &'static str,
    pub(crate) long: &'static str,
}

const fn documented(
    name: &'static str,
    kind: &'static str,
    default: &'static str,
    short: &'static str,
    long: &'static str,
) -> Documented {
    Documented { name, kind, default, short, long }
}

/// All parameters, in the order in which people read them.
pub(crate) const DOCUMENTED: &[Documented] = &[
    documented(
        "pgdata",
        "string",
        "",
        "Data directory",
        "Path of the data directory. The agent never deletes it.",
    ),
    documented(
        "bindir",
        "string",
        "",
        "Directory of the server programs",
        "The directory that contains postgres, pg_controldata, pg_rewind, pg_waldump and psql. If \
        empty, the agent uses Debian's directory for the major version in PG_VERSION if it \
        exists, else PATH.",
    ),
    documented(
        "config",
        "string",
        "",
        "Main configuration file",
        "Path of postgresql.conf. Needed only if the file is not in the data directory.",
    ),
    documented(
        "pgdba",
        "string",
        "postgres",
        "Operating system user of Postgres",
        "The owner of the data directory. The agent connects over the Unix socket as the database \
        superuser of the same name.",
    ),
    documented("pgport", "integer", "5432", "Port", "TCP port of every Postgres of this cluster."),
    documented(
        "socketdir",
        "string",
        "/var/run/postgresql",
        "Directory of the Unix socket",
        "The directory in which the server creates its Unix socket.",
    ),
    documented(
        "logfile",
        "string",
        "",
        "Output of the server",
        "The file for what the server prints. Without logging_collector this is the server's log. If \
        empty, the agent uses Debian's file in /var/log/postgresql, or else pgstartup.log next to \
        the data directory.",
    ),
    documented(
        "start_opt",
        "string",
        "",
        "Options of the server",
        "More command line options for the server, quoted as for a shell.",
    ),
    documented(
        "address",
        "string",
        "",
        "Address of this node",
        "The IP address at which the other nodes reach the Postgres of this node. Or a network, for \
        example 10.0.0.0/24 or fd00:20::/64: each node then uses its own address in it, so the same \
        value fits all nodes. If empty, the agent uses the only IPv4 address, other than loopback, \
        that the node's host name resolves to.",
    ),
    documented(
        "repuser",
        "string",
        "postgres",
        "Replication user",
        "The role with which standbys connect to the primary. With rewind=true it also needs the \
        permissions for pg_rewind.",
    ),
    documented(
        "primary_conninfo_opt",
        "string",
        "",
        "More connection options",
        "Options that are added to primary_conninfo, for example \
        passfile=/var/lib/postgresql/.pgpass sslmode=require. Passwords are not allowed here, \
        because every user of the machine can read this parameter: use passfile.",
    ),
    documented(
        "certificate_name",
        "string",
        "",
        "DNS name in the certificates",
        "The DNS name in the server certificate of each node, with %n for the node's name, for \
        example %n.db.example.net. Needed for sslmode=verify-full in primary_conninfo_opt if the \
        certificates do not contain the addresses. The nodes still connect to the addresses.",
    ),
    documented(
        "rep_mode",
        "string",
        "sync",
        "Replication mode",
        "sync: commits wait for one synchronous standby, which the agent chooses. The others are \
        potential ones. quorum: commits wait for any quorum_standbys of all standbys. After a \
        loss of the primary, the most advanced standby is promoted once enough standbys have \
        answered. async: commits wait for no standby. The mode can be changed while \
        Postgres runs.",
    ),
    documented(
        "quorum_standbys",
        "integer",
        "1",
        "Standbys that a commit waits for",
        "With rep_mode=quorum: the number of standbys that must have flushed a commit before it is \
        acknowledged. After a loss of the primary, a standby is promoted only if at least all but \
        quorum_standbys - 1 of the standbys answer. Standbys that a location constraint bans from \
        the promoted role count too: the promoted node gets the commits that only they have.",
    ),
    documented(
        "strict",
        "boolean",
        "false",
        "Block writes without standbys",
        "With rep_mode=sync or quorum: if too few standbys stream, writes wait until enough are \
        back. If false, the primary then accepts writes with fewer standbys, or alone.",
    ),
    documented(
        "rewind",
        "boolean",
        "false",
        "Rewind a diverged node",
        "If true, the agent runs pg_rewind on a former primary that has writes which the new \
        primary never had. These writes are lost. With rep_mode=sync or quorum they were not \
        acknowledged. If false, such a node stays stopped, and pgcm status shows the commands to \
        run.",
    ),
    documented(
        "replication_slots",
        "boolean",
        "true",
        "Keep replication slots",
        "If true, every node keeps a physical replication slot, named pgcm_NODE, for each other \
        node. A standby that was away then finds its WAL on any node that is the primary by then. \
        If false, the agent drops the slots of this cluster's nodes and changes no others.",
    ),
    documented(
        "slot_wal_limit",
        "string",
        "",
        "WAL kept for a lost standby",
        "With replication_slots=true: how much WAL the slots may keep on each node \
        (max_slot_wal_keep_size), for example 500MB or 16GB. A standby that needs more must be \
        created again. This much WAL must fit on the disk. If empty, max_slot_wal_keep_size in \
        your own configuration counts. If it is not there either, the agent uses 5 to 10 % of the \
        disk, at most 16GB.",
    ),
    documented(
        "sync_logical_slots",
        "boolean",
        "false",
        "Logical slots survive failovers",
        "With replication_slots=true, Postgres 17 or later and wal_level=logical: standbys copy \
        the logical slots of the primary that have the property failover. Consumers of these \
        slots never get ahead of a standby. repuser then needs a normal connection to the \
        database postgres. Ignored before Postgres 17.",
    ),
];

/// These take effect only when the server starts. All other parameters can change while it runs.
const NEED_RESTART: [&str; 6] = ["pgdata", "config", "pgdba", "pgport", "socketdir", "start_opt"];

impl Documented {
    /// Whether the parameter has to be set.
    pub(crate) fn is_required(&self) -> bool {
        self.name == "pgdata"
    }

    /// Whether Pacemaker may apply a new value with `reload-agent` instead of a restart.
    pub(crate) fn is_reloadable(&self) -> bool {
        !NEED_RESTART.contains(&self.name)
    }
}
