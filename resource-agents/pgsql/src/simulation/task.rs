//! The parts of an action, and how they end.

use pgcm_postgres::lsn::Position;

use crate::{
    cib::{
        claim::{DataStatus, Score, Status},
        durability::Proof,
    },
    replication::step::Step,
    simulation::network::{Change, Message, NODES, names},
};

/// A part of an action. Everything else can happen between two tasks.
#[derive(Debug, Clone)]
pub(super) enum Task {
    /// Looks at the server, and does what its role needs.
    Monitor,
    RequireQuorum,
    /// Asks the other nodes whether the claims of this node's CIB are durable.
    Secure(Purpose, Proof),
    /// Writes a mark, or `admin_epoch`.
    Write(Message),
    Step(Step),
    /// Sets an attribute. If it is permanent, this node's CIB shows it when the task is done.
    Set(Change),
    Start,
    Announce,
    Stop,
    /// Proves that this node may be promoted.
    Prove,
    TakeOver,
    /// The standby that already has a claim for the new timeline.
    AwaitSecondCopy(Option<usize>),
    Promote,
    ShutDown,
    HandOver(Position),
    AfterCrash,
    Follow,
    /// Starts the server as a standby of no node.
    StartAlone,
    /// Waits until the CIB shows this node's WAL.
    AwaitReport,
    ProveClaims,
    EndDoubt,
    Fail,
}

/// What an action does once the claims are durable.
#[derive(Debug, Clone)]
pub(super) enum Purpose {
    /// A primary changes which standbys commits wait for.
    Step(Step),
    /// A candidate ends the claims of the others. `is_new`: it has just written its own. The standby `early` has all
    /// its WAL.
    OwnClaim { is_new: bool, early: Option<usize> },
    /// A candidate leaves recovery. Its first commits wait for this standby.
    Promotion(Option<usize>),
}

/// How a task ended.
#[derive(Debug)]
pub(super) enum Outcome {
    /// It is done, and these tasks come next.
    Then(Vec<Task>),
    /// It continues later.
    Waits,
    /// It failed, and with it the action.
    Failed,
}

impl Outcome {
    /// The same, but `first` is done before it.
    pub(super) fn after(self, mut first: Vec<Task>) -> Self {
        match self {
            _ if first.is_empty() => return self,
            Self::Then(next) => first.extend(next),
            Self::Failed => first.push(Task::Fail),
            Self::Waits => return self,
        }
        Self::Then(first)
    }
}

pub(super) const DONE: Outcome = Outcome::Then(Vec::new());

pub(super) fn done_if(done: bool) -> Outcome {
    if done { DONE } else { Outcome::Failed }
}

pub(super) fn index(name: &str) -> usize {
    NODES.iter().position(|node| *node == name).expect("a node")
}

pub(super) fn transient(node: usize, name: &str, value: Option<String>) -> Task {
    Task::Set(Change { node, permanent: false, name: name.to_owned(), value })
}

pub(super) fn permanent(node: usize, name: &str, value: Option<String>) -> Task {
    Task::Set(Change { node, permanent: true, name: name.to_owned(), value })
}

pub(super) fn score(node: usize, score: Score) -> Task {
    transient(node, &names().score, Some(score.to_string()))
}

pub(super) fn status(node: usize, status: Status) -> Task {
    transient(node, &names().status, Some(status.name().to_owned()))
}

pub(super) fn data_status(node: usize, status: DataStatus) -> Task {
    permanent(node, &names().data_status, Some(status.name().to_owned()))
}
