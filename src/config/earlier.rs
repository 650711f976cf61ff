//! Forms of settings that earlier versions of pgcm accepted. They still load.

use std::net::{Ipv4Addr, SocketAddr};

use pgcm_system::address::OwnAddress;
use toml::de::{DeTable, DeValue};

use crate::config::{
    Config,
    source::{Note, line_at},
};

/// Takes `api.token-file` out of `table`, which was parsed from `text`. The file with the token is never read.
pub(super) fn take_token_file(table: &mut DeTable<'_>, text: &str) -> Option<Note> {
    let DeValue::Table(api) = table.get_mut("api")?.get_mut() else { return None };
    let value = api.remove("token-file")?;
    let words = format!(
        "line {}: api.token-file is ignored, because certificates replace the token. Create them with `pgcm create-ca` \
         and `pgcm create-certificate` if this machine has none, and delete the line",
        line_at(text, value.span().start)
    );
    let is_empty = value.get_ref().as_str() == Some("");
    Some(if is_empty { Note::Hint(words) } else { Note::Warning(words) })
}

/// Accepts values that are doubtful, but with which an earlier version ran.
pub(super) fn tolerate(config: &mut Config) -> Vec<Note> {
    let mut templates = Vec::new();
    for template in config.proxy.templates.drain(..) {
        if !templates.contains(&template) {
            templates.push(template);
        }
    }
    config.proxy.templates = templates;
    let login = remove_logins(&mut config.etcd.endpoints);
    login.into_iter().chain(unreachable_listeners(config)).map(Note::Warning).collect()
}

/// No version has sent them to etcd. They must go, because errors that name a member are sent to other machines.
fn remove_logins(endpoints: &mut [String]) -> Option<String> {
    let mut found = false;
    for endpoint in endpoints {
        if let Some((scheme, rest)) = endpoint.split_once("://")
            && let Some((login, member)) = rest.rsplit_once('@')
            && !login.contains('/')
        {
            *endpoint = format!("{scheme}://{member}");
            found = true;
        }
    }
    found.then(|| {
        "the user and the password in a URL of etcd.endpoints are ignored; give them as etcd.username and \
         etcd.password-file"
            .to_owned()
    })
}

/// The API is called at the address of this machine. This is no error: a machine may run only one of the daemons.
fn unreachable_listeners(config: &Config) -> Vec<String> {
    if !config.node.address.parse().is_ok_and(OwnAddress::is_ipv6) {
        return Vec::new();
    }
    let listeners =
        [("supervise", &config.api.supervise_listen), ("proxy", &config.api.proxy_listen)];
    let unreachable = listeners.into_iter().filter_map(|(daemon, listen)| {
        let at = listen.parse::<SocketAddr>().ok().filter(|at| at.ip() == Ipv4Addr::UNSPECIFIED)?;
        Some(format!(
            "api.{daemon}-listen is `{listen}`, but node.address is for IPv6, so no planned failover reaches `pgcm \
             {daemon}` here; give [::]:{}, which serves both",
            at.port()
        ))
    });
    unreachable.collect()
}
