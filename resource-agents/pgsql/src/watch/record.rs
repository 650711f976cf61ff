//! What the agent last saw of its node, and whether anything happened since then that it did not watch. No IO.

use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
};

use crate::{
    cib::{Cib, Names, Node, claim::DataStatus},
    postgres::{branch::word, quorum::SyncName},
};

/// Maintenance mode changes the configuration twice: at its begin and at its end.
const ON_AND_OFF: usize = 2;

/// How the names of the agents' permanent attributes end.
const CLAIM_ENDINGS: [&str; 3] = ["-data-status", "-quorum", "-unwatched"];

/// Why the claims may not be true any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Doubt {
    Maintenance,
    Started,
    Promoted,
    Reconfigured,
    Copied,
    /// A primary has compared its WAL with the other nodes, but its standbys may still lack commits.
    Unproven,
}

impl Doubt {
    const ALL: [Self; 6] = [
        Self::Maintenance,
        Self::Started,
        Self::Promoted,
        Self::Reconfigured,
        Self::Copied,
        Self::Unproven,
    ];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Maintenance => "maintenance",
            Self::Started => "started",
            Self::Promoted => "promoted",
            Self::Reconfigured => "reconfigured",
            Self::Copied => "copied",
            Self::Unproven => "unproven",
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|doubt| doubt.as_str() == text)
    }

    /// What happened to a node, after its name.
    pub(crate) fn words(self) -> &'static str {
        match self {
            Self::Maintenance => "was in maintenance or unmanaged",
            Self::Started => "was started by hand",
            Self::Promoted => "was made a primary by hand",
            Self::Reconfigured => "got other synchronous standbys by hand",
            Self::Copied => "got a copy of the data by hand",
            Self::Unproven => "has not seen its standbys in sync since it was last unwatched",
        }
    }
}

/// What the files of a server show, also after it has stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Traces {
    /// Differs for each start of the server.
    pub(crate) run: u64,
    /// Whether the last start had the agent's options.
    pub(crate) has_our_options: bool,
    /// Whether the server accepts writes, or did so when it ended.
    pub(crate) is_primary: bool,
    pub(crate) has_standby_signal: bool,
    pub(crate) timeline: u32,
    /// The standbys that commits wait for, according to the agent's own file.
    pub(crate) waits_for: SyncName,
    /// Whether `ALTER SYSTEM` names others.
    pub(crate) is_overridden: bool,
}

/// The version of the CIB's configuration, and the agents' part of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Configuration {
    /// The number of changes, without the steps of `admin_epoch`.
    changes: u32,
    /// A hash of this node's data status, and of the last primary's name.
    roles: u64,
    /// A hash of each claim, of each target of a move, and of the mark.
    claims: Vec<u64>,
}

impl Configuration {
    pub(crate) fn of(cib: &Cib, own: &str, names: &Names) -> Self {
        let claims = cib.written_claims(names);
        let is_role = |(node, name, value): &&(&str, &str, &str)| {
            *name == names.data_status && (*node == own || *value == DataStatus::Latest.as_str())
        };
        // The agents of another clone, as in a major upgrade, change the configuration too.
        let foreign = cib.nodes.values().flat_map(|node| {
            let is_foreign = |name: &String| {
                let is_own = claims.iter().any(|(_, own, _)| own == name);
                !is_own && CLAIM_ENDINGS.iter().any(|it| name.ends_with(it))
            };
            let found = node.permanent.iter().filter(move |(name, _)| is_foreign(name));
            found.map(|claim| hash(&(&node.name, claim)))
        });
        // So does the constraint of a planned failover.
        let targets = cib.nodes.values().filter(|node| !node.target_of.is_empty());
        let foreign = foreign.chain(targets.map(|node| hash(&(&node.name, &node.target_of))));
        Self {
            changes: cib.epoch.wrapping_sub(cib.admin_epoch),
            roles: hash(&claims.iter().filter(is_role).collect::<Vec<_>>()),
            claims: claims.iter().map(hash).chain(foreign).chain([hash(&cib.mark)]).collect(),
        }
    }

    /// Whether maintenance mode may have begun and ended since: there are changes that no agent has made. Other roles
    /// show that a primary was watched meanwhile.
    fn allows_maintenance(&self, now: &Self) -> bool {
        let lacks = |one: &Self, other: &Self| {
            one.claims.iter().filter(|claim| !other.claims.contains(claim)).count()
        };
        let by_agents = lacks(self, now).max(lacks(now, self));
        let changes = usize::try_from(now.changes.wrapping_sub(self.changes).cast_signed());
        self.roles == now.roles && changes.is_ok_and(|changes| changes >= by_agents + ON_AND_OFF)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(':');
        Some(Self {
            changes: parts.next()?.parse().ok()?,
            roles: parts.next()?.parse().ok()?,
            claims: parts.map(|claim| claim.parse().ok()).collect::<Option<_>>()?,
        })
    }
}

/// If another version of the agent computes it differently, one look misses an earlier maintenance.
fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// What the agent saw last. It survives a power loss.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    /// A copy of the data directory has the record of another node.
    pub(crate) node: String,
    /// The last run of the server that the agent has seen.
    pub(crate) run: u64,
    /// The last run in which the agent let it accept writes, and its timeline.
    pub(crate) primary: Option<(u64, u32)>,
    /// `None` after `stop`, because then no monitor is due.
    pub(crate) configuration: Option<Configuration>,
    /// It stays until the claims are proven again.
    pub(crate) doubt: Option<Doubt>,
}

/// What one action sees.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sight<'a> {
    pub(crate) own: &'a str,
    pub(crate) cib: &'a Cib,
    pub(crate) names: &'a Names,
    pub(crate) traces: &'a Traces,
    /// Whether a recurring monitor is overdue. Pacemaker cancels them in maintenance mode.
    pub(crate) missed_monitor: bool,
}

impl Record {
    /// The record after `sight`. Without a `last` one, nothing is known against the claims.
    pub(crate) fn next(last: Option<&Self>, sight: Sight<'_>) -> Self {
        let Sight { own, cib, names, traces, .. } = sight;
        let is_new_cluster = cib.nodes.values().all(|node| node.data_status(names).is_none());
        let may_take_over = |data: DataStatus| data.is_complete() || data == DataStatus::Quorum;
        let doubt = match last {
            _ if is_new_cluster => None,
            // A change by hand says more than maintenance.
            Some(last) if last.node == own => match last.doubt {
                None | Some(Doubt::Maintenance | Doubt::Unproven) => {
                    last.judge(sight).or(last.doubt)
                }
                known => known,
            },
            Some(_) if traces.is_primary => Some(Doubt::Promoted),
            Some(_) if cib.data_status(own, names).is_some_and(may_take_over) => {
                Some(Doubt::Copied)
            }
            _ => None,
        };
        let earlier = last.filter(|last| last.node == own).and_then(|last| last.primary);
        Self {
            node: own.to_owned(),
            run: traces.run,
            primary: traces.is_primary.then_some((traces.run, traces.timeline)).or(earlier),
            configuration: Some(Configuration::of(cib, own, names)),
            doubt,
        }
    }

    /// A crash leaves none of these signs.
    fn judge(&self, sight: Sight<'_>) -> Option<Doubt> {
        let Sight { own, cib, names, traces, missed_monitor } = sight;
        // The control file of a former primary changes a moment after the agent has started it as a standby.
        let is_demoted = traces.has_our_options && traces.has_standby_signal;
        let is_ours =
            |(run, timeline)| run == traces.run || is_demoted && timeline == traces.timeline;
        if traces.is_primary && !self.primary.is_some_and(is_ours) {
            let is_same = self.primary.is_some_and(|(_, timeline)| timeline == traces.timeline);
            return Some(if is_same { Doubt::Started } else { Doubt::Promoted });
        }
        if traces.run != self.run && !traces.has_our_options {
            return Some(Doubt::Started);
        }
        if traces.is_primary && !is_demoted && ignores_claims(sight) {
            return Some(Doubt::Reconfigured);
        }
        let now = Configuration::of(cib, own, names);
        // A node without a claim has been away, and the others know more.
        let has_claim =
            cib.data_status(own, names).is_some_and(|it| it != DataStatus::Disconnected);
        let was_blind = has_claim
            && missed_monitor
            && self.configuration.as_ref().is_some_and(|last| last.allows_maintenance(&now));
        (was_blind || cib.is_unmanaged(own, names)).then_some(Doubt::Maintenance)
    }

    /// Why this node may have acknowledged commits on `timeline` that no claim covers. A standby that nobody has
    /// touched only has what a primary sent to it.
    pub(crate) fn doubt_of_commits(&self, timeline: u32) -> Option<Doubt> {
        let wrote = self.primary.is_some_and(|(_, own)| own == timeline);
        self.doubt.filter(|doubt| *doubt != Doubt::Maintenance || wrote)
    }

    /// Reads the text that `Display` wrote.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let pair = |name| {
            let (first, second) = word(text, name)?.split_once(':')?;
            first.parse::<u64>().ok().zip(second.parse::<u32>().ok())
        };
        Some(Self {
            node: word(text, "node")?.to_owned(),
            run: word(text, "run")?.parse().ok()?,
            primary: pair("primary"),
            configuration: word(text, "cib").and_then(Configuration::parse),
            doubt: word(text, "doubt").and_then(Doubt::parse),
        })
    }
}

/// Whether the commits of this primary do not wait for the standbys that have claims.
fn ignores_claims(Sight { own, cib, names, traces, .. }: Sight<'_>) -> bool {
    let is_forgotten = |node: &Node| {
        node.data_status(names) == Some(DataStatus::Sync)
            && !node.has_early_claim(names)
            && traces.waits_for != SyncName::Block
            && !traces.waits_for.names(&node.name)
    };
    let has_quorum_claim = cib.node(own).is_some_and(|own| own.quorum_claim(names).is_some());
    traces.is_overridden
        || cib.data_status(own, names) == Some(DataStatus::Latest)
            && (cib.others(own).any(is_forgotten)
                || has_quorum_claim && traces.waits_for == SyncName::None)
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# What ocf:pgcm:pgsql last saw here.\nnode={}\nrun={}", self.node, self.run)?;
        if let Some((run, timeline)) = self.primary {
            writeln!(f, "primary={run}:{timeline}")?;
        }
        if let Some(Configuration { changes, roles, claims }) = &self.configuration {
            let claims: Vec<_> = claims.iter().map(u64::to_string).collect();
            writeln!(f, "cib={changes}:{roles}:{}", claims.join(":"))?;
        }
        self.doubt.map_or(Ok(()), |doubt| writeln!(f, "doubt={}", doubt.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cib::tests::{cib, node};

    /// Lets `change` happen after a look at the primary pg01, and returns the doubt of the next look.
    fn after(change: impl FnOnce(&mut Traces, &mut Cib), missed_monitor: bool) -> Option<Doubt> {
        let names = &Names::of("Postgresql");
        let mut cib =
            cib(vec![node("pg01", &[], Some("LATEST")), node("pg02", &[], Some("STREAMING|SYNC"))]);
        let mut traces = Traces {
            run: 1,
            has_our_options: true,
            is_primary: true,
            has_standby_signal: false,
            timeline: 3,
            waits_for: SyncName::Node("pg02".to_owned()),
            is_overridden: false,
        };
        let look = |last: Option<&Record>, cib: &Cib, traces: &Traces| {
            Record::next(last, Sight { own: "pg01", cib, names, traces, missed_monitor })
        };
        let (first, before) = (look(None, &cib, &traces), (cib.clone(), traces.clone()));
        change(&mut traces, &mut cib);
        let second = look(Some(&first), &cib, &traces);
        assert_eq!(Record::parse(&second.to_string()).as_ref(), Some(&second));
        if second.doubt.is_some() {
            assert_eq!(look(Some(&second), &before.0, &before.1).doubt, second.doubt, "it stays");
        }
        second.doubt
    }

    #[test]
    fn a_crash_and_the_agents_own_work_cause_no_doubt() {
        assert_eq!(after(|_, _| {}, true), None);
        assert_eq!(after(|_, cib| cib.epoch += 1, true), None, "a request to move");
        assert_eq!(after(|_, cib| cib.epoch += 5, false), None, "monitors ran all the time");
        let replaced = |_: &mut Traces, cib: &mut Cib| {
            cib.epoch += 5;
            cib.nodes.insert("pg01".to_owned(), node("pg01", &[], Some("DISCONNECT")));
        };
        assert_eq!(after(replaced, true), None);
        let revoked = |_: &mut Traces, cib: &mut Cib| {
            (cib.epoch, cib.admin_epoch, cib.mark) = (5, 2, Some("new".to_owned()));
            cib.nodes.insert("pg02".to_owned(), node("pg02", &[], Some("DISCONNECT")));
        };
        assert_eq!(after(revoked, true), None);
        let other_clone = |_: &mut Traces, cib: &mut Cib| {
            for node in cib.nodes.values_mut() {
                node.permanent.insert("Other-data-status".to_owned(), "DISCONNECT".to_owned());
                cib.epoch += 1;
            }
        };
        assert_eq!(after(other_clone, true), None);
        let moving = |_: &mut Traces, cib: &mut Cib| {
            cib.epoch += 2;
            cib.nodes
                .values_mut()
                .take(1)
                .for_each(|it| _ = it.target_of.insert("Postgresql".to_owned()));
        };
        assert_eq!(after(moving, true), None, "a request to move, and one other change");
        let demoted = |traces: &mut Traces, _: &mut Cib| {
            (traces.run, traces.has_standby_signal, traces.waits_for) = (2, true, SyncName::None);
        };
        assert_eq!(after(demoted, true), None);
    }

    #[test]
    fn a_copy_that_was_promoted_is_doubted_whatever_its_claim() {
        let (names, own) = (&Names::of("Postgresql"), "pg03");
        let cib = &cib(vec![node("pg01", &[], Some("LATEST")), node(own, &[], Some("DISCONNECT"))]);
        let copied = Record {
            node: "pg01".to_owned(),
            run: 1,
            primary: Some((1, 3)),
            configuration: None,
            doubt: None,
        };
        for (is_primary, doubt) in [(true, Some(Doubt::Promoted)), (false, None)] {
            let traces = &Traces {
                run: 2,
                has_our_options: false,
                is_primary,
                has_standby_signal: !is_primary,
                timeline: 4,
                waits_for: SyncName::None,
                is_overridden: false,
            };
            let sight = Sight { own, cib, names, traces, missed_monitor: false };
            assert_eq!(Record::next(Some(&copied), sight).doubt, doubt);
        }
    }

    #[test]
    fn each_change_by_hand_and_each_kind_of_maintenance_causes_one() {
        type Change = fn(&mut Traces, &mut Cib);
        let changes: [(Change, Doubt); 7] = [
            (|_, cib| cib.epoch += 2, Doubt::Maintenance),
            (|_, cib| _ = cib.unmanaged.insert("Postgresql".to_owned()), Doubt::Maintenance),
            (|it, _| it.run = 2, Doubt::Started),
            (
                |it, _| (it.run, it.is_primary, it.has_our_options) = (2, false, false),
                Doubt::Started,
            ),
            (|it, _| (it.run, it.timeline) = (2, 4), Doubt::Promoted),
            (|it, _| it.is_overridden = true, Doubt::Reconfigured),
            (|it, _| it.waits_for = SyncName::None, Doubt::Reconfigured),
        ];
        for (at, (change, doubt)) in changes.into_iter().enumerate() {
            assert_eq!(after(change, true), Some(doubt), "change {at}");
        }
    }
}
