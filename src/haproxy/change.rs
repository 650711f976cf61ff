//! Writes the changes of [`reroute`] to HAProxy's files, tests them, and reloads it.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use pgcm_system::{
    command::{Call, CommandError, Processes, Run},
    files::{self, FileError, Owner},
    running::{self, Running},
};

use crate::haproxy::{Section, files_of, places, processes, reroute};

const LIMIT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error("HAProxy's files are as before, because `{command}` failed: {reason}")]
    Failed { command: String, reason: String },
    #[error(
        "HAProxy's files are as before, because it is no service of systemd, so pgcm cannot reload it"
    )]
    NoUnit,
    #[error(
        "HAProxy's files are as before, because confd runs here, and would undo a change; stop it while the nodes of the \
         cluster stay the same"
    )]
    Confd,
}

pub(crate) struct Change {
    sections: Vec<Section>,
}

impl Change {
    /// Changes those of the `sections` that are not changed yet.
    pub(crate) fn rerouting(mut sections: Vec<Section>) -> Self {
        sections.retain(|it| !it.is_rerouted);
        Self { sections }
    }

    /// Puts back those of the `sections` that are changed.
    pub(crate) fn restoring(mut sections: Vec<Section>) -> Self {
        sections.retain(|it| it.is_rerouted);
        Self { sections }
    }

    /// What will happen, for people. Empty if nothing will.
    pub(crate) fn steps(&self) -> Vec<String> {
        let step = |Section { file, name, is_rerouted, .. }: &Section| match is_rerouted {
            true => {
                format!("put the section {name} of {} back, and reload HAProxy", file.display())
            }
            false => format!(
                "change the section {name} of {}, and reload HAProxy: new clients still go to the primary's node, but stay \
                 connected when the primary moves",
                file.display()
            ),
        };
        self.sections.iter().map(step).collect()
    }

    /// # Errors
    /// If HAProxy does not take the change. Its files are put back then.
    pub(crate) async fn apply(&self) -> Result<(), ChangeError> {
        let mut texts: BTreeMap<&PathBuf, (String, String)> = BTreeMap::new();
        for section in &self.sections {
            let old = files::read(&section.file)?;
            let (_, new) = texts.entry(&section.file).or_insert((old.clone(), old));
            *new = match section.is_rerouted {
                true => reroute::restored(new, &section.name),
                false => reroute::rerouted(new, section),
            };
        }
        let units = self.units()?;
        // The files may need variables that only HAProxy's unit has. Its reload tests them too.
        let can_test = test(&units).await.is_ok();
        let changed = async {
            texts.iter().try_for_each(|(file, (_, new))| files::replace(file, new, Owner::Kept))?;
            if can_test {
                test(&units).await?;
            }
            for unit in units.keys() {
                run(
                    &format!("systemctl reload {unit}"),
                    Call::new("systemctl", &["reload", unit], LIMIT),
                )
                .await?;
            }
            Ok(())
        };
        let changed = changed.await;
        if changed.is_err() {
            texts.iter().try_for_each(|(file, (old, _))| files::replace(file, old, Owner::Kept))?;
        }
        changed
    }

    /// The services that read the sections, each with one of its processes.
    fn units(&self) -> Result<BTreeMap<String, Running>, ChangeError> {
        if self.sections.iter().any(|it| !it.is_rerouted) && !running::of("confd").is_empty() {
            return Err(ChangeError::Confd);
        }
        let reads =
            |it: &Running| files_of(it).any(|file| self.sections.iter().any(|it| it.file == file));
        processes()
            .into_iter()
            .filter(reads)
            .map(|it| Ok((it.unit().ok_or(ChangeError::NoUnit)?, it)))
            .collect()
    }
}

async fn test(units: &BTreeMap<String, Running>) -> Result<(), ChangeError> {
    for process in units.values() {
        let mut call = Call::new("haproxy", &["-c"], LIMIT);
        call.args
            .extend(places(process).flat_map(|it| ["-f".to_owned(), it.display().to_string()]));
        run("haproxy -c", call).await?;
    }
    Ok(())
}

async fn run(command: &str, call: Call) -> Result<(), ChangeError> {
    let ended = Processes.run(call).await?;
    let alert = ended.stderr.lines().find(|it| it.contains("ALERT"));
    let reason = alert.unwrap_or(ended.last_words()).to_owned();
    ended.success().then_some(()).ok_or(ChangeError::Failed { command: command.to_owned(), reason })
}
