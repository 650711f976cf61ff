//! Values on their way between machines: from the model to messages, and back.

use pgcm_postgres::{
    lsn::Lsn,
    observer::{
        Session, Slot,
        hot_pages::{HotDatabase, HotFile},
        pending::Pending,
    },
    standby::Standby,
    terminated::{Backend, Terminated},
};

use crate::{
    model::{
        Check, Component, Connections, Costs, Finding, Inventory, Login, ReportedFailure, Route,
        Severity, Verdict,
    },
    rpc::pb::{self, component::Verdict as Told},
};

/// Converts each of `values`.
pub fn all<T, U: From<T>>(values: Vec<T>) -> Vec<U> {
    values.into_iter().map(U::from).collect()
}

/// Conversions in both directions for values whose fields have the same names and types.
///
/// A field with another type in the message comes after a semicolon, with its conversion in each direction.
macro_rules! alike {
    ($value:ident, $message:ident: $($field:ident),* $(; $other:ident { sent: $sent:expr, received: $received:expr, })?) => {
        impl From<$value> for pb::$message {
            fn from($value { $($field,)* $($other)? }: $value) -> Self {
                Self { $($field,)* $($other: $sent)? }
            }
        }

        impl From<pb::$message> for $value {
            fn from(pb::$message { $($field,)* $($other)? }: pb::$message) -> Self {
                Self { $($field,)* $($other: $received)? }
            }
        }
    };
}

alike!(Pending, Pending: started_unix_ms, settings, lowered, raised, errors);
alike!(Login, Login: user, database);
alike!(Route, Route: host, port, databases, more_databases);
alike!(Costs, Costs: pools, dirty_bytes_per_second, buffer_bytes, idle_ms, idle_reason, databases);
alike!(HotFile, HotFile: tablespace, node, fork, ranges);
alike!(HotDatabase, HotDatabase: oid; files {
    sent: all(files),
    received: all(files),
});
alike!(ReportedFailure, FailedAction: node, action, reason, has_commands);
alike!(Session, Session: pid, user, database, application, state, client, age_ms, transaction_ms, is_backup, is_barred);
alike!(Terminated, Terminated: pid, user, database, application, state, age_ms, client);
alike!(Slot, Slot: name, is_physical, active, receiver, failover, synced; confirmed {
    sent: confirmed.0,
    received: Lsn(confirmed),
});
alike!(Standby, Standby: name, state, sync_state, replay_lag_bytes; address {
    sent: address.map(|address| address.to_string()).unwrap_or_default(),
    received: address.parse().ok(),
});

/// Its gaps are not included: they are findings.
impl From<Inventory> for pb::CheckResponse {
    fn from(its: Inventory) -> Self {
        let logical = its.slots.iter().filter(|slot| !slot.is_physical);
        Self {
            findings: Vec::new(),
            failover_slots: logical.map(|slot| slot.name.clone()).collect(),
            collations: its.collations,
            secrets: its.secrets,
            preloaded_libraries: its.preloaded_libraries,
            extension_files: its.extension_files,
            client_settings: its.client_settings,
            slots: all(its.slots),
            sessions: all(its.sessions),
            connections: its.connections.map(Into::into),
            connection_limit: its.connection_limit,
            costs: Some(its.costs.into()),
        }
    }
}

impl From<pb::CheckResponse> for Inventory {
    fn from(its: pb::CheckResponse) -> Self {
        let mut slots: Vec<Slot> = all(its.slots);
        if slots.is_empty() {
            // An older agent names only the slots that Postgres copies, and judges the others itself.
            let copied =
                |name| Slot { name, failover: Some(true), synced: true, ..Slot::default() };
            slots.extend(its.failover_slots.into_iter().map(copied));
        }
        Self {
            slots,
            sessions: all(its.sessions),
            collations: its.collations,
            secrets: its.secrets,
            preloaded_libraries: its.preloaded_libraries,
            extension_files: its.extension_files,
            client_settings: its.client_settings,
            connections: its.connections.map(Into::into),
            connection_limit: its.connection_limit,
            costs: its.costs.unwrap_or_default().into(),
            gaps: Vec::new(),
        }
    }
}

impl From<Connections> for pb::Connections {
    fn from(its: Connections) -> Self {
        Self {
            servers: all(its.servers),
            client_ports: all(its.client_ports),
            has_rerouted_balancer: its.has_rerouted_balancer,
        }
    }
}

impl From<pb::Connections> for Connections {
    fn from(its: pb::Connections) -> Self {
        let server = |pb::Backend { pid, port }| Some(Backend { pid, port: port.try_into().ok()? });
        let ports = its.client_ports.into_iter().filter_map(|port| port.try_into().ok());
        Self {
            servers: its.servers.into_iter().filter_map(server).collect(),
            client_ports: ports.collect(),
            has_rerouted_balancer: its.has_rerouted_balancer,
        }
    }
}

impl From<Backend> for pb::Backend {
    fn from(Backend { pid, port }: Backend) -> Self {
        Self { pid, port: port.into() }
    }
}

impl From<Finding> for pb::Finding {
    fn from(finding: Finding) -> Self {
        let severity = match finding.severity {
            Severity::Warn => pb::finding::Severity::Warn,
            Severity::Refuse => pb::finding::Severity::Refuse,
        };
        let (check, message) = (finding.check.name().to_owned(), finding.to_string());
        Self { check, severity: severity.into(), message, remedy: finding.remedy }
    }
}

impl From<pb::Finding> for Finding {
    fn from(told: pb::Finding) -> Self {
        let refuses = told.severity() != pb::finding::Severity::Warn;
        let alone = told.message.strip_suffix(&format!("; {}", told.remedy));
        let (message, remedy) = alone.map_or((&*told.message, ""), |it| (it, &told.remedy));
        Check::named(&told.check).refuse_if(refuses, message, remedy)
    }
}

impl From<Component> for pb::Component {
    fn from(Component { name, verdict, message }: Component) -> Self {
        let verdict = match verdict {
            Verdict::Healthy => Told::Healthy,
            Verdict::Degraded => Told::Degraded,
            Verdict::Failed => Told::Failed,
        };
        Self { name, verdict: verdict.into(), message }
    }
}

impl From<pb::Component> for Component {
    fn from(told: pb::Component) -> Self {
        let verdict = match told.verdict() {
            Told::Healthy => Verdict::Healthy,
            Told::Degraded => Verdict::Degraded,
            Told::Failed | Told::Unknown => Verdict::Failed,
        };
        Self { name: told.name, verdict, message: told.message }
    }
}
