//! The ways of interruption.

use std::time::Duration;

use nix::sys::signal::Signal;
use pgcm_testing::{equal, eventually};
use tokio::time::sleep;

use crate::{
    coordinator::Coordinator,
    limits::outage,
    matrix::{Cell, Place, Way, Who},
    outcomes,
    relay::When,
    snare::Snare,
    stage::Stage,
};

/// Time between two Ctrl-C.
const IMPATIENCE: Duration = Duration::from_millis(100);
/// How long the primary is missing after the pause has expired.
const OUTLASTS: Duration = Duration::from_secs(1);
/// How long a machine takes to restart what was killed on it.
const RESTART: Duration = Duration::from_millis(300);
/// What a coordinator may still ask without its lock: to resume clients, and questions that change nothing.
const HARMLESS: [&str; 8] =
    ["health", "check", "blockers", "settle", "commits", "follow", "resume", "served"];

/// Interrupts the failover that `snare` holds, and waits for its end. Returns its exit code and its report.
pub(crate) async fn strike(
    cell: Cell,
    stage: &mut Stage,
    primary: &str,
    snare: &Snare,
    coordinator: &mut Coordinator,
) -> Result<(i32, String), String> {
    match cell.way {
        Way::Kill => {
            coordinator.signal(Signal::SIGKILL);
            // The last call of the dead coordinator must not arrive: it would hide what happens to clients
            // without it.
            if let Place::Call(who, "follow" | "resume", When::Before) = cell.point.place {
                stage.net.cut([who.agent(primary).as_str()]);
            }
        }
        Way::Terminate | Way::Interrupt | Way::HangUp => {
            return Ok(ask_to_stop(cell, snare, coordinator).await);
        }
        Way::Freeze => return freeze(cell, stage, snare, coordinator).await,
        Way::CutFromEtcd => stage.wire.cut(true),
        Way::CutFromOne => {
            let who = match cell.point.place {
                Place::Call(who, ..) => who,
                Place::Moving => Who::Primary,
                Place::Begins | Place::Locked => Who::App,
            };
            stage.net.cut([who.agent(primary).as_str()]);
        }
        Way::CutFromAll => stage.net.cut(stage.agents.iter().map(|agent| agent.name.as_str())),
        Way::RefuseMove => stage.director.refuse(),
        // The director was told before the failover began.
        Way::FailPromotion => {}
        Way::Overtaken => {
            coordinator.signal(Signal::SIGKILL);
            // Its call stays held.
            return Ok(coordinator.ends().await);
        }
        Way::Outlast => {
            coordinator.signal(Signal::SIGKILL);
            let expired = async || equal(stage.paused().await, [""; 0]);
            eventually("the pause expires while nobody is promoted", expired).await;
            sleep(OUTLASTS).await;
        }
        Way::KillEtcd => kill_etcd(cell, stage, primary, snare).await,
        _ => strike_part(cell.way, stage, primary, snare).await,
    }
    snare.release();
    Ok(coordinator.ends().await)
}

/// Sends a signal. The failover must end without the answer to a held call, which then arrives late.
async fn ask_to_stop(cell: Cell, snare: &Snare, coordinator: &mut Coordinator) -> (i32, String) {
    match cell.way {
        Way::Terminate => coordinator.signal(Signal::SIGTERM),
        Way::HangUp => coordinator.signal(Signal::SIGHUP),
        _ => {
            coordinator.signal(Signal::SIGINT);
            sleep(IMPATIENCE).await;
            coordinator.signal(Signal::SIGINT);
        }
    }
    // The undo waits for a primary, and for its own calls. After `resume` begins, the held call may be one of
    // these.
    let is_awaited = cell.point.stopped.is_some() || cell.point.step == "resume";
    if is_awaited || cell.point.place == Place::Moving {
        snare.release();
    }
    let ended = coordinator.ends().await;
    snare.release();
    ended
}

/// Stops the coordinator until its lease has expired. After that it may only resume clients.
async fn freeze(
    cell: Cell,
    stage: &Stage,
    snare: &Snare,
    coordinator: &mut Coordinator,
) -> Result<(i32, String), String> {
    coordinator.signal(Signal::SIGSTOP);
    snare.release();
    if cell.point.is_locked() {
        eventually("the lock of a frozen failover expires", async || !stage.is_locked().await)
            .await;
    } else {
        sleep(outage()).await;
    }
    let before = stage.net.calls().len();
    coordinator.signal(Signal::SIGCONT);
    let ended = coordinator.ends().await;
    let after = stage.net.calls().split_off(before);
    let acts = |call: &&String| !HARMLESS.iter().any(|harmless| call.ends_with(harmless));
    match after.iter().find(acts).filter(|_| cell.point.is_locked()) {
        Some(call) => Err(format!("without the lock it asked for `{call}`: {after:?}")),
        None => Ok(ended),
    }
}

/// A failover needs etcd to release its lock. If it must succeed, it gets that far only when etcd is back.
async fn kill_etcd(cell: Cell, stage: &mut Stage, primary: &str, snare: &Snare) {
    let hold = || stage.net.hold(&Who::Primary.agent(primary), "unmigrate", When::Before);
    let waits = (cell.point.holds_clients() && outcomes::worst(cell) == 0).then(hold);
    stage.server.stop();
    snare.release();
    stage.server.start().await;
    waits.inspect(|waits| waits.release());
}

/// Interrupts an agent, a PgBouncer or etcd, and brings it back.
async fn strike_part(way: Way, stage: &mut Stage, primary: &str, snare: &Snare) {
    let lasts = async |time| {
        snare.release();
        sleep(time).await;
    };
    match way {
        Way::FreezeAgent(who) => {
            let place = stage.place(&who.agent(primary));
            stage.signal_agent(place, Signal::SIGSTOP);
            lasts(outage()).await;
            stage.signal_agent(place, Signal::SIGCONT);
        }
        Way::RestartAgent(who) => {
            let place = stage.place(&who.agent(primary));
            snare.release();
            stage.stop_agent(place).await;
            sleep(RESTART).await;
            stage.start_agent(place);
        }
        Way::CutAgentFromEtcd(who) => {
            let place = stage.place(&who.agent(primary));
            stage.agents[place].wire.cut(true);
            lasts(outage()).await;
            stage.agents[place].wire.cut(false);
        }
        Way::FreezePgbouncer => {
            stage.pgbouncers[0].signal(Signal::SIGSTOP);
            lasts(outage()).await;
            stage.pgbouncers[0].signal(Signal::SIGCONT);
        }
        Way::FreezeEtcd => {
            stage.server.signal(Signal::SIGSTOP);
            lasts(outage()).await;
            stage.server.signal(Signal::SIGCONT);
        }
        _ => {
            let agent = match way {
                Way::KillAgent(who) => Some(who),
                Way::KillAppHost => Some(Who::App),
                _ => None,
            };
            let agent = agent.map(|who| stage.place(&who.agent(primary)));
            agent.into_iter().for_each(|place| stage.kill_agent(place));
            if way.kills_pgbouncer() {
                stage.pgbouncers[0].stop();
            }
            lasts(RESTART).await;
            if way.kills_pgbouncer() {
                stage.pgbouncers[0].start().await;
            }
            agent.into_iter().for_each(|place| stage.start_agent(place));
        }
    }
}
