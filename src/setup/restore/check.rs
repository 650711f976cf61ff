//! Whether a step of a restore is possible now. No IO.

use std::path::PathBuf;

use crate::manager::restore::{Progress, Stage};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    Stop,
    Start { needs_backup: bool },
    Abort,
    Forget(String),
}

/// What the data directory of this node shows.
#[derive(Debug, Clone, Default)]
pub(super) struct Data {
    pub path: PathBuf,
    pub has_cluster: bool,
    /// It is a base backup, or another cluster than the last published one.
    pub is_restored: bool,
    /// Its Postgres runs, and not for the recovery.
    pub serves: bool,
    /// It is what the first `stop` of this restore has left, and no node has been started since.
    pub is_original: bool,
    /// It is of the cluster that a major upgrade has given up, which supervise never publishes.
    pub is_given_up: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0} is the primary; run `pgcm restore stop` there")]
    OtherPrimary(String),
    #[error("no restore has begun; first run `pgcm restore stop`")]
    NotBegun,
    /// The words of [`Progress::finding`].
    #[error("{0}")]
    OtherStage(String),
    #[error("Postgres still runs on this node; first run `pgcm restore stop` here")]
    Serves,
    #[error("{} has no PG_VERSION that the user of Postgres can read; restore the backup there, as that user", .0.display())]
    NoData(PathBuf),
    #[error(
        "{} is not known to have the newest data, so commits could be lost. Abort works only on the node where this restore began, with its old data directory, and before any node was started. To continue with this data anyway, run `pgcm restore start`", .0.display()
    )]
    OtherData(PathBuf),
    #[error(
        "{} on this node is no restored backup: it has neither backup_label nor recovery.signal. Check that the backup tool has succeeded, and on which node. To make this data the primary's as it is, add --without-backup", .0.display()
    )]
    NoBackup(PathBuf),
    #[error(
        "{} has the cluster that a major upgrade has given up, and pgcm keeps clients away from it. Restore on the nodes and from a backup of the cluster that clients use. If you want this cluster instead, first follow \"Use a cluster that you have given up\" in docs/guides/upgrade.md", .0.display()
    )]
    GivenUp(PathBuf),
    #[error("the restore does not wait for {0}")]
    NotWaiting(String),
}

/// `own` is the name of this node.
pub(super) fn check(
    step: &Step,
    own: &str,
    progress: &Progress,
    data: &Data,
) -> Result<(), Refusal> {
    let other = progress.primary.clone().filter(|it| it != own);
    let needed = if matches!(step, Step::Forget(_)) { Stage::Started } else { Stage::Stopped };
    if *step != Step::Stop && progress.stage() != needed {
        return Err(progress
            .finding()
            .map_or(Refusal::NotBegun, |it| Refusal::OtherStage(it.to_string())));
    }
    match (step, other) {
        (Step::Stop | Step::Start { .. }, Some(other)) => Err(Refusal::OtherPrimary(other)),
        // A `stop` must still be able to stop a Postgres that was started on such a backup.
        (Step::Stop, _) if data.is_given_up && progress.waiting.is_empty() => {
            Err(Refusal::GivenUp(data.path.clone()))
        }
        (Step::Start { .. }, _) if data.is_given_up => Err(Refusal::GivenUp(data.path.clone())),
        (Step::Start { .. }, _) if data.serves => Err(Refusal::Serves),
        (Step::Start { .. }, _) if !data.has_cluster => Err(Refusal::NoData(data.path.clone())),
        (Step::Start { needs_backup: true }, _) if !data.is_restored => {
            Err(Refusal::NoBackup(data.path.clone()))
        }
        (Step::Abort, _) if !data.is_original => Err(Refusal::OtherData(data.path.clone())),
        (Step::Forget(node), _) if !progress.waiting.contains(node) => {
            Err(Refusal::NotWaiting(node.clone()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Step = Step::Start { needs_backup: true };

    #[test]
    fn no_step_makes_a_second_primary_or_brings_old_data_back() {
        let stopped = Data { has_cluster: true, is_original: true, ..Data::default() };
        let serving = Data { serves: true, ..stopped.clone() };
        let restored = Data { is_original: false, is_restored: true, ..stopped.clone() };
        let given_up = Data { is_given_up: true, ..restored.clone() };
        let forget = |node: &str| Step::Forget(node.to_owned());
        for (step, waiting, primary, data, is_allowed) in [
            (Step::Stop, "", "a", &serving, true),
            (Step::Stop, "", "", &Data::default(), true),
            (Step::Stop, "", "b", &serving, false),
            (START, "", "", &restored, false),
            (START, "a b", "", &restored, true),
            (START, "a b", "", &Data::default(), false),
            (START, "a b", "", &stopped, false),
            (Step::Start { needs_backup: false }, "a b", "", &stopped, true),
            (Step::Stop, "", "", &given_up, false),
            (Step::Stop, "a b", "", &given_up, true),
            (START, "a b", "", &given_up, false),
            // A `stop` was interrupted.
            (START, "a b", "b", &restored, false),
            (START, "a b", "a", &serving, false),
            (Step::Abort, "a b", "a", &serving, true),
            // b has been started, and may have new commits.
            (START, "a", "", &stopped, false),
            (Step::Abort, "a", "", &stopped, false),
            (Step::Abort, "a", "b", &stopped, false),
            (Step::Abort, "a b", "", &restored, false),
            (forget("b"), "b", "a", &serving, true),
            (forget("b"), "a b", "", &stopped, false),
            (forget("c"), "b", "a", &serving, false),
        ] {
            let names = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
            let progress = Progress {
                nodes: names("a b"),
                waiting: names(waiting),
                primary: names(primary).pop(),
            };
            let checked = check(&step, "a", &progress, data);
            assert_eq!(checked.is_ok(), is_allowed, "{step:?} {progress:?} {data:?}: {checked:?}");
        }
    }
}
