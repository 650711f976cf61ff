//! Constraints that work against a move, or against a recovery: Pacemaker's real tools on a recorded CIB.

use std::{fs, path::PathBuf, time::Duration};

use pgcm::{
    manager::{ClusterManager, pacemaker::PacemakerManager},
    model::finding::{
        Finding,
        Severity::{self, Refuse, Warn},
    },
};
use pgcm_system::command::{Call, CommandError, Output, Processes, Run};
use pgcm_testing::{Says, hang_limit};

/// A playground's CIB. pg01 is promoted with the score 1000, pg02 has 100, and pg03 may not be promoted. The resource
/// `disk` runs on pg02, and `off` is disabled. The schema is an older one, which Debian 12 can read too.
const CIB: &str = include_str!("../data/cib/healthy.xml");

/// The resource `disk` runs where the primary is.
const WITH_PRIMARY: &str = "<rsc_colocation id=\"tie\" rsc=\"disk\" with-rsc=\"msPostgresql\" \
                            with-rsc-role=\"Promoted\" score=\"INFINITY\"/>";

/// Runs the tools as if the cluster had the CIB in this file.
struct WithCib {
    file: PathBuf,
    has_scheduler: bool,
}

impl WithCib {
    fn call(&self, mut call: Call) -> Call {
        call.variables.push(("CIB_file".to_owned(), self.file.display().to_string()));
        call
    }
}

impl Run for WithCib {
    async fn run(&self, call: Call) -> Result<Output, CommandError> {
        Processes.run(self.call(call)).await
    }

    async fn run_fed(
        &self,
        call: Call,
        input: impl Future<Output = (String, Duration)> + Send,
    ) -> Result<Output, CommandError> {
        if !self.has_scheduler {
            return Err(CommandError::Missing { program: call.program });
        }
        Processes.run_fed(call, input).await
    }
}

/// What is found about constraints for a move from pg01 to pg02 if the cluster has these.
async fn findings(constraints: &str, has_scheduler: bool) -> Vec<Finding> {
    findings_in(CIB, constraints, has_scheduler).await
}

async fn findings_in(cib: &str, constraints: &str, has_scheduler: bool) -> Vec<Finding> {
    let cib = cib.replace("<constraints/>", &format!("<constraints>{constraints}</constraints>"));
    assert!(cib.contains("</constraints>"));
    let mut found = all_findings(&cib, has_scheduler).await;
    found.retain(|finding| finding.check.name() == "constraints");
    found
}

async fn all_findings(cib: &str, has_scheduler: bool) -> Vec<Finding> {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("cib.xml");
    fs::write(&file, cib).expect("written");
    let (tools, resource) = (WithCib { file, has_scheduler }, "Postgresql".to_owned());

    let manager = PacemakerManager::new("pg01".to_owned(), tools, resource, hang_limit());
    let (seen, found) = manager.obstacles(Some("pg02")).await;
    assert_eq!(seen.expect("crm_mon reads the file").promoted, ["pg01"]);
    found
}

/// The constraints that are reported if the cluster has these.
async fn reported(constraints: &str) -> Vec<(Severity, String)> {
    let id = |message: &str| {
        let (_, rest) = message.split_once("constraint ").unwrap_or_else(|| panic!("{message}"));
        rest.split([' ', ';']).next().unwrap_or_default().to_owned()
    };
    let found = findings(constraints, true).await;
    found.into_iter().map(|finding| (finding.severity, id(&finding.message))).collect()
}

fn rule(id: &str, resource: &str, score: &str, operation: &str, node: &str) -> String {
    format!(
        "<rsc_location id=\"{id}\" rsc=\"{resource}\"><rule id=\"{id}-r\" {score}><expression id=\"{id}-e\" \
         attribute=\"#uname\" operation=\"{operation}\" value=\"{node}\"/></rule></rsc_location>"
    )
}

fn promoted(id: &str, node: &str, score: &str) -> String {
    rule(id, "msPostgresql", &format!("role=\"Promoted\" score=\"{score}\""), "eq", node)
}

/// What is special, the constraints, and those that are reported.
type Case<'a> = (&'a str, String, &'a [(Severity, &'a str)]);

#[tokio::test]
async fn pacemakers_scheduler_says_which_constraints_are_in_the_way() {
    let with_disk = |score: &str| {
        format!(
            "<rsc_colocation id=\"tie\" rsc=\"msPostgresql\" rsc-role=\"Promoted\" with-rsc=\"disk\" score=\"{score}\"/>"
        )
    };
    let after_off = "<rsc_order id=\"first\" first=\"off\" first-action=\"start\" then=\"msPostgresql\" \
                     then-action=\"promote\"/>";
    let never = "score=\"-INFINITY\"";
    let disk_on_pg01 = rule("disk-pg01", "disk", never, "ne", "pg01");
    let cases: [Case<'_>; 12] = [
        ("none", String::new(), &[]),
        // After the move pg02 has 1000 and pg01 has 100.
        ("a weak preference", promoted("mine", "pg01", "899"), &[]),
        ("a strong preference", promoted("mine", "pg01", "900"), &[(Refuse, "mine")]),
        ("a node without the data is preferred", promoted("mine", "pg03", "INFINITY"), &[]),
        (
            "two constraints",
            promoted("a", "pg02", "-INFINITY") + &promoted("b", "pg01", "INFINITY"),
            &[(Refuse, "a"), (Refuse, "b"), (Warn, "a")],
        ),
        (
            "only one node",
            rule("mine", "msPostgresql", &format!("role=\"Promoted\" {never}"), "ne", "pg01"),
            &[(Refuse, "mine"), (Warn, "mine")],
        ),
        (
            "a preference for every role",
            rule("mine", "msPostgresql", "score=\"5000\"", "eq", "pg01"),
            &[(Refuse, "mine")],
        ),
        (
            "Postgres follows a disk that stays",
            with_disk("INFINITY") + &disk_on_pg01,
            &[(Refuse, "disk-pg01"), (Warn, "disk-pg01")],
        ),
        ("Postgres prefers the disk", with_disk("10") + &disk_on_pg01, &[]),
        ("the disk follows Postgres", WITH_PRIMARY.to_owned(), &[]),
        (
            "the disk cannot follow Postgres",
            WITH_PRIMARY.to_owned() + &disk_on_pg01,
            &[(Refuse, "disk-pg01")],
        ),
        (
            "a disabled resource comes first",
            after_off.to_owned(),
            &[(Refuse, "first"), (Warn, "first")],
        ),
    ];
    for (what, constraints, expected) in cases {
        let found = reported(&constraints).await;
        let found: Vec<_> = found.iter().map(|(severity, id)| (*severity, id.as_str())).collect();
        assert_eq!(found, expected, "{what}");
    }
}

/// The CIB, if `disk` ran on pg01 instead of pg02.
fn with_disk_on_the_primary() -> String {
    let histories: Vec<&str> = CIB.split("<lrm_resource id=\"disk\"").skip(1).collect();
    let end = |history: &'static str| history.split("</lrm_resource>").next().expect("an end");
    let (stopped, started) = (end(histories[0]), end(histories[1]));
    let here = CIB.replace(started, "HERE").replace(stopped, &started.replace("pg02", "pg01"));
    here.replace("HERE", &stopped.replace("pg01", "pg02"))
}

#[tokio::test]
async fn a_resource_that_must_stop_before_the_primary_moves_is_named() {
    let after_primary = "<rsc_order id=\"after\" first=\"msPostgresql\" first-action=\"promote\" then=\"disk\" \
                         then-action=\"start\"/>";
    let ordered = format!("{WITH_PRIMARY}{after_primary}");
    let only_starts = ordered.replace("\"start\"", "\"start\" symmetrical=\"false\"");
    let cib = with_disk_on_the_primary();
    let address = cib.replace("\"pacemaker\" type=\"Dummy\"", "\"heartbeat\" type=\"IPaddr2\"");
    for (what, cib, constraints, is_named) in [
        ("it stops first", &cib, &*ordered, true),
        ("it stops at the same time", &cib, WITH_PRIMARY, false),
        ("it only starts afterwards", &cib, &only_starts, false),
        ("it is a floating IP address", &address, &ordered, false),
    ] {
        let found = findings_in(cib, constraints, true).await;
        match &found[..] {
            [Finding { severity: Warn, message, .. }] if is_named => {
                assert!(message.says("makes Pacemaker stop disk before"), "{message}");
            }
            found => assert!(found.is_empty() && !is_named, "{what}: {found:?}"),
        }
    }
}

/// As in many examples for `ocf:heartbeat:pgsql`, where the disk is a floating IP address. Without the colocation, the
/// address would stay on the old primary.
#[tokio::test]
async fn a_resource_that_is_too_sticky_is_loosened_and_its_colocation_stays() {
    let refusals = async |cib: &str| {
        let mut found = findings_in(cib, WITH_PRIMARY, true).await;
        found.retain(|finding| finding.severity == Refuse);
        found
    };
    let stickiness = "name=\"resource-stickiness\" value=";
    let sticky = with_disk_on_the_primary()
        .replace(&format!("{stickiness}\"100\""), &format!("{stickiness}\"INFINITY\""));
    let found = refusals(&sticky).await;
    let [found] = &found[..] else { panic!("{found:?}") };
    let message = found.to_string();
    let command = "crm_resource --resource disk --meta --set-parameter resource-stickiness --parameter-value 1";
    assert!(
        message.ends_with(&format!("; disk would not leave its node; run: {command}")),
        "{message}"
    );

    // What the command does.
    let disk = "<primitive id=\"disk\" class=\"ocf\" provider=\"pacemaker\" type=\"Dummy\"";
    let option = format!(
        "<meta_attributes id=\"d\"><nvpair id=\"d-s\" {stickiness}\"1\"/></meta_attributes>"
    );
    let loose = sticky.replace(&format!("{disk}/>"), &format!("{disk}>{option}</primitive>"));
    assert_ne!(loose, sticky);
    assert_eq!(refusals(&loose).await, []);
}

#[tokio::test]
async fn only_a_ban_may_be_deleted() {
    let after_off = "<rsc_order id=\"mine\" first=\"off\" first-action=\"start\" then=\"msPostgresql\" \
                     then-action=\"promote\"/>";
    let by_name = "\"#uname\" operation=\"eq\" value=\"pg02\"";
    let disconnected = promoted("mine", "pg02", "-INFINITY")
        .replace(by_name, "\"pingd\" operation=\"not_defined\"");
    let deletion = "run: cibadmin --delete --xpath \"//rsc_location[.//@id='mine']\"";
    let change = "; fix what the constraint depends on, for example a lost connection or a stopped resource; \
                  change the constraint only if you know what it is for";
    for (constraint, remedy) in [
        (promoted("mine", "pg02", "-INFINITY"), deletion),
        (promoted("mine", "pg01", "900"), "; give the constraint a score closer to 0"),
        (after_off.to_owned(), change),
        (disconnected, change),
    ] {
        let found = findings(&constraint, true).await;
        let refusal = found.iter().find(|finding| finding.severity == Refuse).expect(remedy);
        assert!(refusal.to_string().ends_with(remedy), "{refusal}");
    }
}

#[tokio::test]
async fn options_of_the_resource_that_do_harm_later_are_named() {
    let maintenance = "<nvpair id=\"opt-m\" name=\"maintenance-mode\" value=\"true\"/></cluster";
    let quiet = CIB.replace("</cluster", maintenance);
    // Pacemaker will stop Postgres there, but not on the primary.
    let standby = "id=\"nodes-3\"><nvpair id=\"away\" name=\"standby\" value=\"on\"/>";
    let away = quiet.replace("id=\"nodes-3\">", standby);
    let agent = "provider=\"pgcm\" type=\"pgsql\">";
    let notify = "<meta_attributes id=\"m\"><nvpair id=\"n\" name=\"notify\" value=\"true\"/></meta_attributes>";
    let mut of_harmless = Vec::new();
    for harmless in [CIB, &quiet, &away] {
        of_harmless.extend(all_findings(harmless, true).await);
    }
    for (cib, check, severity, words) in [
        (quiet.replace("\"5432\"", "\"5433\""), "maintenance", Refuse, "restarts Postgres on all"),
        (CIB.replace("passfile=", "password="), "resource-options", Warn, "contains a password"),
        (
            CIB.replacen(agent, &format!("{agent}{notify}"), 1),
            "resource-options",
            Warn,
            "Pacemaker ignores notify of Postgresql",
        ),
        (
            // The standbys have a monitor with the same interval.
            CIB.replace("role=\"Promoted\" interval=\"1s\"", "role=\"Promoted\" interval=\"3s\""),
            "resource-options",
            Warn,
            "Pacemaker does not notice if the primary fails",
        ),
        (
            CIB.replace(
                "\"pcmk_host_check\" value=\"static-list\"",
                "\"pcmk_delay_base\" value=\"10s\"",
            ),
            "fencing",
            Warn,
            "fence waits up to 10s before it fences pg01",
        ),
    ] {
        let fits = |found: &Finding| {
            (found.check.name(), found.severity) == (check, severity)
                && found.to_string().contains(words)
        };
        let found = all_findings(&cib, true).await;
        assert!(found.iter().any(fits), "{words}: {found:?}");
        assert!(!of_harmless.iter().any(fits), "{words}: {of_harmless:?}");
    }
}

#[tokio::test]
async fn a_leftover_is_reported_once() {
    let ban = "cli-ban-msPostgresql-on-pg02";
    let found = reported(&promoted(ban, "pg02", "-INFINITY")).await;
    assert_eq!(found, [(Refuse, ban.to_owned())]);
}

#[tokio::test]
async fn a_scheduler_that_cannot_be_asked_is_reported_if_there_are_constraints() {
    assert_eq!(findings("", false).await, []);
    let found = findings(&promoted("mine", "pg01", "900"), false).await;
    let [Finding { severity: Warn, message, .. }] = &found[..] else { panic!("{found:?}") };
    assert!(message.says("`crm_simulate` is not installed"), "{message}");
}
