//! The options of `make faults`, from its environment.

use std::{env, path::PathBuf, str::FromStr, time::Duration};

use crate::{
    docker::cluster::has_patroni,
    plan::{Fault, Manager},
    seed::{Kind, Seed},
};
use pgcm_system::clock;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Sync,
    Quorum,
}

impl Mode {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Quorum => "quorum",
        }
    }
}

#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) rounds: usize,
    /// A single number is the first seed. If there are several, each one is a round.
    pub(crate) seeds: Vec<Seed>,
    pub(crate) manager: Manager,
    pub(crate) mode: Mode,
    pub(crate) kinds: Vec<Kind>,
    /// No round begins after this time.
    pub(crate) length: Option<Duration>,
    /// The campaign must find losses: pgcm was built with a deliberate fault.
    pub(crate) broken: bool,
    /// The cluster has Debian's configuration.
    pub(crate) plain: bool,
    /// Where the results are written.
    pub(crate) directory: PathBuf,
}

impl Options {
    /// # Errors
    /// The invalid variable, and its valid values.
    pub(crate) fn from_environment() -> Result<Self, String> {
        let faults = env::var("FAULTS").unwrap_or_default();
        let mode = match env::var("PGCM_MODE").unwrap_or_default().as_str() {
            "" | "sync" => Mode::Sync,
            "quorum" => Mode::Quorum,
            other => return Err(format!("PGCM_MODE takes sync or quorum, not '{other}'")),
        };
        let length = given::<humantime::Duration>("LENGTH", "a duration such as 30m")?;
        let manager = if has_patroni() { Manager::Patroni } else { Manager::Pacemaker };
        let mut kinds = Kind::named(&faults.split_whitespace().collect::<Vec<_>>(), manager)?;
        // Only a small disk of its own can be filled.
        if faults.is_empty() && env::var_os("PGCM_DISK_MB").is_none() {
            kinds.retain(|kind| *kind != Kind::Plain(Fault::DiskFull));
        }
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/target/faults");
        Ok(Self {
            rounds: given("ROUNDS", "a number")?.unwrap_or(60),
            seeds: seeds()?,
            manager,
            mode,
            kinds,
            length: length.map(Into::into),
            broken: env::var("BROKEN").is_ok_and(|broken| !broken.is_empty()),
            plain: env::var("PGCM_PLAIN").is_ok_and(|plain| !plain.is_empty()),
            directory: PathBuf::from(directory),
        })
    }
}

fn seeds() -> Result<Vec<Seed>, String> {
    let text = env::var("SEED").unwrap_or_default();
    // The time in milliseconds. Its lower half differs for each run.
    let new = u32::try_from(clock::unix_ms() & u64::from(u32::MAX)).unwrap();
    let seeds = text.split_whitespace().map(|word| Seed::read(word, new));
    let seeds = seeds.collect::<Result<Vec<_>, _>>()?;
    Ok(if seeds.is_empty() { vec![Seed::Number(1)] } else { seeds })
}

fn given<T: FromStr>(name: &str, takes: &str) -> Result<Option<T>, String> {
    match env::var(name) {
        Ok(text) if !text.is_empty() => {
            text.parse().map(Some).map_err(|_| format!("{name} takes {takes}, not '{text}'"))
        }
        _ => Ok(None),
    }
}
