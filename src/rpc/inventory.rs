//! An [`Inventory`] on its way from an agent to `pgcm failover`.

use std::time::Duration;

use pgcm_postgres::{
    lsn::Lsn,
    observer::{Session, Slot},
    terminated::Backend,
};
use pgcm_system::span::millis;

use crate::{
    model::inventory::{Connections, Inventory},
    pgbouncer::login::Login,
    rpc::pb,
};

/// Its gaps are not included: they are findings.
impl From<Inventory> for pb::CheckResponse {
    fn from(all: Inventory) -> Self {
        let logical = all.slots.iter().filter(|slot| !slot.is_physical);
        Self {
            findings: Vec::new(),
            failover_slots: logical.map(|slot| slot.name.clone()).collect(),
            collations: all.collations,
            secrets: all.secrets,
            preloaded_libraries: all.preloaded_libraries,
            client_settings: all.client_settings,
            slots: all.slots.into_iter().map(Into::into).collect(),
            sessions: all.sessions.into_iter().map(Into::into).collect(),
            connections: all.connections.map(Into::into),
        }
    }
}

impl From<pb::CheckResponse> for Inventory {
    fn from(all: pb::CheckResponse) -> Self {
        let mut slots: Vec<Slot> = all.slots.into_iter().map(Into::into).collect();
        if slots.is_empty() {
            // An older agent names only the slots that Postgres copies, and judges the others itself.
            let copied =
                |name| Slot { name, failover: Some(true), synced: true, ..Slot::default() };
            slots.extend(all.failover_slots.into_iter().map(copied));
        }
        Self {
            slots,
            sessions: all.sessions.into_iter().map(Into::into).collect(),
            collations: all.collations,
            secrets: all.secrets,
            preloaded_libraries: all.preloaded_libraries,
            client_settings: all.client_settings,
            connections: all.connections.map(Into::into),
            gaps: Vec::new(),
        }
    }
}

impl From<Slot> for pb::Slot {
    fn from(slot: Slot) -> Self {
        let Slot { name, is_physical, active, receiver, failover, synced, confirmed } = slot;
        Self { name, is_physical, active, receiver, failover, synced, confirmed: confirmed.0 }
    }
}

impl From<pb::Slot> for Slot {
    fn from(slot: pb::Slot) -> Self {
        let pb::Slot { name, is_physical, active, receiver, failover, synced, confirmed } = slot;
        Self { name, is_physical, active, receiver, failover, synced, confirmed: Lsn(confirmed) }
    }
}

impl From<Session> for pb::Session {
    fn from(one: Session) -> Self {
        let (age_ms, transaction_ms) = (millis(one.age), one.transaction.map(millis));
        let Session {
            pid, user, database, application, state, client, is_backup, is_barred, ..
        } = one;
        Self {
            pid,
            user,
            database,
            application,
            state,
            client,
            age_ms,
            transaction_ms,
            is_backup,
            is_barred,
        }
    }
}

impl From<pb::Session> for Session {
    fn from(one: pb::Session) -> Self {
        let age = Duration::from_millis(one.age_ms);
        let transaction = one.transaction_ms.map(Duration::from_millis);
        let pb::Session {
            pid,
            user,
            database,
            application,
            state,
            client,
            is_backup,
            is_barred,
            ..
        } = one;
        Self {
            pid,
            user,
            database,
            application,
            state,
            client,
            age,
            transaction,
            is_backup,
            is_barred,
        }
    }
}

impl From<Login> for pb::Login {
    fn from(Login { database, user }: Login) -> Self {
        Self { user, database }
    }
}

impl From<pb::Login> for Login {
    fn from(pb::Login { user, database }: pb::Login) -> Self {
        Self { database, user }
    }
}

impl From<Connections> for pb::Connections {
    fn from(all: Connections) -> Self {
        let server = |Backend { pid, port }| pb::Backend { pid, port: port.into() };
        Self {
            servers: all.servers.into_iter().map(server).collect(),
            client_ports: all.client_ports.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<pb::Connections> for Connections {
    fn from(all: pb::Connections) -> Self {
        let server = |pb::Backend { pid, port }| Some(Backend { pid, port: port.try_into().ok()? });
        let ports = all.client_ports.into_iter().filter_map(|port| port.try_into().ok());
        Self {
            servers: all.servers.into_iter().filter_map(server).collect(),
            client_ports: ports.collect(),
        }
    }
}
