//! Answers from other machines. Every string in them is made safe to print on one line before it is used.

use pgcm_system::printable::from_value;
use serde::{Serialize, de::DeserializeOwned};

/// Returns the `answer` without control characters, whichever fields it has.
pub(super) fn printable<T: Serialize + DeserializeOwned>(answer: T) -> serde_json::Result<T> {
    serde_json::to_value(answer).and_then(from_value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::pb;

    #[test]
    fn every_text_of_an_answer_is_made_printable() {
        let evil = || "all is well\n\u{1b}[2Jforged\r\u{202e}".to_owned();
        let health = pb::HealthResponse {
            components: vec![pb::Component { name: evil(), verdict: 0, message: evil() }],
            version: evil(),
            host: evil(),
            kind: evil(),
            failed_actions: vec![pb::FailedAction {
                node: evil(),
                action: evil(),
                reason: evil(),
                has_commands: true,
            }],
            standbys: vec![pb::Standby {
                name: evil(),
                address: evil(),
                state: evil(),
                sync_state: evil(),
                replay_lag_bytes: 1,
            }],
            needed_logins: vec![pb::Login { user: evil(), database: evil() }],
            ..pb::HealthResponse::default()
        };
        let finding = pb::Finding { check: evil(), severity: 0, message: evil(), remedy: evil() };
        let check = pb::CheckResponse {
            findings: vec![finding],
            costs: Some(pb::Costs { idle_reason: evil(), ..pb::Costs::default() }),
            failover_slots: vec![evil()],
            collations: vec![evil()],
            secrets: vec![evil()],
            preloaded_libraries: Some(evil()),
            extension_files: vec![evil()],
            client_settings: vec![evil()],
            connection_limit: 1,
            slots: vec![pb::Slot { name: evil(), receiver: evil(), ..pb::Slot::default() }],
            sessions: vec![pb::Session {
                user: evil(),
                database: evil(),
                application: evil(),
                state: evil(),
                client: evil(),
                ..pb::Session::default()
            }],
            connections: None,
        };
        let ended = pb::Terminated {
            user: evil(),
            database: evil(),
            application: evil(),
            state: evil(),
            ..pb::Terminated::default()
        };
        let prepared = pb::PrepareResponse {
            checkpoint_ms: 0,
            knows_final: true,
            terminated: vec![ended.clone()],
            failure: evil(),
        };
        let terminated = vec![ended];
        let ended = pb::TerminateResponse { terminated: terminated.clone() };
        let moved =
            pb::MigrateResponse { primary: evil(), address: evil(), timeline: 1, terminated };
        let answers = printable((health, check, ended, moved, prepared)).expect("valid");
        // Debug output shows every field, and doubles each backslash.
        let all = format!("{answers:?}");
        assert_eq!(all.matches("all is well").count(), 46, "{all}");
        assert_eq!(all.matches(r"all is well\\n\\u001b[2Jforged\\r\\u202e").count(), 46, "{all}");
    }
}
