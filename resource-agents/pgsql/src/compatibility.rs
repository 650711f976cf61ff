//! The agent still takes the parameters, actions and attributes of earlier releases. See `tests/compatibility`.

#[path = "../../../tests/compatibility/release.rs"]
mod release;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use pgcm_pacemaker::xml::Element;
use pgcm_postgres::lsn::Lsn;
use pgcm_system::log::discard;

use self::release::{assert_kept, assert_listed};
use crate::{
    actions,
    cib::{Cib, Names, Node},
    code::OcfCode,
    parameters::Parameters,
    postgres::{rewind_files::RewindFiles, settings::Settings, slot::slot_name},
};

#[test]
fn the_agent_has_the_same_parameters_actions_and_attributes() {
    let described =
        Element::parse(&crate::meta_data::xml(pgcm_version::of_this_build!())).expect("XML");
    let mut today = BTreeSet::new();
    for element in described.descendants() {
        let name = element.attribute("name");
        if element.name == "action" {
            today.insert(format!("action {name}"));
        } else if let Some(content) = element.child("content") {
            let need = if element.attribute("required") == "1" { "required" } else { "optional" };
            today.insert(format!("parameter {name} {} {need}", content.attribute("type")));
            today.insert(format!("default {name} \"{}\"", content.attribute("default")));
        }
    }
    // The nodes of one cluster have different versions during an update.
    let names = format!("{:?}", Names::of("RESOURCE"));
    today.extend(names.split('"').skip(1).step_by(2).map(|it| format!("attribute {it}")));
    assert_listed("agent.txt", &today);
}

#[test]
fn every_action_is_implemented() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    // Without a data directory an action touches nothing else.
    let notes = tempfile::tempdir().unwrap();
    let env = BTreeMap::from([("HA_RSCTMP".to_owned(), notes.path().display().to_string())]);
    let is_unknown = |action: &String| {
        runtime.block_on(actions::run(action, &env, &discard())) == OcfCode::Unimplemented
    };
    assert!(is_unknown(&"migrate_to".to_owned()));
    assert_kept("agent-actions.txt", |release| {
        release.lines("agent-actions.txt").into_iter().filter(is_unknown).collect()
    });
}

/// The value with which the agent works for the parameter `name`, which was `given`.
fn arrived(read: Parameters, name: &str, given: &str) -> Option<String> {
    let path = |path: &Path| path.display().to_string();
    Some(match name {
        "pgdata" => path(&read.pgdata),
        "bindir" => path(&read.bindir?),
        "config" => path(&read.config?),
        "pgdba" => read.pgdba,
        "pgport" => read.port.to_string(),
        "socketdir" => path(&read.socketdir),
        "logfile" => path(&read.logfile?),
        "start_opt" => read.start_opt,
        "address" if read.address? == given.parse().ok()? => given.to_owned(),
        "repuser" => read.repuser,
        "primary_conninfo_opt" if read.secret.is_none() => read.conninfo_options,
        "certificate_name" => read.certificate_name,
        "rep_mode" => format!("{:?}", read.mode).to_lowercase(),
        "quorum_standbys" => read.quorum_standbys.to_string(),
        "strict" => read.strict.to_string(),
        "rewind" => read.rewind.to_string(),
        "replication_slots" => read.replication_slots.to_string(),
        "slot_wal_limit" => read.slot_wal_limit?,
        "sync_logical_slots" => read.sync_logical_slots.to_string(),
        _ => return None,
    })
}

#[test]
fn every_parameter_arrives() {
    let is_lost = |line: &String| {
        let (name, value) = line.split_once('=').expect("a name and a value");
        let given = [("pgdata", "/data"), (name, value)];
        let env = given.map(|(name, value)| (format!("OCF_RESKEY_{name}"), value.to_owned()));
        let read = Parameters::from_environment(&env.into()).ok();
        read.and_then(|read| arrived(read, name, value)).as_deref() != Some(value)
    };
    assert_kept("agent-parameters.txt", |release| {
        release.lines("agent-parameters.txt").into_iter().filter(is_lost).collect()
    });
}

/// What the agent would write for what it reads in the attribute `name`, which has `value`.
fn written_again(node: &Node, name: &str, value: &str) -> Option<String> {
    let names = Names::of("Postgresql");
    Some(match name {
        _ if name == names.status => node.status(&names)?.name().to_owned(),
        _ if name == names.data_status => match value.split_once('@') {
            Some((_, timeline)) => node.data_status(&names)?.since_timeline(timeline.parse().ok()?),
            None => node.data_status(&names)?.name().to_owned(),
        },
        _ if name == names.score => node.score(&names)?.to_string(),
        _ if name == names.baseline => Lsn(u64::from_str_radix(value, 16).ok()?).baseline(),
        _ if name == names.address => node.address(&names)?.to_string(),
        _ if name == names.shutdown_lsn => node.shutdown_position(&names)?.to_string(),
        _ if name == names.quorum => node.quorum_claim(&names)?.to_string(),
        _ => return None,
    })
}

#[test]
fn attributes_in_the_cib_come_back_whole() {
    assert_kept("stored/cib.xml", |release| {
        let xml = release.read("stored/cib.xml");
        let (mut broken, mut count) = (Vec::new(), 0);
        for node in Cib::parse(&xml).expect("a CIB").nodes.values() {
            for (name, value) in node.permanent.iter().chain(&node.transient) {
                count += 1;
                if written_again(node, name, value).as_ref() != Some(value) {
                    broken.push(format!("{name}={value} on {}", node.name));
                }
            }
        }
        assert_eq!(count, xml.matches("<nvpair ").count(), "all attributes are read");
        broken
    });
}

/// The lines of `old` that `new` lacks, without comments.
fn lost_lines(old: &str, new: &str) -> Vec<String> {
    let is_lost = |line: &&str| !line.starts_with('#') && !new.lines().any(|it| it == *line);
    old.lines().filter(is_lost).map(str::to_owned).collect()
}

#[test]
fn settings_come_back_whole() {
    assert_kept("stored/pgcm.conf", |release| {
        let old = release.read("stored/pgcm.conf");
        lost_lines(&old, &Settings::parse(&old).render(true))
    });
}

#[test]
fn the_mark_of_a_rewind_comes_back_whole() {
    assert_kept("stored/main.pgcm-rewind", |release| {
        let mark = RewindFiles::beside(&release.0.join("stored/main")).mark().ok().flatten();
        let written = mark.map(|mark| mark.render()).unwrap_or_default();
        lost_lines(&release.read("stored/main.pgcm-rewind/mark"), &written)
    });
}

#[test]
fn slots_keep_their_names() {
    assert_kept("stored/slots.txt", |release| {
        let old = release.read("stored/slots.txt");
        let slot = |node| format!("{node} {}\n", slot_name(node).expect("a short name"));
        let nodes = old.lines().filter_map(|line| line.split(' ').next());
        lost_lines(&old, &nodes.map(slot).collect::<String>())
    });
}
