//! Detects an interrupted `pg_rewind`, and whether it can be repeated.
//!
//! `pg_rewind` first empties the files that it will copy completely, including WAL that both servers have in common.
//! It writes the control file last. If it is interrupted, it leaves files of two servers, and a control file that
//! says "shut down". We recognise this by a mark file next to the data directory.

use pgcm_postgres::lsn::Lsn;

use crate::postgres::{
    backup::Method,
    control_data::{ControlData, DatabaseState},
};

/// Replaces the boot ID in the mark once everything that an interrupted `pg_rewind` wrote is on disk.
pub(crate) const ON_DISK: &str = "on disk";

/// What we write down before `pg_rewind` changes anything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The boot ID of this machine. After a power loss we do not know which copied files reached the disk. [`ON_DISK`]
    /// if they all did.
    pub(crate) boot: String,
    pub(crate) system: String,
    /// The checkpoint and timeline in the control file. `pg_rewind` replaces that file last.
    pub(crate) checkpoint: Lsn,
    pub(crate) timeline: u32,
    /// The timeline of the server from which files are copied.
    pub(crate) source_timeline: u32,
}

impl Mark {
    pub(crate) fn new(boot: &str, control: &ControlData, source_timeline: u32) -> Self {
        Self {
            boot: boot.to_owned(),
            system: control.system.clone(),
            checkpoint: control.checkpoint,
            timeline: control.checkpoint_timeline,
            source_timeline,
        }
    }

    /// The text of the mark file.
    pub(crate) fn render(&self) -> String {
        let Self { boot, system, checkpoint, timeline, source_timeline } = self;
        format!(
            "# pg_rewind has begun here and has not ended. Written by ocf:pgcm:pgsql.\n\
             boot={boot}\nsystem={system}\ncheckpoint={checkpoint}\ntimeline={timeline}\n\
             source_timeline={source_timeline}\n"
        )
    }

    /// Reads the text that [`Self::render`] wrote.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let value = |name: &str| {
            text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).map(str::trim)
        };
        Some(Self {
            boot: value("boot")?.to_owned(),
            system: value("system")?.to_owned(),
            checkpoint: value("checkpoint")?.parse().ok()?,
            timeline: value("timeline")?.parse().ok()?,
            source_timeline: value("source_timeline")?.parse().ok()?,
        })
    }
}

/// What a mark file means for the data directory next to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leftover {
    /// `pg_rewind` was interrupted. It can run again, from the same timeline.
    Repeat,
    /// It wrote all files, but was interrupted while it synced them to disk.
    Finish,
    /// There is now another data directory, so the mark does not apply.
    Replaced,
    /// The data directory cannot be repaired.
    Lost(&'static str),
}

/// Judges the data directory next to `mark`. `control`, `label` and `boot` are the current values.
pub(crate) fn leftover(
    mark: &Mark,
    boot: &str,
    control: &ControlData,
    label: Option<Method>,
) -> Leftover {
    if matches!(label, Some(Method::Streamed | Method::Exclusive)) {
        return Leftover::Replaced;
    }
    let untouched = control.checkpoint == mark.checkpoint
        && control.checkpoint_timeline == mark.timeline
        && control.system == mark.system;
    let is_known = mark.boot == boot || mark.boot == ON_DISK;
    match (untouched, label, control.state) {
        (true, ..) if is_known => Leftover::Repeat,
        (false, Some(Method::Rewind), DatabaseState::InArchiveRecovery) if is_known => {
            Leftover::Finish
        }
        (true, ..) | (_, Some(Method::Rewind), _) => {
            Leftover::Lost("the machine was restarted; it is unknown which files reached the disk")
        }
        _ => Leftover::Lost("the data directory was changed since then"),
    }
}

/// The position from which `pg_rewind` reads local WAL, according to the output of its dry run. `None` if there is
/// nothing to rewind.
pub(crate) fn reads_from(printed: &str) -> Option<Lsn> {
    let (_, after) = printed.rsplit_once("last common checkpoint at ")?;
    after.split_whitespace().next()?.parse().ok()
}

/// The position from which `pg_rewind` drops local WAL, according to the same output.
pub(crate) fn drops_from(printed: &str) -> Option<Lsn> {
    let (_, after) = printed.rsplit_once("diverged at WAL location ")?;
    after.split_whitespace().next()?.parse().ok()
}

/// Whether the dry run found nothing to rewind because it saw both servers on the same timeline.
pub(crate) fn sees_one_timeline(printed: &str) -> bool {
    printed.contains("on the same timeline")
}

/// Whether the file `name` of `pg_wal` is needed to read WAL from position `from`. `size` is its length in bytes.
pub(crate) fn needed(name: &str, size: u64, from: Lsn) -> bool {
    if name.ends_with(".history") {
        return true;
    }
    let is_segment = name.len() == 24 && name.bytes().all(|b| b.is_ascii_hexdigit());
    let number = |range| u64::from_str_radix(name.get(range)?, 16).ok();
    match (is_segment, number(8..16), number(16..24)) {
        (true, Some(high), Some(low)) => {
            let end = low.saturating_add(1).saturating_mul(size).saturating_add(high << 32);
            size > 0 && end > from.0
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::control_data::tests::STOPPED_PRIMARY;

    fn control(state: &str, checkpoint: &str) -> ControlData {
        let text = STOPPED_PRIMARY
            .replace("state:               shut down", &format!("state:               {state}"))
            .replace("checkpoint location:           0/3000028", checkpoint);
        ControlData::parse(&text).expect("valid")
    }

    #[test]
    fn what_an_interrupted_rewind_left() {
        let before = control("shut down", "checkpoint location:           0/3000028");
        let after = control("in archive recovery", "checkpoint location:           0/5000028");
        let ran = control("shut down", "checkpoint location:           0/7000028");
        let rewound = Some(Method::Rewind);
        let synced = Mark::new(ON_DISK, &before, 2);
        assert_eq!(leftover(&synced, "later", &before, None), Leftover::Repeat);
        let mark = Mark::new("today", &before, 2);
        for (name, boot, control, label, expected) in [
            ("cut short", "today", &before, None, "repeat"),
            ("cut short after the label", "today", &before, rewound, "repeat"),
            ("cut short, then a power loss", "later", &before, None, "restarted"),
            ("cut short while it synced", "today", &after, rewound, "finish"),
            ("not synced, then a power loss", "later", &after, rewound, "restarted"),
            ("replaced by a backup", "later", &after, Some(Method::Streamed), "replaced"),
            ("started by hand", "today", &ran, None, "changed"),
        ] {
            let told = match leftover(&mark, boot, control, label) {
                Leftover::Repeat => "repeat",
                Leftover::Finish => "finish",
                Leftover::Replaced => "replaced",
                Leftover::Lost(why) => why,
            };
            assert!(told.contains(expected), "{name}: {told}");
        }
    }

    #[test]
    fn a_mark_reads_back() {
        let control = control("shut down", "checkpoint location:           0/3000028");
        let mark = Mark::new("5bf194e2-e17f", &control, 7);
        assert_eq!(Mark::parse(&mark.render()), Some(mark));
        assert_eq!(Mark::parse("boot=x\nsystem=7\n"), None);
    }

    #[test]
    fn the_dry_run_says_which_wal_is_needed() {
        let printed = "pg_rewind: servers diverged at WAL location 0/3000000 on timeline 1\n\
            pg_rewind: rewinding from last common checkpoint at 0/2000080 on timeline 1\n\
            pg_rewind: Done!\n";
        let from = reads_from(printed).expect("a position");
        assert_eq!((from, drops_from(printed)), (Lsn(0x200_0080), Some(Lsn(0x300_0000))));
        let same = "pg_rewind: source and target cluster are on the same timeline\n\
            pg_rewind: no rewind required\n";
        assert_eq!(reads_from(same), None);
        assert!(sees_one_timeline(same) && !sees_one_timeline(printed));
        for (name, wanted) in [
            ("000000010000000000000001", false),
            ("000000010000000000000002", true),
            ("000000010000000000000003", true),
            ("000000010000000100000000", true),
            ("00000002.history", true),
            ("archive_status", false),
            ("000000010000000000000003.00000028.backup", false),
        ] {
            assert_eq!(needed(name, 16 << 20, from), wanted, "{name}");
        }
        assert!(!needed("000000010000000000000003", 0, from), "an emptied segment helps nobody");
    }
}
