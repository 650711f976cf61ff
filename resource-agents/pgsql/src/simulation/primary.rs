//! The regular work of a primary: its monitor makes a plan, and carries it out step by step.

use pgcm_postgres::lsn::Lsn;

use crate::{
    cib::{
        Cib,
        claim::{DataStatus, Score, Status},
        durability::Proof,
    },
    postgres::{quorum::SyncName, row::Row},
    replication::{
        step::{Step, View},
        sync_plan::plan,
    },
    simulation::{
        network::{NODES, names},
        task::{
            DONE, Outcome, Purpose, Task, data_status, done_if, index, permanent, score, status,
            transient,
        },
        world::{Missing, World},
    },
};

impl World {
    pub(super) fn monitor_primary(&mut self, node: usize, cib: &Cib) -> Outcome {
        let (own, names) = (NODES[node], names());
        let [mut tasks, last] = match self.standing(node, cib) {
            Ok(tasks) => tasks,
            Err(yields) => return yields,
        };
        if cib.primary_instead_of(own, names).is_some() {
            return DONE;
        }
        for other in cib.nodes.values() {
            if other.name != own && other.status(names) == Some(Status::Primary) {
                tasks.push(status(index(&other.name), Status::Alone));
            }
            if other.transient.contains_key(&names.shutdown_lsn) {
                tasks.push(transient(index(&other.name), &names.shutdown_lsn, None));
            }
        }
        let steps = self.plan(node, cib);
        if steps.iter().any(Step::needs_quorum) {
            tasks.push(Task::RequireQuorum);
        }
        for step in steps {
            if step.changes_waiting() {
                let secure = Task::Secure(Purpose::Step(step.clone()), Proof::default());
                tasks.extend([secure, Task::RequireQuorum]);
            }
            tasks.push(Task::Step(step));
        }
        tasks.extend(last);
        Outcome::Then(tasks)
    }

    pub(super) fn plan(&self, node: usize, cib: &Cib) -> Vec<Step> {
        let steps = plan(self.view(node, cib, &self.rows(node)));
        match steps.iter().find(|step| step.changes_waiting()) {
            Some(waits) if self.missing == Some(Missing::Revocation) => vec![waits.clone()],
            _ => steps,
        }
    }

    pub(super) fn view<'a>(&'a self, node: usize, cib: &'a Cib, rows: &'a [Row]) -> View<'a> {
        View {
            own: NODES[node],
            cib,
            names: names(),
            mode: self.rules.mode,
            quorum_standbys: self.rules.quorum_standbys,
            strict: self.rules.strict,
            timeline: Some(self.servers[node].wal.timeline()),
            waits_for: Some(self.servers[node].setting()),
            rows,
        }
    }

    /// The standbys of a server, as `pg_stat_replication` shows them.
    pub(super) fn rows(&self, node: usize) -> Vec<Row> {
        let row = |other: usize| {
            let standby = &self.servers[other];
            let flushed = standby.confirmed.filter(|_| standby.upstream == Some(node))?;
            let name = NODES[other].to_owned();
            let flushed = Lsn(flushed as u64);
            Some(Row {
                name,
                address: None,
                streaming: true,
                is_sync: true,
                flushed,
                connected: std::time::Duration::MAX,
                replays_late: std::time::Duration::ZERO,
            })
        };
        (0..3).filter_map(row).collect()
    }

    pub(super) fn step(&mut self, node: usize, cib: &Cib, step: &Step) -> Outcome {
        match step {
            Step::Score { node, score: value } => Outcome::Then(vec![score(index(node), *value)]),
            Step::Status { node, status: value } => {
                Outcome::Then(vec![status(index(node), *value)])
            }
            Step::DataStatus(values) => {
                let write = |(node, value): &(String, DataStatus)| data_status(index(node), *value);
                Outcome::Then(values.iter().map(write).collect())
            }
            Step::Claim(claim) => {
                let value = claim.as_ref().map(ToString::to_string);
                Outcome::Then(vec![permanent(node, &names().quorum, value)])
            }
            Step::ConfirmUnpromotable(nodes) => {
                let score = |name: &String| cib.node(name).and_then(|node| node.score(names()));
                let may = |name| score(name).is_some_and(Score::allows_promotion);
                if nodes.iter().any(may) { Outcome::Waits } else { DONE }
            }
            Step::WaitFor(name) => {
                let server = &mut self.servers[node];
                if std::mem::take(&mut server.is_overridden) {
                    server.waits_for = vec![SyncName::None];
                }
                server.waits_for.push(name.clone());
                DONE
            }
            Step::AwaitSync(name) => self.await_flushed(node, 1, [name]),
            Step::AwaitQuorum(quorum) => {
                self.await_flushed(node, quorum.needed(), quorum.members())
            }
        }
    }

    /// Waits until all processes of the server use the last setting, and enough standbys have everything.
    fn await_flushed<'a>(
        &mut self,
        node: usize,
        needed: usize,
        members: impl IntoIterator<Item = &'a String>,
    ) -> Outcome {
        let server = &mut self.servers[node];
        server.waits_for.drain(..server.waits_for.len() - 1);
        let end = Lsn(server.wal.end() as u64);
        let rows = self.rows(node);
        let has_all =
            |name: &&String| rows.iter().any(|row| row.name == **name && row.flushed >= end);
        done_if(members.into_iter().filter(has_all).count() >= needed)
    }
}
