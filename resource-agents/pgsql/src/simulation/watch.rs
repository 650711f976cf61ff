//! How the agent notices work by hand, and how the nodes compare their WAL afterwards.

use pgcm_postgres::lsn::Lsn;

use crate::{
    cib::{
        Cib,
        archive::Version,
        claim::{DataStatus, Score, Status},
    },
    postgres::{
        branch::{Branch, OPEN},
        quorum::SyncName,
    },
    replication::step::Step,
    simulation::{
        network::{NODES, names},
        server::Role,
        task::{Outcome, Task, data_status, index, permanent, score, status, transient},
        world::{Missing, World},
    },
    watch::{
        comparison::{self, Report, Verdict, verdict},
        record::{Doubt, Record, Sight, Traces},
    },
};

#[derive(Debug, Clone, Default)]
pub(super) struct Watch {
    pub(super) records: [Option<Record>; 3],
    /// The last configuration with maintenance mode that each node has on its disk.
    pub(super) maintenance: [Option<Version>; 3],
    /// The nodes that refused to be rewound. Pacemaker does not start them again.
    pub(super) is_barred: [bool; 3],
    /// Whether an agent has reported two branches with commits.
    pub(super) has_diverged: bool,
    pub(super) has_chosen: bool,
    /// Whether the WAL has decided a promotion.
    pub(super) has_decided: bool,
    /// The records that are no commits.
    pub(super) other_records: Vec<u32>,
    /// The record, the node and the cause of each commit that no claim covers.
    pub(super) uncovered: Vec<(u32, usize, &'static str)>,
    /// Such commits of a node that was away while the primary continued. They must only survive.
    pub(super) stranded: Vec<(usize, u32)>,
}

fn mark(node: usize) -> Task {
    permanent(node, &names().unwatched, Some("true".to_owned()))
}

impl World {
    /// As `watch::look`.
    pub(super) fn look(&mut self, node: usize, cib: &Cib) -> Option<Doubt> {
        if self.missing == Some(Missing::Watch) {
            return None;
        }
        let server = &self.servers[node];
        let traces = &Traces {
            run: server.run,
            has_our_options: server.has_our_options,
            is_primary: !server.has_standby_signal,
            has_standby_signal: server.has_standby_signal,
            timeline: server.wal.timeline(),
            waits_for: server.waits_for.last().cloned().unwrap_or_default(),
            is_overridden: server.is_overridden,
        };
        let record = &mut self.watch.records[node];
        let since = record.as_ref().and_then(|record| record.managed_since);
        let was_unmanaged = since.is_some() && self.watch.maintenance[node] > since;
        let sight = Sight { own: NODES[node], cib, names: names(), traces, was_unmanaged };
        record.insert(Record::next(record.as_ref(), sight)).doubt
    }

    pub(super) fn change_record(&mut self, node: usize, edit: impl FnOnce(&mut Record)) {
        if let Some(record) = &mut self.watch.records[node] {
            edit(record);
        }
    }

    pub(super) fn doubt(&self, node: usize) -> Option<Doubt> {
        self.watch.records[node].as_ref()?.doubt
    }

    fn wrote_unwatched(&self, node: usize) -> bool {
        let timeline = self.servers[node].wal.timeline();
        self.watch.records[node].as_ref().is_some_and(|it| it.doubt_of_commits(timeline).is_some())
    }

    fn branch(&self, node: usize) -> Branch {
        let server = &self.servers[node];
        let end = if server.role == Role::Primary { OPEN } else { Lsn(server.wal.end() as u64) };
        Branch::new("1".to_owned(), server.wal.history(), end)
    }

    fn has_commit(&self, node: usize, from: Lsn) -> bool {
        let mut records = self.servers[node].wal.records.iter().zip(0..);
        records.any(|(record, at)| at >= from.0 && !self.watch.other_records.contains(record))
    }

    /// As `report::publish`.
    fn report(&self, node: usize, cib: &Cib) -> (Report, Vec<Task>) {
        let mut branch = self.branch(node);
        let others = comparison::reports(cib, NODES[node], names());
        for fork in branch.forks(others.iter().map(|(_, report)| &report.branch)) {
            branch.searched(fork, self.has_commit(node, fork));
        }
        let resigns = branch.end != OPEN && cib.nodes[NODES[node]].is_called_primary(names());
        let report = Report {
            epoch: cib.epoch,
            doubt: self.doubt(node),
            wrote_unwatched: self.wrote_unwatched(node),
            branch,
        };
        let published = transient(node, &names().wal, Some(report.to_string()));
        let resigned = resigns.then(|| status(node, Status::Alone));
        let marks = report.wrote_unwatched && !cib.nodes[NODES[node]].is_unwatched(names());
        let marked = marks.then(|| mark(node));
        (report, resigned.into_iter().chain(marked).chain([published]).collect())
    }

    /// As `succession::announce`. Empty if nobody waits for the report.
    pub(super) fn announce(&mut self, node: usize, cib: &Cib) -> Vec<Task> {
        let doubt = self.look(node, cib);
        if !comparison::is_due(cib, names(), doubt)
            || comparison::has_trusted_primary(cib, NODES[node], names())
        {
            return Vec::new();
        }
        [self.report(node, cib).1, vec![Task::AwaitReport]].concat()
    }

    /// As `settlement::standing`. Returns the tasks before the monitor's plan and those after it, or what replaces it.
    pub(super) fn standing(&mut self, node: usize, cib: &Cib) -> Result<[Vec<Task>; 2], Outcome> {
        let (own, doubt, branch) = (NODES[node], self.look(node, cib), self.branch(node));
        if comparison::must_yield(cib, own, names(), doubt, &branch) {
            let yields = [self.report(node, cib).1, vec![score(node, Score::NEVER)]];
            return Err(Outcome::Then(yields.concat()));
        }
        self.strand_commits(cib);
        let rows = self.rows(node);
        let streams = |name: &str| rows.iter().any(|row| row.name == name);
        let awaited = comparison::awaited(cib, own, names(), &branch, streams);
        if doubt.is_some_and(|it| it != Doubt::Unproven) && !awaited.is_empty() {
            let unmarked = awaited.iter().filter(|other| comparison::needs_mark(other, names()));
            let marks = unmarked.map(|other| mark(index(&other.name)));
            return Ok([self.report(node, cib).1.into_iter().chain(marks).collect(), Vec::new()]);
        }
        self.change_record(node, |record| record.doubt = doubt.and(Some(Doubt::Unproven)));
        let mut after = Vec::new();
        let marked = cib.nodes.values().filter(|other| other.is_unwatched(names()));
        after.extend(marked.map(|other| permanent(index(&other.name), &names().unwatched, None)));
        let reported = cib.nodes.values().filter(|other| other.has_report(names()));
        after.extend(reported.map(|other| transient(index(&other.name), &names().wal, None)));
        if cib.nodes[own].is_chosen(names()) && cib.others(own).all(|it| streams(&it.name)) {
            after.push(transient(node, &names().chosen, None));
        }
        after.extend(doubt.map(|_| Task::ProveClaims));
        Ok([Vec::new(), after])
    }

    /// A primary does not wait for a node that is offline.
    fn strand_commits(&mut self, cib: &Cib) {
        let is_stranded = |(_, record): &mut (usize, u32)| {
            self.watch.uncovered.iter().any(|(known, author, _)| {
                known == record
                    && Some(*author) != self.primary
                    && !cib.nodes[NODES[*author]].has_server(names())
            })
        };
        if !self.watch.uncovered.is_empty() {
            let stranded: Vec<_> = self.acknowledged.extract_if(.., is_stranded).collect();
            self.watch.stranded.extend(stranded);
        }
    }

    /// As `primary::prove_claims`.
    pub(super) fn prove_claims(&mut self, node: usize) -> Outcome {
        let setting = self.servers[node].setting().clone();
        let wait = match &setting {
            SyncName::Node(name) => Some(Step::AwaitSync(name.clone())),
            SyncName::Quorum(quorum) => Some(Step::AwaitQuorum(quorum.clone())),
            _ => None,
        };
        let steps = [Step::WaitFor(setting)].into_iter().chain(wait).map(Task::Step);
        Outcome::Then(steps.chain([Task::EndDoubt]).collect())
    }

    /// As `standby::is_compared`. Returns its tasks, and whether the monitor does nothing else.
    pub(super) fn compare(&mut self, node: usize, cib: &Cib) -> (Vec<Task>, bool) {
        let (own, doubt) = (NODES[node], self.look(node, cib));
        if !comparison::is_due(cib, names(), doubt) {
            return (Vec::new(), false);
        }
        let (report, mut tasks) = self.report(node, cib);
        let Some(primary) = cib.primary_other_than(own, names()) else {
            let verdict = verdict(cib, own, names(), &report);
            self.watch.has_diverged |= verdict == Verdict::Diverged;
            let wins = matches!(verdict, Verdict::Complete(nodes) if nodes[0] == own);
            tasks.insert(0, status(node, Status::Alone));
            tasks.push(score(node, if wins { Score::PRIMARY } else { Score::NEVER }));
            return (tasks, true);
        };
        let source = index(&primary.name);
        if self.wrote_unwatched(node)
            && !primary.has_report(names())
            && self.servers[node].wal.is_split_from(&self.servers[source].wal)
        {
            return (vec![Task::Fail], true);
        }
        if self.rows(source).iter().any(|row| row.name == own) {
            let data = cib.data_status(own, names());
            let has_claim = matches!(data, Some(DataStatus::Sync | DataStatus::Quorum));
            let is_true = self.servers[source].setting().names(own) && self.has_all(source, own);
            return (Vec::from_iter((!has_claim || is_true).then_some(Task::EndDoubt)), false);
        }
        let Some(theirs) = Report::of(primary, names()) else { return (Vec::new(), false) };
        (tasks, theirs.branch.has_commits_of(&report.branch) != Some(true))
    }

    /// As `succession::claim`. `None` if the claims decide.
    pub(super) fn claim_by_wal(&mut self, node: usize, cib: &Cib) -> Option<Outcome> {
        let (own, role) = (NODES[node], self.servers[node].role);
        let doubt = self.look(node, cib);
        let is_repeated =
            role == Role::Primary && cib.data_status(own, names()) == Some(DataStatus::Latest);
        if role == Role::Stopped || is_repeated || !comparison::is_due(cib, names(), doubt) {
            return None;
        }
        let (report, mut tasks) = self.report(node, cib);
        let verdict = verdict(cib, own, names(), &report);
        let wins = matches!(verdict, Verdict::Complete(nodes) if nodes.iter().any(|it| it == own));
        if role == Role::Primary || !wins {
            tasks.extend([score(node, Score::NEVER), Task::Fail]);
            return Some(Outcome::Then(tasks));
        }
        if cib.nodes[own].is_chosen(names()) {
            self.give_up_others(node);
        }
        self.watch.has_decided = true;
        for (_, other) in comparison::reports(cib, own, names()) {
            self.servers[node].wal.reserve(other.branch.timeline());
        }
        tasks.push(data_status(node, DataStatus::Latest));
        Some(Outcome::Then(tasks))
    }

    /// As `doubted::step_aside`, for a primary that has ended. `None` if the claims decide.
    pub(super) fn step_aside(&mut self, node: usize, cib: &Cib) -> Option<Outcome> {
        if !comparison::is_due(cib, names(), self.look(node, cib)) {
            return None;
        }
        if cib.primary_instead_of(NODES[node], names()).is_some() {
            return Some(Outcome::Then(self.announce(node, cib)));
        }
        let mut tasks = [self.report(node, cib).1, vec![Task::AwaitReport]].concat();
        let scored = cib.nodes.values().filter(|other| other.may_be_promoted(names()));
        tasks.extend(scored.map(|other| score(index(&other.name), Score::NEVER)));
        tasks.push(Task::StartAlone);
        Some(Outcome::Then(tasks))
    }

    /// As `own_commits::refuse_rewind`. Notes a violation if the rewind destroys the last copy of a commit.
    pub(super) fn may_rewind(&mut self, node: usize, primary: usize, cib: &Cib) -> bool {
        if cib.nodes[NODES[primary]].is_chosen(names()) {
            self.give_up_others(primary);
        } else if self.wrote_unwatched(node)
            && self.has_commit(node, self.branch(node).shared(&self.branch(primary)))
        {
            self.watch.is_barred[node] = true;
            return false;
        }
        let is_only_here = |(position, record): &(usize, u32)| {
            let has = |node: usize| self.servers[node].wal.records.get(*position) == Some(record);
            (0..3).all(|other| has(other) == (other == node))
        };
        if self.acknowledged.iter().chain(&self.watch.stranded).any(is_only_here) {
            self.fail(format!("{} is rewound, and every other node lacks a commit", NODES[node]));
        }
        true
    }
}
