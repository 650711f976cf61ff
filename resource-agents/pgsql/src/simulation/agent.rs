//! The resource agent's actions, as tasks that are done one by one while other things happen.
//!
//! All decisions are made by the functions that the agent uses. Only the order in which an action calls them is
//! repeated here.

use pgcm_postgres::lsn::{Lsn, Position};

use crate::{
    cib::{
        Cib,
        claim::{DataStatus, Score, Status},
    },
    parameters::ReplicationMode,
    postgres::quorum::SyncName,
    promotion::{
        eligibility::{
            CandidateScore, OwnFiles, PromotionEligibility, candidate_score, holds_shutdown,
            promotion_eligibility, score_outlived_claim, score_refusal, shutdown_refusal,
            standbys_go_ahead, start_score,
        },
        quorum_election::{Answers, Candidate, Election, Verdict},
    },
    replication::{
        candidate::{candidate, first_sync_name},
        step::Step,
    },
    simulation::{
        network::{NODES, names},
        server::Role,
        task::{DONE, Outcome, Task, data_status, done_if, index, score, status, transient},
        world::World,
    },
    watch::comparison,
};

impl World {
    /// Does the next task of the action on `node`. Returns false if nothing can be done now.
    pub(super) fn act(&mut self, node: usize) -> bool {
        let next = self.actions[node].as_mut().filter(|_| self.network.runs(node));
        let Some(task) = next.and_then(|action| action.tasks.pop_front()) else { return false };
        let outcome = self.carry_out(node, &task);
        if !matches!((&task, &outcome), (Task::Monitor, Outcome::Then(next)) if next.is_empty()) {
            self.note(|| format!("{} {task:?}: {outcome:?}", NODES[node]));
        }
        let action = self.actions[node].as_mut().expect("it runs");
        let waits = matches!(outcome, Outcome::Waits);
        match outcome {
            Outcome::Then(next) => {
                next.into_iter().rev().for_each(|task| action.tasks.push_front(task));
            }
            Outcome::Waits => action.tasks.push_front(task),
            Outcome::Failed => {
                action.failed = true;
                action.tasks.clear();
            }
        }
        if action.tasks.is_empty() {
            self.finish(node);
        }
        !waits
    }

    fn carry_out(&mut self, node: usize, task: &Task) -> Outcome {
        let (own, cib) = (NODES[node], self.read_cib(node, node));
        match task {
            Task::Monitor => match self.servers[node].role {
                Role::Stopped => Outcome::Failed,
                Role::Primary => self.monitor_primary(node, &cib),
                Role::Standby => match self.compare(node, &cib) {
                    (tasks, true) => Outcome::Then(tasks),
                    (tasks, false) => self.monitor_standby(node, &cib).after(tasks),
                },
            },
            Task::Secure(purpose, proof) => self.secure(node, &cib, purpose, proof.clone()),
            Task::Write(message) if self.network.write(node, message) => DONE,
            Task::Write(_) => Outcome::Waits,
            Task::RequireQuorum => done_if(self.network.has_quorum(node)),
            Task::Step(step) => self.step(node, &cib, step),
            Task::Set(change) if self.network.set(node, change) => DONE,
            Task::Set(_) => Outcome::Waits,
            Task::Start => self.start(node, &cib),
            Task::Announce => {
                let files = OwnFiles { standby_signal: true, fresh_backup: false };
                let mut scored = start_score(&cib, own, names(), files);
                if comparison::is_due(&cib, names(), self.doubt(node)) {
                    scored.score = Score::NEVER;
                }
                Outcome::Then(vec![status(node, Status::Alone), score(node, scored.score)])
            }
            Task::Stop => {
                self.stop_server(node);
                self.look(node, &cib);
                self.change_record(node, |record| record.managed_since = None);
                let unscored = transient(node, &names().score, None);
                Outcome::Then(vec![unscored, status(node, Status::Stopped)])
            }
            Task::Prove => self.claim_by_wal(node, &cib).unwrap_or_else(|| self.prove(node, &cib)),
            Task::TakeOver => self.take_over(node, &cib),
            Task::AwaitSecondCopy(early) => self.await_second_copy(node, *early),
            Task::Promote => self.leave_recovery(node),
            Task::ShutDown => self.shut_down(node),
            Task::HandOver(stopped) => {
                self.step_aside(node, &cib).unwrap_or_else(|| self.hand_over(node, &cib, *stopped))
            }
            Task::AfterCrash => {
                self.step_aside(node, &cib).unwrap_or_else(|| self.after_crash(node, &cib))
            }
            Task::Follow => {
                let next = cib.promotable_other_than(own, names());
                self.start_standby(node, next.last().map(|node| index(&node.name)));
                DONE
            }
            Task::StartAlone => {
                self.start_standby(node, None);
                DONE
            }
            Task::AwaitReport if cib.nodes[own].has_report(names()) => DONE,
            Task::AwaitReport => Outcome::Waits,
            Task::ProveClaims => self.prove_claims(node),
            Task::EndDoubt => {
                self.change_record(node, |record| record.doubt = None);
                DONE
            }
            Task::Fail => Outcome::Failed,
        }
    }

    /// What commits wait for while no standby is chosen.
    fn without_standby(&self) -> SyncName {
        self.rules.mode.without_standby(self.rules.strict)
    }

    /// Chooses what a new primary waits for until its first monitor. The server has settled since the last monitor.
    fn expect_promotion(&mut self, node: usize, cib: &Cib) {
        let chosen = first_sync_name(self.view(node, cib, &[]));
        let server = &mut self.servers[node];
        server.waits_for.drain(..server.waits_for.len() - 1);
        if *server.setting() != chosen {
            server.waits_for.push(chosen);
        }
    }

    fn leave_recovery(&mut self, node: usize) -> Outcome {
        if self.servers[node].role != Role::Standby {
            return done_if(self.servers[node].role == Role::Primary);
        }
        self.promote(node);
        let run = (self.servers[node].run, self.servers[node].wal.timeline());
        self.change_record(node, |record| record.primary = Some(run));
        DONE
    }

    pub(super) fn has_all(&self, node: usize, standby: &str) -> bool {
        let end = Lsn(self.servers[node].wal.end() as u64);
        self.rows(node).iter().any(|row| row.name == standby && row.flushed >= end)
    }

    /// Returns the standby that follows this one and has everything, if all processes of the server will wait for it.
    /// Without one, commits wait for what is usual.
    pub(super) fn find_second_copy(&mut self, node: usize) -> Option<String> {
        let server = &self.servers[node];
        let SyncName::Node(name) = server.setting().clone() else { return None };
        let settled = server.waits_for.len() == 1;
        if self.has_all(node, &name) {
            return settled.then_some(name);
        }
        let alone = self.without_standby();
        self.servers[node].waits_for.push(alone);
        None
    }

    fn start_standby(&mut self, node: usize, upstream: Option<usize>) {
        self.servers[node].waits_for = vec![self.without_standby()];
        let server = &mut self.servers[node];
        (server.role, server.upstream, server.candidate) = (Role::Standby, upstream, None);
        (server.run, server.has_our_options, server.has_standby_signal) =
            (server.run + 1, true, true);
        (server.is_overridden, server.is_promoted_by_hand) = (false, false);
    }

    fn monitor_standby(&mut self, node: usize, cib: &Cib) -> Outcome {
        let (own, names) = (NODES[node], names());
        let primary = cib.primary_other_than(own, names);
        self.expect_promotion(node, cib);
        if score_outlived_claim(cib, own, names) {
            return Outcome::Then(vec![score(node, Score::NEVER)]);
        }
        if let Some(primary) = primary {
            let candidate = candidate(cib, primary, names).map(|node| index(&node.name));
            let candidate = candidate.filter(|candidate| *candidate != node);
            let primary = index(&primary.name);
            let server = &mut self.servers[node];
            let upstreams = [Some(primary), server.candidate];
            let stays = server.upstream.is_some() && upstreams.contains(&server.upstream);
            if !stays || server.candidate != candidate || self.one_in(4) {
                let source = &self.servers[primary];
                let answers = self.network.talk(node, primary) && source.role != Role::Stopped;
                if self.servers[node].upstream != Some(primary) {
                    if !answers {
                        return DONE;
                    }
                    if self.servers[node].wal.is_split_from(&source.wal) {
                        return Outcome::Failed;
                    }
                }
                self.servers[node].candidate = candidate;
                self.servers[node].follow(Some(primary));
                return DONE;
            }
            let streams = self.servers[node].confirmed.is_some();
            let known = cib.node(own).and_then(|node| node.status(names));
            if streams && matches!(known, Some(Status::Primary | Status::Stopped) | None) {
                return Outcome::Then(vec![status(node, Status::Alone)]);
            }
            self.prepare_takeover(node, cib);
            let source = &self.servers[primary];
            let answers = self.network.talk(node, primary) && source.role != Role::Stopped;
            return done_if(!answers || self.servers[node].wal.can_follow(&source.wal));
        }
        let known = cib.node(own).and_then(|node| node.data_status(names));
        let lost = known.filter(|known| known.ends_alone());
        let lost = lost.map(|_| data_status(node, DataStatus::Disconnected));
        let received = self.servers[node].wal.position();
        let value = match candidate_score(cib, own, names, received, true) {
            CandidateScore::Keep => None,
            CandidateScore::Correct(value) => Some(value),
            CandidateScore::Ask(election) => self.elect(node, cib, &election).score(),
        };
        let value = value.map(|value| score(node, value));
        Outcome::Then(lost.into_iter().chain(value).collect())
    }

    /// Asks all nodes that can answer now.
    fn elect(&self, node: usize, cib: &Cib, election: &Election) -> Verdict {
        let answer = |other: usize| {
            let known = cib.node(NODES[other]).and_then(|node| node.status(names()));
            let server = &self.servers[other];
            let runs = server.role != Role::Stopped && self.network.talk(node, other);
            let answers = runs && known.is_some_and(|status| status != Status::Stopped);
            answers.then(|| server.wal.position()).ok_or_else(|| "does not answer".to_owned())
        };
        let asked = (0..3).filter(|other| *other != node && election.asks(NODES[*other]));
        let answers: Answers =
            asked.map(|other| (NODES[other].to_owned(), answer(other))).collect();
        let (own, wal) = (NODES[node].to_owned(), &self.servers[node].wal);
        let candidate = Candidate { own, received: wal.position(), newest_timeline: wal.newest() };
        election.judge(&candidate, &answers)
    }

    fn prove(&mut self, node: usize, cib: &Cib) -> Outcome {
        let (own, names) = (NODES[node], names());
        let eligibility = promotion_eligibility(cib, own, names);
        match self.servers[node].role {
            Role::Primary => return done_if(eligibility == PromotionEligibility::Complete),
            Role::Standby if score_refusal(cib, own, names).is_none() => {}
            _ => return Outcome::Failed,
        }
        let received = self.servers[node].wal.position();
        let proven = match eligibility {
            PromotionEligibility::Complete => shutdown_refusal(cib, own, names, received).is_none(),
            PromotionEligibility::Election(election) => match self.elect(node, cib, &election) {
                Verdict::Elected => true,
                Verdict::Behind { leader, .. } => {
                    self.servers[node].follow(Some(index(&leader)));
                    return Outcome::Waits;
                }
                Verdict::TooFewSeen(_) if self.one_in(4) => false,
                Verdict::TooFewSeen(_) => return Outcome::Waits,
            },
            PromotionEligibility::Nothing { .. } | PromotionEligibility::BestEffort => false,
        };
        if proven {
            return DONE;
        }
        // Pacemaker then tries another node.
        Outcome::Then(vec![score(node, Score::NEVER), Task::Fail])
    }

    fn start(&mut self, node: usize, cib: &Cib) -> Outcome {
        if self.servers[node].role != Role::Stopped {
            return DONE;
        }
        let reported = self.announce(node, cib);
        let primary = cib.primary_other_than(NODES[node], names()).map(|node| index(&node.name));
        let primary = primary.filter(|_| reported.is_empty() || self.doubt(node).is_none());
        if let Some(primary) = primary
            && self.network.talk(node, primary)
            && self.servers[primary].role != Role::Stopped
            && (!self.servers[node].wal.can_follow(&self.servers[primary].wal)
                || self.servers[node].wal.is_split_from(&self.servers[primary].wal))
        {
            if !self.may_rewind(node, primary, cib) {
                return Outcome::Failed;
            }
            // `pg_rewind`, or the copy that the agent asks for.
            self.watch.records[node] = None;
            self.servers[node].wal = self.servers[primary].wal.clone();
        }
        self.start_standby(node, primary);
        Outcome::Then(vec![Task::Announce]).after(reported)
    }

    /// A fast shutdown. It waits until the standbys that stream have everything, unless that takes too long.
    fn shut_down(&mut self, node: usize) -> Outcome {
        match self.servers[node].role {
            Role::Standby => return DONE,
            Role::Stopped => return Outcome::Then(vec![Task::AfterCrash]),
            Role::Primary => {}
        }
        let Position { timeline, lsn } = self.servers[node].wal.position();
        self.write_record(node);
        for other in 0..3 {
            if self.servers[other].upstream == Some(node) && !self.one_in(8) {
                self.stream(other, usize::MAX);
            }
        }
        self.stop_server(node);
        Outcome::Then(vec![Task::HandOver(Position { timeline, lsn })])
    }

    fn hand_over(&mut self, node: usize, cib: &Cib, stopped: Position) -> Outcome {
        let names = names();
        if cib.primary_instead_of(NODES[node], names).is_some() {
            return DONE;
        }
        let candidates = cib.promotable_other_than(NODES[node], names);
        let candidates: Vec<usize> = candidates.iter().map(|node| index(&node.name)).collect();
        let holds = |other: &usize| {
            let received = self.servers[*other].wal.position();
            self.network.talk(node, *other) && holds_shutdown(received, stopped)
        };
        if !candidates.is_empty() && candidates.iter().all(holds) {
            return Outcome::Then(vec![Task::Follow]);
        }
        let mut tasks = vec![transient(node, &names.shutdown_lsn, Some(stopped.to_string()))];
        if let [candidate] = candidates[..] {
            tasks.extend([
                score(candidate, Score::NEVER),
                Task::Step(Step::ConfirmUnpromotable(vec![NODES[candidate].to_owned()])),
                data_status(candidate, DataStatus::Disconnected),
                score(node, Score::PRIMARY),
            ]);
        }
        tasks.push(Task::Follow);
        Outcome::Then(tasks)
    }

    fn after_crash(&mut self, node: usize, cib: &Cib) -> Outcome {
        let own = NODES[node];
        if standbys_go_ahead(cib, own, names()) {
            let unpromotable = Step::ConfirmUnpromotable(vec![own.to_owned()]);
            return Outcome::Then(vec![score(node, Score::NEVER), Task::Step(unpromotable)]);
        }
        if cib.primary_other_than(own, names()).is_some() {
            return DONE;
        }
        let counts = self.rules.mode != ReplicationMode::Quorum;
        let stopped = (!counts).then(|| status(node, Status::Stopped));
        Outcome::Then(stopped.into_iter().chain([Task::Follow]).collect())
    }
}
