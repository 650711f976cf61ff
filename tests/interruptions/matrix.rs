//! The table: where and how a failover is interrupted.

use crate::relay::When::{self, After, Before};

/// Agents by their role at the beginning of the failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Who {
    /// The proxy of the application's host.
    App,
    /// The proxy on the primary's node.
    PrimaryProxy,
    /// The supervise of the primary.
    Primary,
    /// The supervise of the node that is to become primary.
    Target,
}

impl Who {
    /// `host/kind`, while `primary` is the primary.
    pub(crate) fn agent(self, primary: &str) -> String {
        let target = if primary == "pg01" { "pg02" } else { "pg01" };
        match self {
            Self::App => "app01/proxy".to_owned(),
            Self::PrimaryProxy => format!("{primary}/proxy"),
            Self::Primary => format!("{primary}/supervise"),
            Self::Target => format!("{target}/supervise"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// A step has just begun.
    Begins,
    /// The lock is in etcd.
    Locked,
    /// A call is held on its way to an agent, or its answer is held on the way back.
    Call(Who, &'static str, When),
    /// The old primary is down, and the new one is not promoted yet.
    Moving,
}

/// Where a failover is interrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Point {
    pub(crate) name: &'static str,
    /// The step of the failover that contains this point.
    pub(crate) step: &'static str,
    pub(crate) place: Place,
    /// The failover was asked to stop there, and is being undone.
    pub(crate) stopped: Option<Place>,
}

const fn at(name: &'static str, step: &'static str, place: Place) -> Point {
    Point { name, step, place, stopped: None }
}

const fn undo(name: &'static str, step: &'static str, stopped: Place, place: Place) -> Point {
    Point { name, step, place, stopped: Some(stopped) }
}

pub(crate) const PREPARE: Point =
    at("prepare", "prepare", Place::Call(Who::Primary, "prepare", Before));
pub(crate) const PAUSE: Point = at("pause", "pause", Place::Call(Who::App, "pause", Before));
pub(crate) const PAUSED_SOME: Point =
    at("paused-some", "pause", Place::Call(Who::App, "pause", After));
pub(crate) const PAUSED_ALL: Point =
    at("paused-all", "pause", Place::Call(Who::PrimaryProxy, "pause", After));
pub(crate) const MIGRATE: Point =
    at("migrate", "migrate", Place::Call(Who::Primary, "migrate", Before));
pub(crate) const MOVING: Point = at("moving", "migrate", Place::Moving);
pub(crate) const FOLLOW: Point = at("follow", "follow", Place::Call(Who::App, "follow", Before));
pub(crate) const LET_GO: Point = at("let-go", "follow", Place::Call(Who::App, "resume", Before));
pub(crate) const UNDO_PAUSE: Point = undo("undo-pause", "pause", PAUSED_ALL.place, LET_GO.place);

/// Every step, and the points in the middle of it. Then the undo steps.
pub(crate) const POINTS: [Point; 21] = [
    at("check", "checks", Place::Call(Who::App, "check", Before)),
    at("locked", "lock", Place::Locked),
    PREPARE,
    at("prepared", "prepare", Place::Call(Who::Primary, "prepare", After)),
    PAUSE,
    PAUSED_SOME,
    PAUSED_ALL,
    MIGRATE,
    MOVING,
    at("migrated", "migrate", Place::Call(Who::Primary, "migrate", After)),
    FOLLOW,
    at("followed", "follow", Place::Call(Who::App, "follow", After)),
    LET_GO,
    at("resumed", "follow", Place::Call(Who::App, "resume", After)),
    at("resume", "resume", Place::Begins),
    at("unmigrate", "unmigrate", Place::Call(Who::Primary, "unmigrate", Before)),
    at("unmigrated", "unmigrate", Place::Call(Who::Primary, "unmigrate", After)),
    at("verify", "verify", Place::Begins),
    UNDO_PAUSE,
    undo("undo-move", "migrate", Place::Moving, Place::Call(Who::Primary, "unmigrate", Before)),
    undo("undone-move", "migrate", Place::Moving, Place::Call(Who::Primary, "unmigrate", After)),
];

impl Place {
    /// Whether the failover is held at this point.
    pub(crate) fn is_exact(self) -> bool {
        matches!(self, Self::Call(..) | Self::Moving)
    }
}

impl Point {
    /// Where the failover is held first.
    pub(crate) fn first(self) -> Place {
        self.stopped.unwrap_or(self.place)
    }

    /// Whether the attempt has already recorded that it begins.
    pub(crate) fn is_on_record(self) -> bool {
        !["check", "locked"].contains(&self.name)
    }

    /// Whether clients may be held.
    pub(crate) fn holds_clients(self) -> bool {
        matches!(self.step, "pause" | "migrate" | "follow")
    }

    /// Whether a failover only waits at this point if its agents lack the calls that save round trips.
    pub(crate) fn has_older_agents(self) -> bool {
        matches!(self.place, Place::Call(_, "resume", _) | Place::Call(_, "migrate", After))
    }

    /// Whether the coordinator holds the lock.
    pub(crate) fn is_locked(self) -> bool {
        self.name != "check" && self.name != "verify"
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    /// The coordinator is killed.
    Kill,
    /// The coordinator gets SIGTERM.
    Terminate,
    /// Ctrl-C, and a second one from an impatient operator.
    Interrupt,
    /// Its terminal is closed.
    HangUp,
    /// It is stopped for longer than its lease.
    Freeze,
    CutFromEtcd,
    CutFromOne,
    CutFromAll,
    /// It is killed, another failover completes, and only then a call of the first one arrives.
    Overtaken,
    /// It is killed, and the pause expires while the primary is still moving.
    Outlast,
    /// An agent is killed, and started again as its service manager would do.
    KillAgent(Who),
    /// An agent is shut down cleanly, and started again.
    RestartAgent(Who),
    /// An agent cannot reach etcd for a while.
    CutAgentFromEtcd(Who),
    /// An agent is stopped for a while.
    FreezeAgent(Who),
    /// The application's PgBouncer is killed and started again.
    KillPgbouncer,
    /// The application's PgBouncer is stopped for a while.
    FreezePgbouncer,
    /// Both at the same time, like a machine that reboots. Nothing of the pause is left.
    KillAppHost,
    KillEtcd,
    FreezeEtcd,
    /// Pacemaker accepts no constraint.
    RefuseMove,
    /// The promotion of the target fails. The old primary gets the role back.
    FailPromotion,
}

const WAYS: [(&str, Way); 26] = [
    ("kill", Way::Kill),
    ("terminate", Way::Terminate),
    ("interrupt", Way::Interrupt),
    ("hang-up", Way::HangUp),
    ("freeze", Way::Freeze),
    ("cut-from-etcd", Way::CutFromEtcd),
    ("cut-from-one", Way::CutFromOne),
    ("cut-from-all", Way::CutFromAll),
    ("overtake", Way::Overtaken),
    ("outlast", Way::Outlast),
    ("kill-app-proxy", Way::KillAgent(Who::App)),
    ("kill-primary-supervise", Way::KillAgent(Who::Primary)),
    ("kill-target-supervise", Way::KillAgent(Who::Target)),
    ("freeze-app-proxy", Way::FreezeAgent(Who::App)),
    ("freeze-primary-supervise", Way::FreezeAgent(Who::Primary)),
    ("freeze-target-supervise", Way::FreezeAgent(Who::Target)),
    ("restart-app-proxy", Way::RestartAgent(Who::App)),
    ("cut-app-proxy-from-etcd", Way::CutAgentFromEtcd(Who::App)),
    ("cut-target-supervise-from-etcd", Way::CutAgentFromEtcd(Who::Target)),
    ("kill-pgbouncer", Way::KillPgbouncer),
    ("freeze-pgbouncer", Way::FreezePgbouncer),
    ("kill-app-host", Way::KillAppHost),
    ("kill-etcd", Way::KillEtcd),
    ("freeze-etcd", Way::FreezeEtcd),
    ("refuse-move", Way::RefuseMove),
    ("fail-promotion", Way::FailPromotion),
];

impl Way {
    fn applies_at(self, point: Point) -> bool {
        match self {
            // The held call would pause clients, move the primary, or end one of these.
            Self::Overtaken => {
                matches!(point.place, Place::Call(_, call, Before) if !["check", "prepare"].contains(&call))
            }
            Self::Outlast => point.place == Place::Moving,
            Self::RefuseMove => point.name == "migrate",
            Self::FailPromotion => ["migrate", "moving", "undo-move"].contains(&point.name),
            _ => true,
        }
    }

    /// Whether the coordinator ends without a report.
    pub(crate) fn kills_coordinator(self) -> bool {
        matches!(self, Self::Kill | Self::Overtaken | Self::Outlast)
    }

    /// Whether an agent, a PgBouncer or etcd is struck, and comes back while the failover may still run.
    pub(crate) fn comes_back(self) -> bool {
        let is_agent = matches!(
            self,
            Self::KillAgent(_)
                | Self::RestartAgent(_)
                | Self::CutAgentFromEtcd(_)
                | Self::FreezeAgent(_)
        );
        let is_other = matches!(self, Self::FreezePgbouncer | Self::KillEtcd | Self::FreezeEtcd);
        is_agent || is_other || self.kills_pgbouncer()
    }

    /// Whether the coordinator may be unable to record its end.
    pub(crate) fn hides_the_end(self) -> bool {
        matches!(self, Self::CutFromEtcd | Self::KillEtcd | Self::FreezeEtcd)
    }

    /// Whether the application's PgBouncer dies, and with it the connections of its clients.
    pub(crate) fn kills_pgbouncer(self) -> bool {
        matches!(self, Self::KillPgbouncer | Self::KillAppHost)
    }
}

/// One interruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cell {
    pub(crate) way: Way,
    pub(crate) way_name: &'static str,
    pub(crate) point: Point,
}

impl Cell {
    /// # Panics
    /// If the table has no such interruption.
    pub(crate) fn new(way: Way, point: Point) -> Self {
        let found = all().find(|cell| (cell.way, cell.point) == (way, point));
        found.unwrap_or_else(|| panic!("{way:?} does not apply at {}", point.name))
    }

    /// `way@point`.
    pub(crate) fn name(self) -> String {
        format!("{}@{}", self.way_name, self.point.name)
    }
}

fn all() -> impl Iterator<Item = Cell> {
    let at = |point| WAYS.map(|(way_name, way)| Cell { way, way_name, point });
    POINTS.into_iter().flat_map(at).filter(|cell| cell.way.applies_at(cell.point))
}

/// The interruptions that `words` select. A whole name selects one, and any other word all whose names contain
/// it. Without words, all.
pub(crate) fn cells(words: &str) -> Vec<Cell> {
    let names: Vec<String> = all().map(Cell::name).collect();
    let selects = |word: &str, name: &str| match names.iter().any(|name| name == word) {
        true => name == word,
        false => name.contains(word),
    };
    let is_named = |cell: &Cell| words.split_whitespace().any(|word| selects(word, &cell.name()));
    all().filter(|cell| words.trim().is_empty() || is_named(cell)).collect()
}

#[test]
fn every_way_and_every_point_is_had() {
    let all = cells("");
    for (name, way) in WAYS {
        assert!(all.iter().any(|cell| cell.way == way), "{name}");
    }
    for point in POINTS {
        assert!(all.iter().filter(|cell| cell.point == point).count() >= 6, "{}", point.name);
    }
}

#[test]
fn a_whole_name_selects_one_interruption_and_a_part_selects_several() {
    let names = |words| cells(words).into_iter().map(Cell::name).collect::<Vec<_>>();
    assert_eq!(names("kill@migrate"), ["kill@migrate"]);
    assert_eq!(names("kill@migr outlast"), ["kill@migrate", "outlast@moving", "kill@migrated"]);
}
