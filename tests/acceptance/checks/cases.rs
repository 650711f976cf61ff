//! What is wrong, and what the checks say about it.

use super::Case;

pub(super) const PACEMAKER: &[Case] = &[
    Case {
        at: "PRIMARY",
        provoke: "crm_attribute --name maintenance-mode --update true",
        put_back: "crm_attribute --name maintenance-mode --delete",
        args: &[],
        found: &[(
            "maintenance",
            "refuse",
            &[
                "the cluster is in maintenance mode",
                "crm_attribute --name maintenance-mode --delete",
            ],
        )],
    },
    Case {
        at: "PRIMARY",
        provoke: "crm_attribute --node PRIMARY --name maintenance --update true",
        put_back: "crm_attribute --node PRIMARY --name maintenance --delete",
        args: &[],
        found: &[(
            "maintenance",
            "refuse",
            &[
                "PRIMARY is in maintenance mode",
                "crm_attribute --node PRIMARY --name maintenance --delete",
            ],
        )],
    },
    Case {
        at: "PRIMARY",
        provoke: "crm_resource --resource Postgresql --meta --set-parameter is-managed --parameter-value false",
        put_back: "crm_resource --resource Postgresql --meta --delete-parameter is-managed",
        args: &[],
        found: &[(
            "maintenance",
            "refuse",
            &["Postgresql is unmanaged on ", "crm resource manage Postgresql"],
        )],
    },
    Case {
        at: "PRIMARY",
        provoke: "crm_attribute --name no-quorum-policy --update ignore",
        put_back: "crm_attribute --name no-quorum-policy --update stop",
        args: &[],
        found: &[(
            "no-quorum-policy",
            "warn",
            &[
                "no-quorum-policy is `ignore`",
                "crm_attribute --name no-quorum-policy --update stop",
            ],
        )],
    },
    // Corosync reads the file only after corosync-cfgtool.
    Case {
        at: "PRIMARY",
        provoke: "sed -i '/^totem/a consensus: 300' /etc/corosync/corosync.conf",
        put_back: "sed -i /consensus/d /etc/corosync/corosync.conf",
        args: &[],
        found: &[("corosync", "warn", &["only 300ms to agree", "delete the line `consensus`"])],
    },
    Case {
        at: "PRIMARY",
        provoke: "sed -i '/^totem/a consensus: 30000' /etc/corosync/corosync.conf",
        put_back: "sed -i /consensus/d /etc/corosync/corosync.conf",
        args: &[],
        found: &[(
            "corosync",
            "warn",
            &["Corosync needs 33.65s to notice that a machine is lost", "corosync-cfgtool -R"],
        )],
    },
    Case {
        at: "PRIMARY",
        provoke: "crm_resource --ban --promoted --resource msPostgresql --node OTHER",
        put_back: "crm_resource --clear --resource msPostgresql",
        args: &[],
        found: &[
            (
                "constraints",
                "refuse",
                &[
                    "constraint cli-ban-msPostgresql-on-OTHER of an earlier move",
                    "//rsc_location[.//@id='cli-ban-msPostgresql-on-OTHER']",
                ],
            ),
            // As `pgcm status` shows it, too.
            (
                "health",
                "warn",
                &["constraints: constraint cli-ban-msPostgresql-on-OTHER of an earlier move"],
            ),
        ],
    },
    Case {
        at: "PRIMARY",
        provoke: "cibadmin --modify --allow-create --scope constraints --xml-text \"<rsc_location id='mine' \
                  rsc='msPostgresql'><rule id='mine-rule' role='Promoted' score='5000'><expression id='mine-node' \
                  attribute='#uname' operation='eq' value='PRIMARY'/></rule></rsc_location>\"",
        put_back: "cibadmin --delete --xpath \"//rsc_location[@id='mine']\"",
        args: &[],
        found: &[(
            "constraints",
            "refuse",
            &[
                "constraint mine would keep the primary from SYNC",
                "give the constraint a score closer to 0",
            ],
        )],
    },
    Case {
        at: "PRIMARY",
        provoke: "cibadmin --create --scope constraints --xml-text \"<rsc_location id='only' rsc='msPostgresql'><rule \
                  id='only-rule' role='Promoted' score='-INFINITY'><expression id='only-node' attribute='#uname' \
                  operation='ne' value='PRIMARY'/></rule></rsc_location>\"",
        put_back: "cibadmin --delete --xpath \"//rsc_location[@id='only']\"",
        args: &[],
        found: &[
            ("constraints", "refuse", &["constraint only would keep the primary from SYNC"]),
            (
                "constraints",
                "warn",
                &[
                    "if PRIMARY failed now, Pacemaker would promote no other node because of constraint only",
                ],
            ),
        ],
    },
    Case {
        at: "OTHER",
        provoke: "kill -9 $(head -1 /var/lib/postgresql/*/main/postmaster.pid)",
        put_back: "crm_resource --cleanup --node OTHER",
        args: &[],
        found: &[(
            "fail-count",
            "warn",
            &["the resource failed on OTHER", "crm_resource --cleanup --node OTHER"],
        )],
    },
    Case {
        at: "OTHER",
        provoke: "crm_standby --node OTHER --update on",
        put_back: "crm_standby --node OTHER --delete",
        args: &[],
        found: &[
            ("nodes", "warn", &["OTHER is in standby mode", "crm_standby --node OTHER --delete"]),
            (
                "sync-after-move",
                "warn",
                &["no standby except SYNC is streaming", "bring up another standby"],
            ),
            ("postgres", "warn", &["OTHER: ", "look at the log of Postgres there"]),
        ],
    },
    Case {
        at: "PRIMARY",
        provoke: "crm_standby --node OTHER --update on; crm_standby --node SYNC --update on",
        put_back: "crm_standby --node SYNC --delete; crm_standby --node OTHER --delete",
        args: &[],
        found: &[
            (
                "no-synchronous-standby",
                "refuse",
                &["no standby is synchronous", "pg_stat_replication"],
            ),
            ("health", "warn", &["postgres: primary without a standby", "crm_mon -Afr -1"]),
        ],
    },
];

pub(super) const AGENTS: &[Case] = &[
    Case {
        at: "OTHER",
        provoke: "systemctl stop pgcm-supervise",
        put_back: "systemctl start pgcm-supervise",
        args: &[],
        // This node takes no part in the move, unless it is the target.
        found: &[("agent-missing", "warn", &["OTHER"])],
    },
    Case {
        at: "OTHER",
        provoke: "systemctl stop pgcm-supervise",
        put_back: "systemctl start pgcm-supervise",
        args: &["--target", "OTHER"],
        found: &[(
            "agent-missing",
            "refuse",
            &["no `pgcm supervise` of OTHER was found", "start it there"],
        )],
    },
    Case {
        at: "OTHER",
        provoke: "systemctl kill -s STOP pgcm-supervise",
        put_back: "systemctl kill -s CONT pgcm-supervise",
        args: &["--target", "OTHER"],
        found: &[("agent-health", "refuse", &["OTHER/supervise", "start it again"])],
    },
    Case {
        at: "OTHER",
        provoke: "systemctl stop pgcm-proxy",
        put_back: "systemctl start pgcm-proxy",
        args: &[],
        found: &[(
            "proxy-missing",
            "refuse",
            &["no `pgcm proxy` of OTHER was found", "start it there"],
        )],
    },
    Case {
        at: "EACH",
        provoke: "systemctl stop pgcm-proxy",
        put_back: "systemctl start pgcm-proxy",
        args: &[],
        found: &[(
            "no-proxy",
            "refuse",
            &["no `pgcm proxy` with a PgBouncer", "start it on every machine with a PgBouncer"],
        )],
    },
    Case {
        at: "app01",
        provoke: "cat /etc/pgsql-cluster-manager/config.toml > /var/tmp/strict.toml
            printf '[failover]\\nexpected-agents = [\"app02/proxy\"]\\n' >> /var/tmp/strict.toml",
        put_back: "cp -p /etc/pgsql-cluster-manager/config.toml /var/tmp/strict.toml",
        args: &["--config-file", "/var/tmp/strict.toml"],
        found: &[(
            "agent-expected",
            "refuse",
            &["app02/proxy is expected", "start it", "remove it from the configuration"],
        )],
    },
    Case {
        at: "PRIMARY",
        provoke: "etcdctl put /postgres/agents/app09/proxy nonsense",
        put_back: "etcdctl del /postgres/agents/app09/proxy",
        args: &[],
        found: &[(
            "agent-address",
            "refuse",
            &["/agents/app09/proxy in the store is not a registration", "delete it"],
        )],
    },
    Case {
        at: "PRIMARY",
        provoke: "true",
        put_back: "true",
        args: &["--target", "OTHER"],
        found: &[(
            "target",
            "warn",
            &["OTHER is not synchronous yet", "the failover makes it synchronous"],
        )],
    },
    // Nobody but the primary's supervise would put the view right.
    Case {
        at: "PRIMARY",
        provoke: "systemctl stop pgcm-supervise
            etcdctl get --print-value-only /postgres/cluster > /var/tmp/cluster
            etcdctl del /postgres/cluster",
        put_back: "etcdctl put /postgres/cluster < /var/tmp/cluster; systemctl start pgcm-supervise",
        args: &[],
        found: &[(
            "no-primary",
            "refuse",
            &["no primary is published", "look at the log of `pgcm supervise`"],
        )],
    },
];

pub(super) const PGBOUNCER: &[Case] = &[
    Case {
        at: "OTHER",
        provoke: "systemctl stop pgbouncer",
        put_back: "systemctl start pgbouncer",
        args: &[],
        found: &[
            ("pgbouncer-answer", "refuse", &["/var/run/postgresql/.s.PGSQL.6432", "start it"]),
            ("health", "refuse", &["pgbouncer: ", "look at the logs of PgBouncer"]),
        ],
    },
    Case {
        at: "app01",
        provoke: "runuser -u postgres -- psql -h /var/run/postgresql -p 6432 -U pgbouncer -c PAUSE pgbouncer",
        put_back: "runuser -u postgres -- psql -h /var/run/postgresql -p 6432 -U pgbouncer -c RESUME pgbouncer",
        args: &[],
        found: &[(
            "pgbouncer-paused",
            "refuse",
            &["/.s.PGSQL.6432 is paused, but not by pgcm", "run RESUME on its console"],
        )],
    },
    Case {
        at: "app01",
        provoke: "sed -i 's/{{.Host}}/{{.Hosts}}/' /etc/pgbouncer/pgbouncer.ini.template",
        put_back: "sed -i 's/{{.Hosts}}/{{.Host}}/' /etc/pgbouncer/pgbouncer.ini.template",
        args: &[],
        found: &[(
            "pgbouncer-follows",
            "refuse",
            &["pgbouncer.ini.template, line ", "the log of `pgcm proxy`"],
        )],
    },
];
