//! Describes a plan to the operator.

use std::net::IpAddr;

use crate::{
    checks::{pgbouncer_files, tcp},
    config::Config,
    manager::profile,
    model::invitation::Node,
    setup::{
        plan::draft::Draft,
        pooler::{self, Pooler, edit::shown},
        record::Record,
    },
};

impl Draft {
    pub(super) fn seen(&self, config: &Config, pooler: Option<&Pooler>) -> Vec<String> {
        let node =
            |it: &Node| format!("{}{}", it.name, if it.is_primary { " (primary)" } else { "" });
        let mut seen = Vec::from_iter(self.local.as_ref().map(|it| {
            format!(
                "{}: {} of {}, at port {}",
                it.source, config.node.name, it.cluster, config.postgres.port
            )
        }));
        seen.push(format!(
            "the nodes {}",
            self.nodes.iter().map(node).collect::<Vec<_>>().join(", ")
        ));
        let servers = config.servers();
        seen.push(format!("{}; pgcm's keys begin with {}", servers.describe(), servers.namespace));
        let processes = pooler.iter().flat_map(|it| &it.processes);
        seen.extend(processes.map(|it| format!("PgBouncer with {}", it.files.first().display())));
        seen.extend(
            pooler.is_none().then(|| "no PgBouncer here that leads to the primary, so pgcm will manage none; if there is one, point it at the primary first, or name its database with --database".to_owned()),
        );
        seen
    }

    pub(super) fn steps(&self, config: &Config, record: &Record) -> Vec<String> {
        let (file, is_first) = (self.place.config(), self.before.is_none());
        let mut steps = vec![if is_first {
            format!("write {}, and a certificate for {}", file.display(), record.machine.name)
        } else {
            format!("add that PgBouncer to {}", file.display())
        }];
        if record.machine.signs && is_first {
            steps.push(format!(
                "keep the key of the cluster's CA in {}",
                config.api.ca_directory.display()
            ));
        }
        for adopted in &record.adopted {
            let mut step = format!(
                "write {} from now on, from {}:",
                adopted.target.display(),
                adopted.template.display()
            );
            let changed = adopted.changed.iter().flat_map(|it| [("-", &it.old), ("+", &it.new)]);
            for (sign, line) in changed.chain(adopted.added.iter().map(|it| ("+", it))) {
                step += &format!("\n    {sign} {}", shown(line));
            }
            steps.push(step);
        }
        let hold = config.proxy.hold_without_primary;
        steps.extend((!record.adopted.is_empty() && !hold.get().is_zero()).then(|| {
            format!("if the primary crashes or is stopped by hand, let its clients wait up to {hold} instead of getting errors, readers too")
        }));
        steps.extend(
            record
                .owners
                .iter()
                .map(|(path, ..)| format!("give {} to {}", path.display(), record.user)),
        );
        for (verb, units) in [
            ("enable and start", &record.changes.units),
            ("restart", &record.earlier_agents(&self.place)),
        ] {
            steps.extend((!units.is_empty()).then(|| format!("{verb} {}", units.join(", "))));
        }
        let local = self.local.iter().filter(|_| is_first);
        let changes = local.flat_map(|_| profile::of(config.manager).setup().changes());
        steps.extend(changes.map(|it| (*it).to_owned()));
        steps
    }
}

/// Why the PgBouncer of a node stays as it is.
pub(super) fn left_alone(floating: IpAddr) -> String {
    format!(
        "pgcm leaves the PgBouncer of this node as it is, because clients find the primary by the floating address {floating}. \
         Connections to it break in each move, and clients that pgcm held there would hang. Their errors end when they use a \
         PgBouncer on their own machine, which joins too. If that address stays in place, or no client comes by it, add \
         --database NAME"
    )
}

/// Why a machine that has joined gets no other PgBouncer. `others` says where the databases lead.
pub(super) fn not_taken(others: &[String]) -> String {
    format!(
        "another PgBouncer runs here, but none of its databases is seen to lead to the primary ({}); if one does, add \
         --database NAME",
        others[..others.len().min(5)].join("; ")
    )
}

pub(super) fn notes(pooler: Option<&Pooler>) -> Vec<String> {
    let mut notes = Vec::new();
    for process in pooler.iter().flat_map(|it| &it.processes) {
        notes.extend(pgbouncer_files::problems(
            &process.files,
            std::slice::from_ref(&process.socket),
        ));
        if process.gets_user_timeout {
            notes.push(format!(
                "PgBouncer before 1.24 needs {} to free the clients of a dead machine; that setting also {}; after an update \
                 of PgBouncer, `pgcm doctor` says how to remove it",
                tcp::USER_TIMEOUT,
                tcp::cost(tcp::USER_TIMEOUT_MS)
            ));
        }
        if !process.fixed.is_empty() {
            notes.push(format!(
                "these databases of PgBouncer stay where they are, but wait in a failover too: {}; if one leads to the primary, \
                 add --database NAME",
                process.fixed.join(", ")
            ));
        }
    }
    if let Some(pooler) = pooler.filter(|it| !it.local_users.is_empty()) {
        notes.push(format!(
            "PgBouncer will reach Postgres over TCP, where these of its users cannot log in: {}; no client is using them \
             here, and the console stays open to them; if a client needs one, admit it from all nodes in pg_hba.conf",
            Vec::from_iter(pooler.local_users.iter().cloned()).join(", ")
        ));
    }
    let changed = pooler.iter().flat_map(|it| &it.files).flat_map(|(it, _)| &it.changed);
    for local in changed.filter(|it| it.way == pooler::edit::OriginalRoute::Local) {
        let note = if local.stays_on_standby() {
            "while this node is a standby, its PgBouncer uses that standby, as before. But when the primary has moved away from \
             here, PgBouncer follows it until the last client of that time has disconnected; meanwhile clients that come here to \
             read use the primary too, and a reboot of this node disconnects the writers"
        } else {
            "this PgBouncer will always lead to the primary, also while this node is a standby. So readers that connect here \
             will use the primary. To keep them on this node, write {{local_or_primary.address}} instead of {{.Host}} in the \
             template. Do that only if a load balancer sends all writers to the primary's node. Clients must not reach this \
             PgBouncer through a floating address that moves with the primary: they would hang in a failover. pgcm notices \
             such an address only if you run `init` on the primary while clients use the address"
        };
        notes.push(note.to_owned());
    }
    notes.dedup();
    notes
}
