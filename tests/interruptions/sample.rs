//! A few interruptions: one of each kind, and some in each step that holds clients.

use pgcm_testing::goal;

use crate::{
    lanes,
    matrix::{
        Cell, FOLLOW, LET_GO, MIGRATE, MOVING, PAUSE, PAUSED_ALL, PAUSED_SOME, Point, UNDO_PAUSE,
        Way, Who,
    },
};

/// The longest come first, so that all lanes end at about the same time. Each patch in `broken/` is noticed by
/// one of these.
const SAMPLE: [(Way, Point); 14] = [
    (Way::Overtaken, PAUSE),
    (Way::CutFromOne, FOLLOW),
    (Way::CutFromEtcd, MOVING),
    (Way::FreezeAgent(Who::App), LET_GO),
    (Way::CutAgentFromEtcd(Who::Target), MIGRATE),
    (Way::Outlast, MOVING),
    (Way::Kill, PAUSED_ALL),
    (Way::Freeze, PAUSED_ALL),
    (Way::KillEtcd, MIGRATE),
    (Way::KillPgbouncer, PAUSED_ALL),
    (Way::RestartAgent(Who::App), PAUSED_SOME),
    (Way::KillAgent(Who::App), UNDO_PAUSE),
    (Way::Terminate, MOVING),
    (Way::FailPromotion, MOVING),
];

#[test]
fn each_kind_of_interruption_leaves_clients_served_and_nothing_behind() {
    let results = lanes::run(&SAMPLE.map(|(way, point)| Cell::new(way, point)));
    for (cell, timing) in &results.timings {
        goal(&format!("{}: {}", cell.name(), timing.what), timing.took, timing.goal);
    }
    results.assert_passed();
}
