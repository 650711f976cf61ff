//! How the agent makes claims durable, and how a promotion changes them.

use std::rc::Rc;

use crate::{
    cib::{
        Cib,
        claim::DataStatus,
        durability::{Proof, Raise, agreement},
        mark::Mark,
    },
    postgres::quorum::SyncName,
    promotion::eligibility::{is_sole_claimant, revocation},
    simulation::{
        network::{Message, NODES, names},
        task::{DONE, Outcome, Purpose, Task, data_status, done_if, index, permanent},
        world::{Missing, World},
    },
};

impl World {
    /// The CIB of node `of`, as the agent on node `reader` reads it.
    pub(super) fn read_cib(&self, reader: usize, of: usize) -> Rc<Cib> {
        let mut cib = self.network.machines[of].cib.clone();
        if cib.nodes[NODES[reader]].has_early_claim(names()) {
            let newest = || self.servers[reader].wal.newest();
            Rc::make_mut(&mut cib).hide_early_claim(NODES[reader], names(), newest);
        }
        cib
    }

    /// One round of `Attributes::secure_claims`.
    pub(super) fn secure(
        &mut self,
        node: usize,
        cib: &Cib,
        purpose: &Purpose,
        mut proof: Proof,
    ) -> Outcome {
        let is_skipped = match purpose {
            Purpose::Step(_) => self.missing == Some(Missing::Confirmation),
            Purpose::OwnClaim { is_new, .. } => !is_new && self.is_missing(Missing::LastLook),
            Purpose::Promotion(_) if self.is_missing(Missing::LastLook) => return DONE,
            Purpose::Promotion(_) => false,
        };
        if is_skipped {
            return self.rely_on(node, cib, purpose);
        }
        let theirs = self.cibs_of_others(node, cib);
        let agreed = agreement(cib, NODES[node], names(), &theirs).ok();
        let agreed = agreed.filter(|agreed| !agreed.needs_quorum || self.network.has_quorum(node));
        let Some(agreed) = agreed else {
            // Only a promotion asks again, until its time is over.
            let gives_up = matches!(purpose, Purpose::Step(_)) || self.one_in(4);
            return if gives_up { Outcome::Failed } else { Outcome::Waits };
        };
        match proof.next(cib, names(), agreed) {
            Some(Raise { mark, is_first, epoch }) if !self.is_missing(Missing::Precedence) => {
                let needs = (self.missing != Some(Missing::Condition)).then_some(mark);
                let writes = is_first.then_some(Message::Mark(mark)).into_iter();
                let writes = writes.chain([Message::AdminEpoch(epoch, needs)]).map(Task::Write);
                Outcome::Then(writes.chain([Task::Secure(purpose.clone(), proof)]).collect())
            }
            _ => self.rely_on(node, cib, purpose),
        }
    }

    fn cibs_of_others(&mut self, node: usize, cib: &Cib) -> Vec<Cib> {
        let mut theirs = Vec::new();
        for other in cib.witnesses(NODES[node]).map(|other| index(&other.name)) {
            // Some answers come too late.
            if self.network.is_joined(node, other) && !self.one_in(16) {
                // The question arrives after the changes that were sent before it.
                while self.network.deliver(other) {}
                theirs.push(Cib::clone(&self.read_cib(node, other)));
            }
        }
        theirs
    }

    /// As `takeover::prepare`.
    pub(super) fn prepare_takeover(&mut self, node: usize, cib: &Cib) {
        let mark = Some(Mark::of(cib, names()));
        if revocation(cib, NODES[node], names()).claims_latest || self.agreed[node] == mark {
            return;
        }
        let theirs = self.cibs_of_others(node, cib);
        if agreement(cib, NODES[node], names(), &theirs).is_ok_and(|it| it.is_unanimous) {
            self.agreed[node] = mark;
        }
    }

    /// Continues if the claims of `cib` are those that the action needs.
    fn rely_on(&self, node: usize, cib: &Cib, purpose: &Purpose) -> Outcome {
        match purpose {
            Purpose::Step(step) => done_if(step.is_next(&self.plan(node, cib))),
            Purpose::OwnClaim { early, .. } => self.end_other_claims(node, cib, *early),
            Purpose::Promotion(second) => {
                let (second, next) = (second.map(|it| NODES[it]), self.next_timeline(node));
                done_if(is_sole_claimant(cib, NODES[node], names(), second, next))
            }
        }
    }

    /// Claims the newest data if necessary, and chooses the standby that has everything.
    pub(super) fn take_over(&self, node: usize, cib: &Cib) -> Outcome {
        let server = &self.servers[node];
        let early = match server.setting() {
            SyncName::Node(name) if server.waits_for.len() == 1 && self.has_all(node, name) => {
                Some(index(name))
            }
            _ => None,
        };
        let is_new = revocation(cib, NODES[node], names()).claims_latest;
        if !is_new && self.agreed[node].is_some_and(|mark| mark.lasts(cib, names())) {
            return self.end_other_claims(node, cib, early);
        }
        let own = is_new.then(|| data_status(node, DataStatus::Latest));
        let secure = Task::Secure(Purpose::OwnClaim { is_new, early }, Proof::default());
        Outcome::Then(own.into_iter().chain([secure]).collect())
    }

    /// Ends the claims of the other nodes. Grants one to the standby `early`, from the next timeline on.
    fn end_other_claims(&self, node: usize, cib: &Cib, early: Option<usize>) -> Outcome {
        let ends = revocation(cib, NODES[node], names());
        if ends.claims_latest {
            return Outcome::Failed;
        }
        let lost = ends.data_statuses.iter().map(|lost| index(lost));
        let lost = lost.filter(|lost| Some(*lost) != early);
        let lost = lost.map(|lost| data_status(lost, DataStatus::Disconnected));
        let granted = early.map(|standby| self.claim_next_timeline(node, standby));
        let quorums = ends.quorums.iter().map(|node| permanent(index(node), &names().quorum, None));
        let tasks = lost.chain(granted).chain(quorums);
        Outcome::Then(tasks.chain([Task::AwaitSecondCopy(early)]).collect())
    }

    fn next_timeline(&self, node: usize) -> u32 {
        self.servers[node].wal.newest() + 1
    }

    /// Lets `standby` replace `node` as soon as it follows the timeline that begins with this promotion.
    fn claim_next_timeline(&self, node: usize, standby: usize) -> Task {
        let value = DataStatus::Sync.since_timeline(self.next_timeline(node));
        permanent(standby, &names().data_status, Some(value))
    }

    /// Corrects the claim of the second copy, if that was lost or has everything only now.
    pub(super) fn await_second_copy(&mut self, node: usize, early: Option<usize>) -> Outcome {
        let second = self.find_second_copy(node).map(|name| index(&name));
        let correction = match (early, second) {
            (Some(lost), None) => Some(data_status(lost, DataStatus::Disconnected)),
            (None, Some(second)) => Some(self.claim_next_timeline(node, second)),
            _ => None,
        };
        let confirm = Task::Secure(Purpose::Promotion(second), Proof::default());
        Outcome::Then(correction.into_iter().chain([confirm, Task::Promote]).collect())
    }
}
