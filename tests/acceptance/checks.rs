//! Each check that looks at more than one machine, provoked on the cluster: it names the thing and the
//! remedy, and is silent once that is put back. No primary moves here.

mod cases;

use std::time::Instant;

use pgcm_testing::eventually;
use serde_json::Value;

use self::cases::{AGENTS, PACEMAKER, PGBOUNCER};
use crate::docker::{
    cluster::{Cluster, MACHINES},
    state::Roles,
};

/// Something wrong. In every text PRIMARY, SYNC and OTHER stand for the nodes in these roles.
pub(crate) struct Case {
    /// Where the scripts run; EACH: on every machine.
    pub(crate) at: &'static str,
    pub(crate) provoke: &'static str,
    pub(crate) put_back: &'static str,
    pub(crate) args: &'static [&'static str],
    /// Check, severity, and words that name the thing and the remedy.
    pub(crate) found: &'static [(&'static str, &'static str, &'static [&'static str])],
}

impl Roles {
    fn named(&self, text: &str) -> String {
        text.replace("PRIMARY", &self.primary)
            .replace("SYNC", &self.sync)
            .replace("OTHER", &self.other)
    }
}

/// The machines where the scripts of `case` run.
fn machines(roles: &Roles, case: &Case) -> Vec<&'static str> {
    let only = roles.named(case.at);
    MACHINES.into_iter().filter(|machine| only == "EACH" || only == *machine).collect()
}

/// What the checks find; nothing is touched.
async fn findings(cluster: &Cluster, roles: &Roles, case: &Case) -> Vec<Value> {
    let args: Vec<String> = case.args.iter().map(|arg| roles.named(arg)).collect();
    let (global, own) = if args.first().is_some_and(|arg| arg == "--config-file") {
        (&args[..], &[][..])
    } else {
        (&[][..], &args[..])
    };
    let mut command = vec!["pgcm"];
    command.extend(global.iter().map(String::as_str));
    command.extend(["failover", "--dry-run", "--output", "json"]);
    command.extend(own.iter().map(String::as_str));
    let text = cluster.exec("app01", &command).await.text();
    let json =
        text.lines().skip_while(|line| !line.starts_with('{')).collect::<Vec<_>>().join("\n");
    let report = serde_json::Deserializer::from_str(&json).into_iter::<Value>().next();
    let report = report.and_then(Result::ok).unwrap_or_else(|| panic!("no report: {text}"));
    report["findings"].as_array().unwrap().clone()
}

/// Whether each finding of `case` is there, or none of them.
fn told(roles: &Roles, case: &Case, findings: &[Value], wanted: bool) -> bool {
    case.found.iter().all(|(check, severity, words)| {
        let fits = |finding: &Value| {
            let message = format!("{}: {}", finding["by"], finding["message"].as_str().unwrap());
            let message = message.replace('"', "");
            let named = |words: &&str| message.contains(&roles.named(words).replace('"', ""));
            finding["check"] == *check
                && finding["severity"] == *severity
                && words.iter().all(named)
        };
        findings.iter().any(fits) == wanted
    })
}

/// Waits until the checks find what `case` names, or until they find none of it.
async fn until(cluster: &Cluster, roles: &Roles, case: &Case, wanted: bool) {
    let which = if wanted { "all" } else { "none" };
    let what = roles.named(&format!("the checks find {which} of {:?}", case.found));
    eventually(&what, || async {
        let found = findings(cluster, roles, case).await;
        told(roles, case, &found, wanted)
            .then_some(())
            .ok_or_else(|| Value::from(found).to_string())
    })
    .await;
}

pub(crate) async fn walk(cases: &[Case]) {
    let cluster = Cluster::whole().await;
    let roles = Roles::of(&cluster.status().await).unwrap();
    let before = cluster.published_primary().await;
    for case in cases {
        let begun = Instant::now();
        let mut provoked = Vec::new();
        for machine in machines(&roles, case) {
            provoked.push(cluster.afterwards(machine, &roles.named(case.put_back)));
            cluster.shell(machine, &roles.named(case.provoke)).await;
        }
        until(&cluster, &roles, case, true).await;
        drop(provoked);
        // What cannot be put back is a question, not a state.
        if case.provoke != "true" {
            until(&cluster, &roles, case, false).await;
        }
        let checks: Vec<&str> = case.found.iter().map(|(check, ..)| *check).collect();
        println!("{}: {} ms", checks.join(", "), begun.elapsed().as_millis());
    }
    assert_eq!(cluster.published_primary().await, before);
    cluster.becomes_whole().await;
}

#[tokio::test]
async fn what_is_wrong_with_pacemaker_is_named_with_its_remedy() {
    walk(PACEMAKER).await;
}

#[tokio::test]
async fn fencing_that_is_off_is_named_with_the_property_that_this_pacemaker_prefers() {
    let cluster = Cluster::whole().await;
    let state = cluster.shell(cluster.primary().await, "crm_mon --output-as=xml").await;
    let found: &[(_, _, &[_])] = match state.contains("fencing-enabled=") {
        true => &[(
            "fencing",
            "warn",
            &["fencing is off", "crm_attribute --name fencing-enabled --update true"],
        )],
        false => &[(
            "fencing",
            "warn",
            &["fencing is off", "crm_attribute --name stonith-enabled --update true"],
        )],
    };
    let case = Case {
        at: "PRIMARY",
        provoke: "crm_attribute --name stonith-enabled --update false",
        put_back: "crm_attribute --name stonith-enabled --update true",
        args: &[],
        found,
    };
    walk(&[case]).await;
}

#[tokio::test]
async fn a_dc_that_plans_nothing_refuses() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    if cluster.dc().await == primary {
        // Its successor is another; crm_mon would not answer beside one that hangs.
        let killed = cluster.kill_controller(primary).await;
        cluster.replaces_controller(primary, &killed).await;
        cluster.may_fail_over().await;
    }
    let case = Case {
        at: cluster.dc().await,
        provoke: "pkill -STOP -x pacemaker-contr",
        put_back: "pkill -CONT -x pacemaker-contr",
        args: &[],
        found: &[("pacemaker", "refuse", &["the DC, ", "does not answer", "look at its log on "])],
    };
    walk(&[case]).await;
}

#[tokio::test]
async fn what_is_wrong_with_agents_is_named_with_its_remedy() {
    walk(AGENTS).await;
}

#[tokio::test]
async fn what_is_wrong_with_a_pgbouncer_is_named_with_its_remedy() {
    walk(PGBOUNCER).await;
}
