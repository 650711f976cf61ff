use std::{fs, path::PathBuf};

use proptest::prelude::*;

use super::{parse::refusal, *};

fn data() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/crm_mon")
}

/// Every recording of a situation: its name and text.
fn recordings(situation: &str) -> Vec<(String, String)> {
    let dir = data().join(situation);
    let mut found: Vec<_> = fs::read_dir(&dir)
        .unwrap_or_else(|error| panic!("{}: {error}", dir.display()))
        .map(|entry| entry.unwrap().path())
        .map(|path| (path.display().to_string(), fs::read_to_string(&path).unwrap()))
        .collect();
    found.sort();
    assert!(!found.is_empty(), "nothing was recorded of {situation}");
    found
}

fn views(situation: &str) -> Vec<(String, PacemakerView)> {
    let parse = |(name, text): (String, String)| {
        let view = PacemakerView::parse(&text, "Postgresql");
        (name.clone(), view.unwrap_or_else(|error| panic!("{name}: {error:?}")))
    };
    recordings(situation).into_iter().map(parse).collect()
}

#[test]
fn without_its_constraint_the_role_leaves_for_a_node_online_of_as_high_a_score() {
    for (name, mut view) in views("healthy") {
        let promoted = view.promoted()[0].to_owned();
        let own = view.nodes.iter().position(|node| node.name == promoted).unwrap();
        let other = (own + 1) % view.nodes.len();
        let rival = view.nodes[other].name.clone();
        let attribute = || "master-Postgresql".to_owned();
        assert_eq!(view.without_constraint(), RoleAfterRemoval::Stays, "{name}");
        let as_high = view.nodes[own].attributes[&attribute()].clone();
        let leaves = RoleAfterRemoval::Leaves { promoted, rival };
        for score in [as_high.as_str(), "INFINITY"] {
            view.nodes[other].attributes.insert(attribute(), score.to_owned());
            assert_eq!(view.without_constraint(), leaves, "{name}: {score}");
        }
        view.nodes[other].online = false;
        assert_eq!(view.without_constraint(), RoleAfterRemoval::Stays, "{name}");
        view.nodes[other].online = true;
        view.nodes[own].attributes.remove(&attribute());
        assert_eq!(view.without_constraint(), leaves, "{name}: no score yet");
        view.nodes.iter_mut().for_each(|node| node.attributes.clear());
        assert_eq!(view.without_constraint(), RoleAfterRemoval::Stays, "{name}: no scores");
        view.instances[0].role = Role::Other("Promoting".to_owned());
        let node = view.instances[0].node.clone().expect("a node");
        assert_eq!(view.without_constraint(), RoleAfterRemoval::Promoting { node }, "{name}");
    }
    for (name, view) in views("mid-switchover") {
        assert_eq!(view.without_constraint(), RoleAfterRemoval::Nobody, "{name}: demoting");
    }
}

#[test]
fn a_primary_with_the_score_of_a_standby_needs_its_constraint_although_no_rival_shows() {
    for (name, mut view) in views("healthy") {
        let node = view.promoted()[0].to_owned();
        view.nodes.iter_mut().for_each(|it| it.attributes.clear());
        let (ours, paf) = ("ocf:pgcm:pgsql", "ocf:heartbeat:pgsqlms");
        for (agent, score, is_needed) in [
            (ours, 100, true),
            (ours, 1000, false),
            (paf, 1000, true),
            (paf, 1001, false),
            ("ocf:own:db", 10, false),
        ] {
            agent.clone_into(&mut view.agent);
            let own = view.nodes.iter_mut().find(|it| it.name == node).unwrap();
            own.attributes.insert("master-Postgresql".to_owned(), score.to_string());
            let expected = match is_needed {
                true => RoleAfterRemoval::Promoting { node: node.clone() },
                false => RoleAfterRemoval::Stays,
            };
            assert_eq!(view.without_constraint(), expected, "{name}: {agent} with {score}");
        }
    }
}

#[test]
fn the_agent_has_the_same_name_with_two_colons() {
    for (name, text) in recordings("healthy") {
        let agent = |text: &str| PacemakerView::parse(text, "Postgresql").unwrap().agent;
        assert_eq!(agent(&text.replace("\"ocf:", "\"ocf::")), agent(&text), "{name}");
    }
}

#[test]
fn a_healthy_cluster_is_read_in_full() {
    for (name, view) in views("healthy").into_iter().chain(views("legacy")) {
        assert!(view.quorum && view.fencing && !view.maintenance, "{name}");
        // The playground has one for all nodes, the other clusters one for each.
        let devices = if name.contains("/pgcm-") { 1 } else { 3 };
        assert_eq!(view.fencing_devices, devices, "{name}");
        assert_eq!(view.has_fence_history, !name.contains("/crm_mon/legacy/"), "{name}");
        assert_eq!(view.nodes.len(), 3, "{name}");
        assert!(view.nodes.iter().all(|node| node.online && !node.unclean), "{name}");
        assert_eq!(view.clone.as_deref(), Some("msPostgresql"), "{name}");
        assert!(view.agent.starts_with("ocf:"), "{name}: {}", view.agent);
        assert_eq!((view.promoted().len(), view.instances.len()), (1, 3), "{name}");
        assert!(view.instances.iter().all(|instance| instance.managed), "{name}");
        assert!(view.bans.is_empty(), "{name}: bans of other resources are none of ours");
        assert_eq!(view.promoted_role_name(), "Promoted", "{name}");
    }
}

#[test]
fn a_fencing_device_counts_where_it_is_started_be_it_cloned_or_not() {
    for (name, text) in recordings("healthy").into_iter().chain(recordings("legacy")) {
        let devices =
            |text: &str| PacemakerView::parse(text, "Postgresql").unwrap().fencing_devices;
        let stopped = text.replace("role=\"Started\"", "role=\"Stopped\"");
        assert_eq!(devices(&stopped), 0, "{name}");
        let other = text.replace("\"stonith:", "\"ocf:");
        assert_eq!(devices(&other), 0, "{name}");
        let clone = text.replace("<resources>", "<resources><clone id=\"fence-everywhere\">");
        let cloned = clone.replace("</resources>", "</clone></resources>");
        assert_eq!(devices(&cloned), devices(&text), "{name}");
    }
}

#[test]
fn node_attributes_are_read() {
    let (name, view) =
        views("healthy").into_iter().find(|(name, _)| name.contains("/pgsql-")).unwrap();
    let primary = view.node(view.promoted()[0]).unwrap();
    assert_eq!(primary.attributes["Postgresql-status"], "PRI", "{name}");
    assert_eq!(primary.attributes["master-Postgresql"], "1000", "{name}");
}

#[test]
fn what_is_wrong_with_nodes_and_actions_is_read() {
    for (name, view) in views("maintenance") {
        assert!(view.maintenance, "{name}");
        assert!(view.instances.iter().all(|instance| !instance.managed), "{name}");
    }
    for (name, view) in views("node-in-standby") {
        let standby: Vec<_> = view.nodes.iter().filter(|node| node.standby).collect();
        assert_eq!(standby.len(), 1, "{name}");
    }
    for (name, view) in views("failed-actions") {
        assert_eq!(view.fail_counts.len(), 1, "{name}: {:?}", view.fail_counts);
        assert_eq!(view.failures[0].task, "monitor", "{name}");
        assert_eq!(view.failures[0].node, view.fail_counts[0].node, "{name}");
    }
    for (name, view) in views("leftover-ban") {
        assert!(view.bans[0].id.starts_with("cli-ban-"), "{name}");
        assert!(view.nodes.iter().any(|it| it.name == view.bans[0].node), "{name}");
        let text = fs::read_to_string(&name).unwrap().replace("\"-1000000\"", "\"-5\"");
        let mild = PacemakerView::parse(&text, "Postgresql").unwrap();
        assert!(mild.bans.is_empty(), "{name}: a preference is not a ban");
    }
    for (name, view) in views("standby-lost") {
        assert_eq!(view.nodes.iter().filter(|node| !node.online).count(), 1, "{name}");
        assert_eq!(view.fence_events[0].status, "success", "{name}");
    }
    for (name, view) in views("no-dc") {
        assert!(!view.has_fence_history, "{name}: the fencing daemon does not answer yet");
    }
    for (name, view) in views("primary-unclean") {
        let unclean = view.nodes.iter().find(|node| node.unclean).expect(&name);
        assert_eq!(view.promoted(), [unclean.name.as_str()], "{name}");
    }
}

#[test]
fn both_role_names_in_any_case_and_unknown_things_are_understood() {
    let (_, text) = recordings("healthy").remove(0);
    let known = PacemakerView::parse(&text, "Postgresql").unwrap();
    let older = text
        .replace("role=\"Promoted\"", "role=\"MASTER\" colour=\"blue\"")
        .replace("role=\"Unpromoted\"", "role=\"slave\"")
        .replace("</summary>", "<weather rain=\"true\"/></summary>");
    assert_eq!(PacemakerView::parse(&older, "Postgresql").unwrap(), known);
}

#[test]
fn copies_that_are_numbered_belong_to_the_primitive() {
    let (_, text) = recordings("healthy").remove(0);
    let numbered = text.replace("<resource id=\"Postgresql\"", "<resource id=\"Postgresql:2\"");
    assert_eq!(PacemakerView::parse(&numbered, "Postgresql").unwrap().promoted().len(), 1);
}

#[test]
fn a_clone_id_is_answered_with_its_primitive() {
    let (_, text) = recordings("healthy").remove(0);
    let error = PacemakerView::parse(&text, "msPostgresql").unwrap_err();
    assert_eq!(
        error.to_string(),
        "`msPostgresql` is a clone; set pacemaker.resource to the primitive in it: Postgresql"
    );
    let error = PacemakerView::parse(&text, "postgres").unwrap_err();
    assert_eq!(
        error.to_string(),
        "Pacemaker has no resource `postgres`; set pacemaker.resource to one of: Postgresql"
    );
}

#[test]
fn an_error_status_in_well_formed_xml_is_an_error_with_its_reason() {
    for (name, text) in recordings("pacemaker-stopped") {
        let error = PacemakerView::parse(&text, "Postgresql").unwrap_err();
        let CrmMonError::Refused { code: 102, errors, .. } = &error else {
            panic!("{name}: {error:?}")
        };
        assert!(
            errors.iter().any(|error| error.contains("onnection refused")),
            "{name}: {errors:?}"
        );
        assert_eq!(refusal(&text), Some(error));
    }
}

#[test]
fn pacemaker_before_2_1_calls_the_promoted_role_master() {
    let mut view = views("healthy").remove(0).1;
    for (version, role) in [
        ("1.1.24-3.el7", "Master"),
        ("2.0.5-ba59be7122", "Master"),
        ("2.1.5-a3f44794f94", "Promoted"),
    ] {
        version.clone_into(&mut view.version);
        assert_eq!(view.promoted_role_name(), role, "{version}");
    }
}

proptest! {
    #[test]
    fn xml_that_was_cut_anywhere_is_an_error_and_never_a_panic(cut in 0.0..1.0_f64) {
        for situation in ["healthy", "no-quorum-majority", "pacemaker-stopped", "legacy"] {
            let (_, text) = recordings(situation).remove(0);
            let text = text.trim_end();
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss,
                reason = "any cut will do")]
            let mut end = (text.len() as f64 * cut) as usize;
            while !text.is_char_boundary(end) { end -= 1; }
            prop_assert!(PacemakerView::parse(&text[..end], "Postgresql").is_err());
        }
    }

    #[test]
    fn noise_is_an_error_and_never_a_panic(noise in "\\PC{0,200}") {
        prop_assert!(PacemakerView::parse(&noise, "Postgresql").is_err());
    }
}
