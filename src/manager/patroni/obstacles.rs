//! What prevents or delays a move of the primary by Patroni, in words that say what to do.

use pgcm_system::error::chain;

use crate::{
    manager::{
        MoveRequest, NO_PRIMARY,
        patroni::{
            answers::{Cluster, Dynamic, Member, Own},
            api::PatroniError,
            members::{is_standby_cluster, runs},
            restore,
            values::is_true,
        },
    },
    model::{Check, Finding, platform::StoreKind},
};

/// How to run `patronictl`. Debian's finds nothing without the file.
pub(super) fn patronictl(arguments: &str) -> String {
    match StoreKind::for_hints() {
        StoreKind::Kubernetes => format!("kubectl exec POD -- patronictl {arguments}"),
        _ => format!("patronictl -c FILE {arguments} (FILE is Patroni's configuration)"),
    }
}

/// Patroni could stop the primary for this earlier request before clients are held.
pub(super) fn unfinished(request: &MoveRequest) -> Finding {
    let MoveRequest { target, until } = request;
    let words =
        format!("Patroni may still carry out an earlier request to move the primary to {target}");
    let remedy = format!("try again after {until}");
    Check::Patroni.refuse(words, remedy)
}

/// Findings about the whole cluster, from the leader. `target` is the member that the primary would move to.
pub(super) fn of_cluster(
    cluster: &Cluster,
    dynamic: &Dynamic,
    node: &str,
    target: Option<&str>,
) -> Vec<Finding> {
    if let Some(restore) = restore::progress(cluster, dynamic).finding() {
        return vec![restore];
    }
    let mut findings = Vec::new();
    if cluster.pause {
        let words = "Patroni is in maintenance mode";
        let remedy = format!("end it with: {}", patronictl("resume"));
        findings.push(Check::Maintenance.refuse(words, remedy));
    }
    if cluster.leader().is_none() {
        findings.push(if is_standby_cluster(cluster) {
            Check::NoPrimary.refuse(
                "this is a standby cluster, which has no primary",
                "move the primary in the other cluster",
            )
        } else {
            Check::NoPrimary.refuse(
                "no member is the leader",
                format!("look at: {}, and {NO_PRIMARY}", patronictl("list")),
            )
        });
    }
    if cluster.scheduled_switchover.is_some() && !cluster.has_withdrawn_request() {
        let words = "a switchover is scheduled, and pgcm's request would replace it";
        let remedy = format!("remove it with: {}", patronictl("flush CLUSTER switchover"));
        findings.push(Check::Patroni.refuse(words, remedy));
    }
    findings.extend(target.and_then(|target| other_port(cluster, node, target)));
    findings.extend(restarts(cluster, node, target));
    if dynamic.has_pre_promote() {
        let words = format!(
            "Patroni runs postgresql.pre_promote on {} when the primary has stopped. Clients wait for it, and if \
             it fails, there is no primary",
            target.unwrap_or("the target")
        );
        let remedy = "check that it works there and is fast";
        findings.push(Check::RecoveryCommands.warn(words, remedy));
    }
    if !dynamic.is_failsafe() {
        let words = "failsafe_mode is off in Patroni, so the primary stops accepting writes if the store fails";
        let remedy = format!(
            "switch it on with: {}",
            patronictl("edit-config --force --set failsafe_mode=true")
        );
        findings.push(Check::FailsafeMode.warn(words, remedy));
    }
    findings
}

/// A suggestion if clients would wait for an election whenever the primary stops without a request that names its successor.
pub(super) fn deferred_elections(dynamic: &Dynamic) -> Option<Finding> {
    let [_, loop_wait, _] = dynamic.timeouts();
    let words = format!(
        "with primary_race_backoff, Patroni puts off each election by at least {} s, so clients wait that much longer \
         when the primary fails, or stops without a planned failover",
        loop_wait.as_secs()
    );
    let remedy = format!(
        "if that is too long, remove the setting with: {}",
        patronictl("edit-config --force --set primary_race_backoff=null")
    );
    dynamic.defers_elections().then(|| Check::Safeguards.warn(words, remedy))
}

/// A refusal if the `target` has another port than `node`. The failover drops it if all proxies can judge that themselves.
fn other_port(cluster: &Cluster, node: &str, target: &str) -> Option<Finding> {
    let member = |name: &str| cluster.members.iter().find(|it| it.name == name);
    let (old, new) = (member(node)?, member(target)?);
    let (own, other) = old.port.zip(new.port).filter(|(own, other)| own != other)?;
    let words = format!("Postgres listens at port {own} on {node}, but at {other} on {target}");
    Some(if old.host == new.host {
        let remedy =
            "pgcm knows a primary by its address, so give each member an address of its own";
        Check::Patroni.refuse(words, remedy)
    } else {
        Check::Ports.refuse(words, "first update pgcm on all machines")
    })
}

/// Restarts that are due on `node`, which is the primary, and on the `target`.
fn restarts(cluster: &Cluster, node: &str, target: Option<&str>) -> Vec<Finding> {
    let mut found = Vec::new();
    let touched = |member: &&Member| member.name == node || Some(member.name.as_str()) == target;
    for member in cluster.members.iter().filter(touched) {
        let name = &member.name;
        if is_true(&member.pending_restart) {
            // Clients would notice a restart of the primary, and the failover restarts it anyway.
            let remedy = if name == node {
                "check the values of these settings, because the failover restarts that Postgres"
                    .to_owned()
            } else {
                "if they matter, run: pgcm restart --pending".to_owned()
            };
            let words = format!("Postgres on {name} has settings that need a restart");
            found.push(Check::PendingRestart.warn(words, remedy));
        }
        // The failover restarts the old primary, and then Patroni drops the schedule there.
        if is_true(&member.scheduled_restart) && name != node {
            let when = member.scheduled_restart["schedule"].as_str().unwrap_or("later");
            let words = format!(
                "Patroni is to restart Postgres on {name} ({when}), which will be the primary then, so clients would \
                 get errors"
            );
            let command = patronictl(&format!("flush CLUSTER {name} restart"));
            found.push(
                Check::PendingRestart.warn(words, format!("remove the schedule with: {command}")),
            );
        }
    }
    found
}

/// A finding if the `target` says that it has no watchdog although it needs one.
pub(super) fn watchdog(target: &str, own: &Own) -> Option<Finding> {
    let words = format!(
        "Patroni would not promote {target}, because watchdog.mode is required and the watchdog does not work \
         there"
    );
    let remedy = "look at the log of Patroni there, or name another node";
    own.watchdog_failed.then(|| Check::Target.refuse(words, remedy))
}

/// Before a move, the leader asks the `target` at its `api_url`. This judges the `answer` that pgcm got there.
pub(super) fn api_url(target: &Member, answer: &Result<Own, PatroniError>) -> Option<Finding> {
    let Member { name, api_url, .. } = target;
    let remedy = format!("check restapi.connect_address in Patroni's configuration on {name}");
    let own = match answer {
        Ok(own) => own,
        Err(error) => {
            let words = format!("whether the leader reaches Patroni on {name}: {}", chain(error));
            return Some(Check::Unchecked.warn(words, remedy));
        }
    };
    let is_other = ["primary", "master"].contains(&own.role.as_str())
        || own.patroni["name"].as_str().is_some_and(|answers| answers != name);
    let words = format!("another member answers at {api_url}, so Patroni would not promote {name}");
    is_other.then(|| Check::Target.refuse(words, remedy))
}

/// Why `name` cannot take over while it streams from `upstream`, which is not the primary.
pub(super) fn cascades(name: &str, upstream: &str) -> String {
    format!(
        "{name} streams from {upstream}, not from the primary, and may lack commits; name another node, or remove the \
         tag replicatefrom from Patroni's configuration there"
    )
}

/// Why `name` cannot take over at its site.
pub(super) fn other_site(name: &str) -> String {
    format!(
        "{name} may lack commits, because Patroni's synchronous_cross_site keeps it from becoming synchronous; name another \
         node, or set synchronous_cross_site to `any` for this move"
    )
}

/// Why Patroni would not promote this member now, and what to do about it.
pub(super) fn unfit(member: &Member) -> Option<String> {
    let name = &member.name;
    let tags = &member.tags;
    if let Some(tag) = tags.against_promotion().or(tags.forbid_streaming().then_some("nostream")) {
        return Some(format!(
            "Patroni may not promote {name}, because its tag {tag} forbids it; name another node, or remove the tag from \
             Patroni's configuration there"
        ));
    }
    match member.state.as_str() {
        _ if runs(member) && member.api_url.is_empty() => Some(format!(
            "Patroni cannot ask {name}, because it has no api_url; set restapi.connect_address there, or name another node"
        )),
        _ if runs(member) => None,
        state => Some(format!(
            "Postgres on {name} is in state `{state}`; wait until it streams, or look at the log of Patroni there"
        )),
    }
}
