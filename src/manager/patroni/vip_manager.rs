//! Finds the addresses that vip-manager moves to the member with Patroni's leader lock.

use std::net::IpAddr;

use pgcm_system::{
    files, proc, running,
    user::{FIRST_PERSON, Identity},
};

use crate::manager::{patroni::yaml, setup::USER};

/// vip-manager can ask the REST API instead of the store.
const PAGES: [&str; 4] = ["/leader", "/primary", "/master", "/read-write"];

/// The ID and the address of each vip-manager of the cluster `scope`.
pub(super) async fn of(scope: &str) -> Vec<(u32, IpAddr)> {
    let (postgres, mut all) = (Identity::of(USER).ok(), Vec::new());
    for process in running::of("vip-manager").into_iter().filter(|it| it.uid < FIRST_PERSON) {
        let read = |path: &str| files::read_commented(&process.path(path)).ok();
        let look = async { address(&process.args, &proc::environment(process.pid), read, scope) };
        // That user can send tasks to root, and a process can name any file.
        let found = match postgres.as_ref().filter(|it| it.uid == process.uid) {
            Some(user) => user.during(look).await.ok().flatten(),
            None => look.await,
        };
        all.extend(found.map(|address| (process.pid, address)));
    }
    all
}

/// An argument wins over a variable, and that over the file. The second name of a setting is that before version 1.0.
fn address(
    args: &[String],
    variables: &[(String, String)],
    read: impl Fn(&str) -> Option<String>,
    scope: &str,
) -> Option<IpAddr> {
    let words = Vec::from_iter(args.iter().flat_map(|it| it.splitn(2, '=')));
    let given = |name: &str| {
        let argument = words.windows(2).find(|it| {
            it[0].strip_prefix('-').is_some_and(|it| it.trim_start_matches('-') == name)
        });
        let variable = format!("VIP_{}", name.to_uppercase().replace('-', "_"));
        let variable =
            variables.iter().find(|(known, value)| *known == variable && !value.is_empty());
        argument.map(|it| it[1]).or(variable.map(|(_, value)| value.as_str()))
    };
    let file =
        given("config").and_then(read).and_then(|it| yaml::read(&it).ok()).unwrap_or_default();
    let setting = |name: &str| given(name).or(file[name].as_str());
    let key = setting("trigger-key").or(setting("key")).unwrap_or("/leader");
    let is_ours =
        PAGES.contains(&key) || key.ends_with(&format!("/{}/leader", scope.trim_matches('/')));
    setting("ip").filter(|_| is_ours)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_this_cluster_is_found_wherever_it_is_set() {
        let file = "ip: 10.0.0.1 # floats\ntrigger-key: \"/service/shop/leader\"\n";
        for (args, variable, expected) in [
            ("--config=a.yml", ("", ""), Some(1)),
            ("--config a.yml", ("VIP_IP", "10.0.0.2"), Some(2)),
            ("-ip=10.0.0.3 -key=/db/shop/leader", ("VIP_IP", "10.0.0.2"), Some(3)),
            ("--config=a.yml", ("VIP_TRIGGER_KEY", "/shop/workshop/leader"), None),
            ("--config=missing.yml", ("", ""), None),
        ] {
            let args = Vec::from_iter(args.split(' ').map(str::to_owned));
            let read = |path: &str| (path == "a.yml").then(|| file.to_owned());
            let found = address(&args, &[(variable.0.into(), variable.1.into())], read, "shop");
            assert_eq!(found, expected.map(|it| [10, 0, 0, it].into()), "{args:?}");
        }
    }
}
