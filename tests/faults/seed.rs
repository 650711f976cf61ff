//! Turns a seed into a round, so that every round can be repeated.

use std::{fmt, time::Duration};

use crate::{
    plan::{Fault, Manager, Plan, Strike, Target},
    random::Random,
};

/// The subject of a round. These are the rows of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Plain(Fault),
    DuringSwitchover,
    TwoInARow,
    StaleStandby,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Plain(fault) => fault.name(),
            Self::DuringSwitchover => "during-switchover",
            Self::TwoInARow => "two-in-a-row",
            Self::StaleStandby => "stale-standby",
        }
    }

    /// Every kind, repeated as often as it should come in one pass. Kinds that stand for many different
    /// faults come more than once.
    fn deck(manager: Manager) -> Vec<Self> {
        let plain = Fault::all(manager).iter().copied().map(Self::Plain);
        let many = [Self::DuringSwitchover, Self::TwoInARow];
        let rest = many.into_iter().flat_map(|kind| [kind; 4]).chain([Self::StaleStandby]);
        plain.chain(rest).collect()
    }

    /// Returns the kinds with these names.
    ///
    /// # Errors
    /// The unknown name, and the valid names.
    pub(crate) fn named(names: &[&str], manager: Manager) -> Result<Vec<Self>, String> {
        let known = |name: &&str| Self::deck(manager).iter().any(|kind| kind.name() == *name);
        if let Some(unknown) = names.iter().find(|name| !known(name)) {
            let mut all: Vec<_> = Self::deck(manager).into_iter().map(Self::name).collect();
            all.dedup();
            return Err(format!("there is no fault '{unknown}', but: {}", all.join(" ")));
        }
        let mut kinds = Self::deck(manager);
        kinds.retain(|kind| names.is_empty() || names.contains(&kind.name()));
        Ok(kinds)
    }
}

const fn on_primary(fault: Fault, hold_s: u64) -> Strike {
    Strike { fault, target: Target::Primary, hold: Duration::from_secs(hold_s) }
}

/// Rounds with a name. They never change, even if other faults are added.
const NAMED: [(&str, Plan); 5] = [
    ("primary-stands-still", Plan::One(on_primary(Fault::PauseContainer, 10))),
    ("primary-hears-nothing", Plan::One(on_primary(Fault::DropIncoming, 10))),
    (
        "standby-lags-and-primary-dies",
        Plan::StaleStandby { after: Duration::from_millis(300), hold: Duration::from_secs(13) },
    ),
    (
        "machine-dies-during-a-switchover",
        Plan::DuringSwitchover {
            step: "migrate",
            strike: Strike {
                fault: Fault::KillContainer,
                target: Target::Sync,
                hold: Duration::from_secs(12),
            },
        },
    ),
    (
        "new-primary-dies-at-once",
        Plan::DuringSwitchover {
            step: "follow",
            strike: Strike {
                fault: Fault::KillContainer,
                target: Target::Sync,
                hold: Duration::from_secs(24),
            },
        },
    ),
];

/// Repeats a round: `SEED=…`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Seed {
    Number(u32),
    /// One of [`NAMED`].
    Name(&'static str),
}

impl Seed {
    /// `word` is a number, the name of a round, or `new` for a random number.
    ///
    /// # Errors
    /// The valid values.
    pub(crate) fn read(word: &str, new: u32) -> Result<Self, String> {
        if word == "new" {
            return Ok(Self::Number(new));
        }
        if let Some((name, _)) = NAMED.iter().find(|(name, _)| *name == word) {
            return Ok(Self::Name(name));
        }
        let names = NAMED.map(|(name, _)| name).join(", ");
        let takes = format!("SEED takes numbers below 4294967296, new, {names}; not '{word}'");
        word.parse().map(Self::Number).map_err(|_| takes)
    }

    /// The subject of the round, and its plan.
    pub(crate) fn round(self, manager: Manager) -> (Kind, Plan) {
        match self {
            Self::Number(seed) => round(seed, manager),
            Self::Name(wanted) => {
                let (_, plan) = NAMED.into_iter().find(|(name, _)| *name == wanted).unwrap();
                let kind = match plan {
                    Plan::One(strike) => Kind::Plain(strike.fault),
                    Plan::DuringSwitchover { .. } => Kind::DuringSwitchover,
                    Plan::TwoInARow { .. } => Kind::TwoInARow,
                    Plan::StaleStandby { .. } => Kind::StaleStandby,
                };
                (kind, plan)
            }
        }
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(seed) => write!(f, "{seed}"),
            Self::Name(name) => f.write_str(name),
        }
    }
}

/// The steps of a failover during which a fault strikes.
const STEPS: [&str; 5] = ["prepare", "pause", "migrate", "follow", "resume"];

/// Returns the subject and the plan of the round with this number.
fn round(seed: u32, manager: Manager) -> (Kind, Plan) {
    let mut random = Random::of(u64::from(seed));
    let kind = random.pick(&Kind::deck(manager));
    let faults = Fault::all(manager);
    let plan = match kind {
        Kind::Plain(fault) => Plan::One(Strike::draw(fault, manager, &mut random)),
        Kind::DuringSwitchover => {
            let step = random.pick(&STEPS);
            let fault = random.pick(faults);
            let strike = Strike::draw(fault, manager, &mut random);
            // Patroni cannot take back a new primary that is lost before a standby knows its timeline
            // (docs/limits.md#failures). So that fault comes a step later.
            let loses_the_target = fault.needs_the_ttl() && strike.target != Target::Primary;
            let is_too_early = manager == Manager::Patroni && step == "follow" && loses_the_target;
            Plan::DuringSwitchover { step: if is_too_early { "resume" } else { step }, strike }
        }
        Kind::TwoInARow => {
            let (first, second) = (random.pick(faults), random.pick(faults));
            Plan::TwoInARow {
                first: Strike::draw(first, manager, &mut random),
                pause: random.time(&(0..4_000)),
                second: Strike::draw(second, manager, &mut random),
            }
        }
        Kind::StaleStandby => Plan::StaleStandby {
            after: random.time(&(100..1_000)),
            hold: random.time(&match manager {
                Manager::Pacemaker => 12_000..20_000,
                // The stale standby must get its chance, when the ttl is over.
                Manager::Patroni => 24_000..30_000,
            }),
        },
    };
    (kind, plan)
}

/// Returns the seeds of `count` rounds over `kinds`.
///
/// The first one is `seed` itself if its kind is wanted, so that every round can be repeated alone. No kind
/// is repeated before all have been used.
pub(crate) fn seeds(seed: u32, kinds: &[Kind], count: usize, manager: Manager) -> Vec<u32> {
    let mut random = Random::of(u64::from(seed));
    let mut left = Vec::new();
    let mut seeds = Vec::new();
    let mut candidate = seed;
    while seeds.len() < count {
        if left.is_empty() {
            left = kinds.to_vec();
        }
        let (kind, _) = round(candidate, manager);
        if let Some(position) = left.iter().position(|&wanted| wanted == kind) {
            left.swap_remove(position);
            seeds.push(candidate);
        }
        candidate = u32::try_from(random.next() >> 32).unwrap();
    }
    seeds
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANAGERS: [Manager; 2] = [Manager::Pacemaker, Manager::Patroni];

    #[test]
    fn thirty_rounds_cover_every_fault() {
        for manager in MANAGERS {
            let kinds = Kind::named(&[], manager).unwrap();
            for seed in [1, 2, 99] {
                let seeds = seeds(seed, &kinds, 30, manager).into_iter();
                let had: Vec<_> = seeds.map(|seed| round(seed, manager).0).collect();
                for kind in &kinds {
                    assert!(had.contains(kind), "{} with seed {seed}", kind.name());
                }
            }
        }
    }

    #[test]
    fn a_printed_seed_runs_the_same_round_again() {
        for manager in MANAGERS {
            let all = Kind::named(&[], manager).unwrap();
            for seed in seeds(5, &all, 100, manager) {
                assert_eq!(seeds(seed, &all, 1, manager), [seed]);
                let read = Seed::read(&seed.to_string(), 0).unwrap();
                assert_eq!(read.round(manager), round(seed, manager));
            }
            for (name, plan) in NAMED {
                assert_eq!(Seed::read(name, 0).unwrap().round(manager).1, plan);
            }
        }
        assert_eq!(Seed::read("new", 17), Ok(Seed::Number(17)));
        assert!(Seed::read("old", 17).unwrap_err().contains("primary-hears-nothing"));
    }

    #[test]
    fn no_limit_for_an_outage_is_longer_than_some_minutes_nor_shorter_than_the_fault_needs() {
        for (manager, longest_s) in [(Manager::Pacemaker, 150), (Manager::Patroni, 190)] {
            for seed in 0..2_000 {
                let (kind, plan) = round(seed, manager);
                let limit = plan.outage(manager);
                assert!((5..=longest_s).contains(&limit.as_secs()), "{}: {limit:?}", kind.name());
            }
        }
    }

    #[test]
    fn only_the_faults_that_were_named_come() {
        let names = ["kill-container", "two-in-a-row"];
        for manager in MANAGERS {
            for seed in seeds(1, &Kind::named(&names, manager).unwrap(), 20, manager) {
                assert!(names.contains(&round(seed, manager).0.name()));
            }
        }
        let error = Kind::named(&["kill-everything"], Manager::Pacemaker).unwrap_err();
        assert!(error.contains("kill-everything") && error.contains("kill-postmaster"), "{error}");
    }

    #[test]
    fn a_fault_of_the_other_manager_is_refused() {
        assert!(Kind::named(&["kill-patroni"], Manager::Pacemaker).is_err());
        assert!(Kind::named(&["kill-corosync"], Manager::Patroni).is_err());
    }

    #[test]
    fn stops_and_partitions_outlast_the_token_timeout() {
        for fault in [Fault::StopCorosync, Fault::PauseContainer, Fault::Partition] {
            assert!(fault.holds(Manager::Pacemaker).start > 3_650, "{}", fault.name());
        }
    }

    #[test]
    fn most_stops_and_partitions_outlast_the_ttl() {
        for fault in [Fault::StopPatroni, Fault::PauseContainer, Fault::Partition, Fault::CutEtcd] {
            let holds = fault.holds(Manager::Patroni);
            assert!(holds.start.midpoint(holds.end) > 20_000, "{}", fault.name());
        }
    }
}
