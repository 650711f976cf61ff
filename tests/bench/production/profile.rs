//! Where the time of one failover went, from the logs. All machines share one clock.

use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    docker::cluster::{Cluster, has_patroni},
    measure::millis,
};

/// The parts of a wait, in their order.
pub(super) const PARTS: [&str; 7] =
    ["pause", "until the stop", "shutdown", "until the promotion", "promotion", "resume", "logins"];

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Profile {
    /// When the pause began, in milliseconds since 1970.
    pub(super) began_ms: f64,
    /// The milliseconds of each of the [`PARTS`].
    pub(super) parts: Vec<f64>,
    /// The cluster manager and Postgres alone: from the request until the end of the promotion, without the time that the
    /// resource agent needs besides the shutdown and the promotion.
    pub(super) floor_ms: f64,
}

impl Profile {
    /// The profile of the failover with this `report` and `log`. The longest wait of a client has ended at `served_ms`.
    pub(super) async fn of(cluster: &Cluster, report: &Value, log: &str, served_ms: f64) -> Self {
        let lines = Vec::from_iter(log.lines().filter_map(json));
        let of_event = |event: &'static str| lines.iter().filter(move |it| it["event"] == event);
        let at = |line: &Value| unix_ms(line["ts"].as_str().unwrap());
        let paused = at(of_event("failover.step.end").find(|it| it["step"] == "pause").unwrap());
        let own = |event| of_event(event).rfind(|it| it["agent"] == "app01/proxy").unwrap();
        let held = own("failover.clients.pause");
        let began_ms = at(held) - held["duration_ms"].as_f64().unwrap();
        let [old, new] =
            ["old_primary", "new_primary"].map(|it| report[it]["name"].as_str().unwrap());
        let logged = async |node, words: &str| {
            let script = format!("grep -ah '{words}' /var/log/postgresql/*.log | sort | tail -n 1");
            unix_ms(&cluster.shell(node, &script).await[..23])
        };
        let moments = [
            began_ms,
            paused,
            logged(old, "received fast shutdown request").await,
            logged(old, "database system is shut down").await,
            logged(new, "received promote request").await,
            logged(new, "ready to accept connections").await,
            at(own("failover.clients.resume")),
            served_ms,
        ];
        let parts = Vec::from_iter(moments.windows(2).map(|pair| pair[1] - pair[0]));
        let mut floor_ms = moments[5] - moments[1];
        if let Some(action) = last_action(cluster, old, "demote").await {
            floor_ms -= moments[2] - action.start + (action.end - moments[3]).max(0.0);
        }
        if let Some(action) = last_action(cluster, new, "promote").await {
            floor_ms -= moments[4] - action.start;
        }
        Self { began_ms, parts, floor_ms }
    }
}

/// When the resource agent on `node` last began and ended this `action`. `None` with Patroni.
async fn last_action(cluster: &Cluster, node: &str, action: &str) -> Option<std::ops::Range<f64>> {
    let command = "journalctl --since -3min --identifier pacemaker-controld --output short-unix";
    let log = cluster.shell(node, command).await;
    let last = |words: &str| {
        let line =
            log.lines().rfind(|it| it.contains(&format!("{words} of {action} operation")))?;
        Some(line.split(' ').next()?.parse::<f64>().ok()? * 1_000.0)
    };
    let found = last("execution").zip(last("Result"));
    assert!(found.is_some() || has_patroni(), "Pacemaker has not logged {action} on {node}");
    found.map(|(start, end)| start..end)
}

fn json(line: &str) -> Option<Value> {
    serde_json::from_str(line).ok()
}

/// Reads a time in UTC.
fn unix_ms(text: &str) -> f64 {
    millis(humantime::parse_rfc3339_weak(text).unwrap().duration_since(UNIX_EPOCH).unwrap())
}
