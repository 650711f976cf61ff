//! Answers from other machines. Every string in them is made safe to print on one line before it is used.

use std::borrow::Cow;

use pgcm_system::printable::one_line;

use crate::rpc::pb;

/// An answer to a call. The client accepts only types with this trait, so a new type cannot be forgotten.
pub(super) trait Answer {
    fn texts(&mut self) -> Vec<&mut String>;

    /// Returns the answer without control characters.
    fn printable(mut self) -> Self
    where
        Self: Sized,
    {
        for text in self.texts() {
            if let Cow::Owned(shown) = one_line(text) {
                *text = shown;
            }
        }
        self
    }
}

impl Answer for pb::HealthResponse {
    fn texts(&mut self) -> Vec<&mut String> {
        let of_components =
            self.components.iter_mut().flat_map(|one| [&mut one.name, &mut one.message]);
        let of_failures = self
            .failed_actions
            .iter_mut()
            .flat_map(|one| [&mut one.node, &mut one.action, &mut one.reason]);
        let of_ended = self.terminated.iter_mut().flat_map(of_ended);
        let of_standbys = self
            .standbys
            .iter_mut()
            .flat_map(|one| [&mut one.name, &mut one.address, &mut one.state, &mut one.sync_state]);
        let own = [&mut self.version, &mut self.host, &mut self.kind];
        let lists = of_components.chain(of_failures).chain(of_ended).chain(of_standbys);
        let logins = self.needed_logins.iter_mut().chain(&mut self.barred_logins);
        let of_logins = logins.flat_map(|one| [&mut one.user, &mut one.database]);
        own.into_iter().chain(lists).chain(of_logins).collect()
    }
}

impl Answer for pb::CheckResponse {
    fn texts(&mut self) -> Vec<&mut String> {
        let of_findings = self
            .findings
            .iter_mut()
            .flat_map(|one| [&mut one.check, &mut one.message, &mut one.remedy]);
        let lists = [
            &mut self.failover_slots,
            &mut self.collations,
            &mut self.secrets,
            &mut self.client_settings,
        ];
        let lists = lists.into_iter().flatten().chain(&mut self.preloaded_libraries);
        let of_slots = self.slots.iter_mut().flat_map(|one| [&mut one.name, &mut one.receiver]);
        let of_sessions = self.sessions.iter_mut().flat_map(|one| {
            let pb::Session { user, database, application, state, client, .. } = one;
            [user, database, application, state, client]
        });
        of_findings.chain(lists).chain(of_slots).chain(of_sessions).collect()
    }
}

fn of_ended(ended: &mut pb::Terminated) -> [&mut String; 4] {
    let pb::Terminated { user, database, application, state, pid: _, age_ms: _ } = ended;
    [user, database, application, state]
}

impl Answer for pb::TerminateResponse {
    fn texts(&mut self) -> Vec<&mut String> {
        self.terminated.iter_mut().flat_map(of_ended).collect()
    }
}

impl Answer for pb::PrepareResponse {
    fn texts(&mut self) -> Vec<&mut String> {
        let of_ended = self.terminated.iter_mut().flat_map(of_ended);
        of_ended.chain([&mut self.failure]).collect()
    }
}

impl Answer for pb::MigrateResponse {
    fn texts(&mut self) -> Vec<&mut String> {
        let of_ended = self.terminated.iter_mut().flat_map(of_ended);
        of_ended.chain([&mut self.primary, &mut self.address]).collect()
    }
}

macro_rules! without_text {
    ($($answer:ident),*) => {
        $(impl Answer for pb::$answer {
            fn texts(&mut self) -> Vec<&mut String> {
                Vec::new()
            }
        })*
    };
}

without_text!(
    PauseResponse,
    ResumeResponse,
    FollowResponse,
    BlockersResponse,
    CommitsResponse,
    UnmigrateResponse
);

#[cfg(test)]
mod tests {
    use super::*;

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
            failover_slots: vec![evil()],
            collations: vec![evil()],
            secrets: vec![evil()],
            preloaded_libraries: Some(evil()),
            client_settings: vec![evil()],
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
            terminated: vec![ended.clone()],
            failure: evil(),
        };
        let terminated = vec![ended];
        let ended = pb::TerminateResponse { terminated: terminated.clone() };
        let moved =
            pb::MigrateResponse { primary: evil(), address: evil(), timeline: 1, terminated };
        let answers = (health.printable(), check.printable(), ended.printable(), moved.printable());
        let answers = (answers, prepared.printable());
        // Debug output shows every field, and doubles each backslash.
        let all = format!("{answers:?}");
        assert_eq!(all.matches("all is well").count(), 44, "{all}");
        assert_eq!(all.matches(r"all is well\\n\\u001b[2Jforged\\r\\u202e").count(), 44, "{all}");
    }
}
