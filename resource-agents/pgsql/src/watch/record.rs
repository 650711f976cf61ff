//! What the agent last saw of its node, and whether anything happened since then that it did not watch. No IO.

use std::fmt;

use pgcm_system::named_enum;

use crate::{
    cib::{Cib, Names, Node, archive::Version, claim::DataStatus},
    postgres::{branch::word, quorum::SyncName},
};

named_enum! {
    /// Why the claims may not be true any more.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum Doubt {
        Maintenance = "maintenance",
        Started = "started",
        Promoted = "promoted",
        Reconfigured = "reconfigured",
        Copied = "copied",
        /// A primary has compared its WAL with the other nodes, but its standbys may still lack commits.
        Unproven = "unproven",
    }
}

impl Doubt {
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

/// What the agent saw last. It survives a power loss.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    /// A copy of the data directory has the record of another node.
    pub(crate) node: String,
    /// The last run of the server that the agent has seen.
    pub(crate) run: u64,
    /// The last run in which the agent let it accept writes, and its timeline.
    pub(crate) primary: Option<(u64, u32)>,
    /// No later configuration is known to have left the resource unmanaged. `None` after `stop`, because then no
    /// monitor is due.
    pub(crate) managed_since: Option<Version>,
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
    /// Whether a configuration after [`Record::managed_since`] has left the resource unmanaged.
    pub(crate) was_unmanaged: bool,
}

impl Record {
    /// The record after `sight`. Without a `last` one, nothing is known against the claims.
    pub(crate) fn next(last: Option<&Self>, sight: Sight<'_>) -> Self {
        let Sight { own, cib, names, traces, was_unmanaged } = sight;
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
        let last = last.filter(|last| last.node == own);
        let (earlier, now) = (last.and_then(|last| last.primary), Version::of(cib));
        // It does not follow each change, so that a healthy primary's monitor need not write to the disk.
        let is_managed = !was_unmanaged && !cib.is_unmanaged(own, names);
        let since = last.and_then(|last| last.managed_since).filter(|_| is_managed);
        Self {
            node: own.to_owned(),
            run: traces.run,
            primary: traces.is_primary.then_some((traces.run, traces.timeline)).or(earlier),
            managed_since: Some(since.map_or(now, |since| since.min(now))),
            doubt,
        }
    }

    /// A crash leaves none of these signs.
    fn judge(&self, sight: Sight<'_>) -> Option<Doubt> {
        let Sight { own, cib, names, traces, was_unmanaged } = sight;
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
        // A node without a claim has been away, and the others know more.
        let has_claim =
            cib.data_status(own, names).is_some_and(|it| it != DataStatus::Disconnected);
        (has_claim && was_unmanaged || cib.is_unmanaged(own, names)).then_some(Doubt::Maintenance)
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
            managed_since: word(text, "managed-since").and_then(Version::parse),
            doubt: word(text, "doubt").and_then(Doubt::named),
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
        if let Some(version) = self.managed_since {
            writeln!(f, "managed-since={version}")?;
        }
        self.doubt.map_or(Ok(()), |doubt| writeln!(f, "doubt={}", doubt.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cib::tests::{cib, node};

    /// Lets `change` happen after a look at the primary pg01, and returns the records of that look and the next one.
    fn records(change: impl FnOnce(&mut Traces, &mut Cib), was_unmanaged: bool) -> [Record; 2] {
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
        let look = |last: Option<&Record>, cib: &Cib, traces: &Traces, was_unmanaged| {
            Record::next(last, Sight { own: "pg01", cib, names, traces, was_unmanaged })
        };
        let (first, before) = (look(None, &cib, &traces, false), (cib.clone(), traces.clone()));
        change(&mut traces, &mut cib);
        let second = look(Some(&first), &cib, &traces, was_unmanaged);
        assert_eq!(Record::parse(&second.to_string()).as_ref(), Some(&second));
        if second.doubt.is_some() {
            let third = look(Some(&second), &before.0, &before.1, false);
            assert_eq!(third.doubt, second.doubt, "it stays");
        }
        [first, second]
    }

    fn after(change: impl FnOnce(&mut Traces, &mut Cib), was_unmanaged: bool) -> Option<Doubt> {
        records(change, was_unmanaged)[1].doubt
    }

    #[test]
    fn only_maintenance_changes_the_version_in_the_record() {
        let [first, second] = records(|_, cib| (cib.epoch, cib.admin_epoch) = (5, 2), false);
        assert_eq!(first, second);
        let [_, second] = records(|_, cib| (cib.epoch, cib.admin_epoch) = (5, 2), true);
        assert_eq!(second.managed_since, Version::parse("2.5"));
        assert_eq!(second.doubt, Some(Doubt::Maintenance));
    }

    #[test]
    fn a_crash_and_the_agents_own_work_cause_no_doubt() {
        assert_eq!(after(|_, _| {}, false), None);
        let replaced = |_: &mut Traces, cib: &mut Cib| {
            cib.nodes.insert("pg01".to_owned(), node("pg01", &[], Some("DISCONNECT")));
        };
        assert_eq!(after(replaced, true), None);
        let demoted = |traces: &mut Traces, _: &mut Cib| {
            (traces.run, traces.has_standby_signal, traces.waits_for) = (2, true, SyncName::None);
        };
        assert_eq!(after(demoted, false), None);
    }

    #[test]
    fn a_copy_that_was_promoted_is_doubted_whatever_its_claim() {
        let (names, own) = (&Names::of("Postgresql"), "pg03");
        let cib = &cib(vec![node("pg01", &[], Some("LATEST")), node(own, &[], Some("DISCONNECT"))]);
        let copied = Record {
            node: "pg01".to_owned(),
            run: 1,
            primary: Some((1, 3)),
            managed_since: None,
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
            let sight = Sight { own, cib, names, traces, was_unmanaged: false };
            assert_eq!(Record::next(Some(&copied), sight).doubt, doubt);
        }
    }

    #[test]
    fn each_change_by_hand_and_each_kind_of_maintenance_causes_one() {
        type Change = fn(&mut Traces, &mut Cib);
        let changes: [(Change, Doubt); 6] = [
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
            assert_eq!(after(change, false), Some(doubt), "change {at}");
        }
    }
}
