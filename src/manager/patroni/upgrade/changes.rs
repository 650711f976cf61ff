//! How the settings of Patroni differ between the clusters of an upgrade. No IO.

use pgcm_postgres::upgrade::slots::PREFIX;
use serde_json::{Value, json};

use crate::{
    config::check::is_stop_hook,
    manager::{
        patroni::{
            hook_setting,
            roles::PARAMETERS,
            settings::{patch, split},
        },
        upgrade::{
            Settings, archive,
            layout::{Layout, Time},
        },
    },
};

/// The programs of the operator. Only one cluster may run them, because they may move an address.
const CALLBACKS: [&str; 3] = ["before_stop", "callbacks", "pre_promote"];
const METHODS: [&str; 2] = ["create_replica_method", "create_replica_methods"];

/// A path of keys, and its new value. Null removes it.
pub(super) type Change = (Vec<String>, Value);

pub(super) fn change(path: &[&str], value: impl Into<Value>) -> Change {
    (path.iter().map(|it| (*it).to_owned()).collect(), value.into())
}

pub(super) fn at<'a>(all: &'a Value, path: &[&str]) -> &'a Value {
    path.iter().fold(all, |it, name| &it[*name])
}

/// One patch with all `changes`.
pub(super) fn merged(changes: impl IntoIterator<Item = Change>) -> Value {
    let mut all = json!({});
    for (path, value) in changes {
        patch(&mut all, path.into_iter().rfold(value, |inner, key| json!({key: inner})));
    }
    all
}

/// Removes the keys that a patch has set to null.
fn without_nulls(value: &mut Value) {
    if let Some(map) = value.as_object_mut() {
        map.retain(|_, it| !it.is_null());
        map.values_mut().for_each(without_nulls);
    }
}

/// A change for each text at or below `path` in `all` that `rewrite` changes.
fn rewritten(all: &Value, path: &[&str], rewrite: &dyn Fn(&str, &str) -> String) -> Vec<Change> {
    match at(all, path) {
        Value::Object(map) => {
            map.keys().flat_map(|key| rewritten(all, &[path, &[key]].concat(), rewrite)).collect()
        }
        old => {
            let new = with_texts(old, &|text| rewrite(path.last().unwrap_or(&""), text));
            Vec::from_iter((new != *old).then(|| change(path, new)))
        }
    }
}

/// The `value` with what `rewrite` makes of each text in it.
fn with_texts(value: &Value, rewrite: &dyn Fn(&str) -> String) -> Value {
    match value {
        Value::String(text) => rewrite(text).into(),
        Value::Array(all) => all.iter().map(|it| with_texts(it, rewrite)).collect(),
        Value::Object(all) => {
            all.iter().map(|(key, it)| (key.clone(), with_texts(it, rewrite))).collect()
        }
        other => other.clone(),
    }
}

/// The changes that give `listen` and `connect_address` in this `section` another `port`.
pub(super) fn ports(own: &Value, section: &str, port: u16) -> Vec<Change> {
    let moved = |key| {
        let place = own[section][key].as_str()?;
        let hosts = split(place).1.and(place.rsplit_once(':')).map_or(place, |(hosts, _)| hosts);
        Some(change(&[section, key], format!("{hosts}:{port}")))
    };
    ["listen", "connect_address"].into_iter().filter_map(moved).collect()
}

/// The settings of the archive that `all` has, with their paths and values.
fn archive_settings(all: &Value) -> Vec<([&'static str; 3], String)> {
    let parts = PARAMETERS.into_iter().chain(["recovery_conf"]);
    let paths = parts.flat_map(|part| archive::NAMES.map(|name| ["postgresql", part, name]));
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let paths = paths.filter(|path| !at(all, path).is_null());
    // A value for standbys that reaches no archive stays with them, and so does the `archive_mode` of each role.
    let counts = |([_, part, name], value): &([&str; 3], String)| match *part {
        "parameters" | "recovery_conf" => true,
        "parameters_primary" => *name != "archive_mode",
        _ => archive::inert(name, value).is_some(),
    };
    paths.map(|path| (path, text(at(all, &path)))).filter(counts).collect()
}

/// The changes that let standbys be copied only from their primary. Other methods know the old version, or its backups.
fn plain_copies(all: &Value) -> impl Iterator<Item = Change> {
    let is_other = |key: &&str| {
        all["postgresql"][*key].as_array().is_some_and(|it| it.iter().any(|it| it != "basebackup"))
    };
    METHODS
        .into_iter()
        .filter(is_other)
        .map(|key| change(&["postgresql", key], json!(["basebackup"])))
}

/// The changes of a member's `own` settings that make it run the new cluster at this `time`, at the interim port.
fn moved(own: &Value, layout: &Layout, time: Time) -> Vec<Change> {
    let mut all =
        rewritten(own, &["postgresql"], &|name, value| layout.rewritten(name, value, time));
    let has_config = !own["postgresql"]["config_dir"].is_null();
    let config = has_config.then(|| ("config_dir", layout.config_at(time)));
    let directories = [("data_dir", layout.data.at(time)), ("bin_dir", layout.programs.at(time))];
    let directories = directories.into_iter().chain(config);
    all.extend(directories.map(|(key, path)| change(&["postgresql", key], path.to_string_lossy())));
    all.extend(ports(own, "postgresql", layout.interim_port).into_iter().chain(plain_copies(own)));
    all
}

/// The hook for members at any port, if `command` has pgcm's. The operator's own part stays only if it `is_kept`.
fn hook(command: &Value, is_kept: bool) -> Value {
    match command.as_str().filter(|it| is_stop_hook(it)) {
        Some(ours) => hook_setting::installed(
            hook_setting::first_command(ours),
            is_kept.then_some(ours),
            None,
        )
        .into(),
        None if is_kept => command.clone(),
        None => Value::Null,
    }
}

/// The changes that take the operator's programs out of `all`.
fn without_callbacks(all: &Value) -> impl Iterator<Item = Change> {
    let present = CALLBACKS.into_iter().filter(|key| !all["postgresql"][*key].is_null());
    present.map(|key| change(&["postgresql", key], hook(&all["postgresql"][key], false)))
}

/// The name of the new cluster while both run.
pub(super) fn interim_scope(layout: &Layout) -> String {
    format!("{}-{}", layout.cluster, layout.to)
}

/// The file that the second Patroni reads after the member's `own` ones. Its API has `api_port`, and it writes passwords to
/// `pgpass`.
pub(super) fn overlay(own: &Value, layout: &Layout, api_port: u16, pgpass: &str) -> Value {
    let mut all = moved(own, layout, Time::Interim);
    all.extend(ports(own, "restapi", api_port).into_iter().chain(without_callbacks(own)));
    // The dynamic configuration has them.
    all.extend(archive_settings(own).into_iter().map(|(path, _)| change(&path, Value::Null)));
    // Without `bootstrap`, a member cannot create an empty cluster.
    let removed =
        [&["bootstrap"][..], &["log", "dir"]].into_iter().filter(|it| !at(own, it).is_null());
    all.extend(removed.map(|path| change(path, Value::Null)));
    let mut options = vec![json!({"checkpoint": "fast"})];
    options.extend(layout.wal.iter().map(|it| json!({"waldir": it.interim})));
    all.extend([
        change(&["scope"], interim_scope(layout)),
        change(&["watchdog", "mode"], "off"),
        change(&["postgresql", "pgpass"], pgpass),
        change(&["postgresql", "basebackup"], options),
    ]);
    merged(all)
}

/// The first dynamic configuration of the new cluster, from the `old` one and the first member's `own` settings.
pub(super) fn first_dynamic(old: &Value, own: &Value, layout: &Layout, wanted: &Settings) -> Value {
    let mut all = rewritten(old, &["postgresql"], &|name, value| {
        layout.rewritten(name, value, Time::Interim)
    });
    all.extend(plain_copies(old).chain(without_callbacks(old)));
    let mut settings = [archive_settings(old), archive_settings(own)].concat();
    // The last one stays, and those of the role win in Patroni.
    settings.sort_by_key(|([_, part, _], _)| *part == "parameters_primary");
    for ([section, part, name], value) in settings {
        let value = archive::inert(name, &value).map_or(value, str::to_owned);
        all.push(change(&[section, part, name], Value::Null));
        all.push(change(&[section, "parameters", name], Some(value).filter(|it| !it.is_empty())));
    }
    // In `parameters` it would make Patroni ignore all of `recovery_conf`.
    let has_recovery = [old, own].iter().any(|it| !it["postgresql"]["recovery_conf"].is_null());
    let part = |name| {
        if has_recovery && name == "restore_command" { "recovery_conf" } else { "parameters" }
    };
    all.extend(
        wanted
            .iter()
            .map(|(name, value)| change(&["postgresql", part(name.as_str()), name], &**value)),
    );
    // Nobody reads from the permanent slots of the copy yet.
    all.push(change(&["slots"], Value::Null));
    let is_others = |it: &&Value| !it["name"].as_str().is_some_and(|name| name.starts_with(PREFIX));
    let ignored = Vec::from_iter(
        old["ignore_slots"].as_array().into_iter().flatten().filter(is_others).cloned(),
    );
    all.push(change(&["ignore_slots"], Some(ignored).filter(|it| !it.is_empty())));
    let mut new = old.clone();
    patch(&mut new, merged(all));
    without_nulls(&mut new);
    new
}

/// The names of the permanent slots in the `dynamic` configuration, if it has any.
pub(super) fn permanent_slots(dynamic: &Value) -> Option<String> {
    let names = Vec::from_iter(dynamic["slots"].as_object()?.keys().map(String::as_str));
    (!names.is_empty()).then(|| names.join(", "))
}

/// The patch that pauses the new cluster, and gives its dynamic configuration, `now`, what only the `old` one had.
pub(super) fn held(now: &Value, old: &Value, layout: &Layout) -> Value {
    let mut old = old.clone();
    let paths =
        rewritten(&old, &["postgresql"], &|name, value| layout.rewritten(name, value, Time::Final));
    patch(&mut old, merged(paths));
    let mut all = rewritten(now, &["postgresql"], &|_, value| layout.unswapped(value));
    let present = CALLBACKS.into_iter().filter(|key| !old["postgresql"][*key].is_null());
    all.extend(
        present.map(|key| change(&["postgresql", key], hook(&old["postgresql"][key], true))),
    );
    all.extend(
        Some(&old["slots"]).filter(|it| !it.is_null()).map(|it| change(&["slots"], it.clone())),
    );
    all.push(change(&["pause"], true));
    merged(all)
}

/// The changes of a member's `own` files after which the usual unit runs the new cluster, which has this `dynamic`
/// configuration.
pub(super) fn adopted(own: &Value, dynamic: &Value, layout: &Layout) -> Vec<Change> {
    let rewrite = |name: &str, value: &str| layout.rewritten(name, value, Time::Final);
    let sections = own.as_object().into_iter().flatten().map(|(name, _)| &**name);
    let sections = sections
        .filter(|it| !["bootstrap", "name", "namespace", "postgresql", "scope"].contains(it));
    let mut all = Vec::from_iter(sections.flat_map(|it| rewritten(own, &[it], &rewrite)));
    all.extend(moved(own, layout, Time::Final));
    for (path @ [_, _, name], old) in archive_settings(own) {
        let shared = archive_settings(dynamic).into_iter().find(|([_, _, it], _)| *it == name);
        let new = shared.map(|(_, value)| value).or(archive::inert(name, &old).map(str::to_owned));
        all.extend(new.map(|value| change(&path, value)));
    }
    all
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::manager::{patroni::roles::Role, upgrade::layout::tests::debian};

    pub(crate) fn patched(all: &Value, change: Value) -> Value {
        let mut all = all.clone();
        patch(&mut all, change);
        without_nulls(&mut all);
        all
    }

    pub(crate) fn own() -> Value {
        json!({
            "scope": "15-main", "bootstrap": {"dcs": {}}, "watchdog": {"mode": "required"},
            "restapi": {"listen": "[::]:8008", "certfile": "/etc/postgresql/15/main/api.crt"},
            "postgresql": {
                "listen": "a,b", "connect_address": "a:5432", "data_dir": "main", "callbacks": {"on_start": "/opt/vip"},
                "create_replica_methods": ["pgbackrest", "basebackup"], "recovery_conf": {"restore_command": "old %p"},
                "parameters": {"archive_mode": "on", "archive_command": "old %p", "log_filename": "15-main.log"},
            },
        })
    }

    #[test]
    fn the_copy_has_nothing_that_leads_to_the_old_cluster() {
        let old = json!({"slots": {"barman": {"type": "physical"}}, "ignore_slots": [{"name": "upgrade_pgcm_1"}],
            "postgresql": {"pre_promote": "/opt/fence", "before_stop": "/usr/bin/pgcm before-stop -- /opt/drain",
                "parameters": {"archive_cleanup_command": "old %r"}}});
        let second = patched(&own(), overlay(&own(), &debian(), 8009, "/pgpass"));
        let dynamic = first_dynamic(&old, &own(), &debian(), &Settings::new());
        for word in [
            "old",
            "/opt/",
            "pgbackrest",
            "required",
            "barman",
            "upgrade_pgcm",
            "5432",
            "8008",
            "dcs",
        ] {
            assert!(!format!("{second}{dynamic}").contains(word), "{word} in {second}{dynamic}");
        }
        assert_eq!([&second["scope"], &second["postgresql"]["listen"]], ["15-main-17", "a,b:5433"]);
        assert_eq!(
            dynamic["postgresql"]["parameters"],
            json!({"archive_mode": "on", "archive_command": "true"})
        );

        let back = patched(&dynamic, held(&dynamic, &old, &debian()));
        assert_eq!([&back["slots"], &back["pause"]], [&old["slots"], &json!(true)]);
        assert_eq!(back["postgresql"]["pre_promote"], "/opt/fence");
        assert_eq!(
            back["postgresql"]["before_stop"],
            "/usr/bin/pgcm before-stop --own-port -- /opt/drain"
        );
    }

    #[test]
    fn the_usual_file_keeps_its_callbacks_and_gets_the_new_archive() {
        let wanted = Settings::from([("archive_command".into(), "new %p".into())]);
        let dynamic = first_dynamic(&json!({}), &own(), &debian(), &wanted);
        let mut expected = own();
        expected["restapi"]["certfile"] = json!("/etc/postgresql/17/main/api.crt");
        let changes = json!({
            "listen": "a,b:5433", "connect_address": "a:5433", "data_dir": "/var/lib/postgresql/17/main",
            "bin_dir": "/usr/lib/postgresql/17/bin", "create_replica_methods": ["basebackup"],
            "recovery_conf": {"restore_command": ""},
            "parameters": {"archive_command": "new %p", "log_filename": "17-main.log"},
        });
        patch(&mut expected["postgresql"], changes);
        assert_eq!(patched(&own(), merged(adopted(&own(), &dynamic, &debian()))), expected);
        assert_eq!(patched(&expected, merged(adopted(&expected, &dynamic, &debian()))), expected);
    }

    #[test]
    fn the_archive_of_a_single_role_is_replaced_too() {
        let old = json!({"postgresql": {"parameters_primary": {"archive_command": "old %p", "archive_mode": "on"},
            "parameters_standby_leader": {"archive_command": "old %p"}}});
        let own = json!({"postgresql": {"parameters": {"archive_command": ""}, "parameters_replica":
            {"archive_command": "", "archive_mode": "off", "restore_command": "old %f"}}});
        let second = patched(&own, overlay(&own, &debian(), 8009, "/pgpass"));
        for (wanted, command) in [(None, "true"), (Some("new %p"), "new %p")] {
            let wanted =
                Settings::from_iter(wanted.map(|it| ("archive_command".into(), it.into())));
            let dynamic = first_dynamic(&old, &own, &debian(), &wanted);
            let usual = patched(&own, merged(adopted(&own, &dynamic, &debian())));
            assert!(
                !format!("{second}{usual}{dynamic}").contains("old %"),
                "{second}{usual}{dynamic}"
            );
            for files in [&second, &usual] {
                let sections = [&files["postgresql"], &dynamic["postgresql"]];
                let archive = |role: Role| {
                    ["archive_mode", "archive_command"].map(|it| role.parameter(&sections, it))
                };
                assert_eq!(
                    [Role::Primary, Role::Replica].map(archive),
                    [["on", command], ["off", ""]]
                );
            }
        }
    }
}
