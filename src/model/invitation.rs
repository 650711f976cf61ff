//! What a machine needs to join a cluster: a token, and what the cluster tells its holder.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::model::StoreKind;

/// How many hexadecimal digits the pin and the secret of a token have.
pub const DIGITS: usize = 32;

/// What a machine joins as.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A Postgres node; it may move the primary
    Node,
    /// An application machine with a PgBouncer; it only answers calls
    App,
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        clap::ValueEnum::from_str(text, false)
    }
}

/// Lets a machine find the holder of the CA's key, and lets both recognize each other.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// Only for people and for early errors. The holder of the key remembers the real one.
    pub role: Role,
    /// The API of the supervise that has the key.
    pub api: SocketAddr,
    /// The beginning of the checksum of that machine's public key.
    pub pin: String,
    pub secret: String,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { role, api, pin, secret } = self;
        write!(f, "{role}_{}_{}_{pin}_{secret}", api.ip(), api.port())
    }
}

/// Leaves out the secret.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a token for the role {} of {}", self.role, self.api)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("this is not a token; copy the whole word that `pgcm init` or `pgcm token` has printed")]
pub struct NotAToken;

impl FromStr for Token {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts: Vec<&str> = text.trim().split('_').collect();
        let [role, ip, port, pin, secret] = parts[..] else { return Err(NotAToken) };
        let digits = |it: &str| {
            let is_whole = it.len() == DIGITS && it.bytes().all(|it| it.is_ascii_hexdigit());
            is_whole.then(|| it.to_owned())
        };
        let token = || {
            let api = SocketAddr::new(ip.parse().ok()?, port.parse().ok()?);
            Some(Self { role: role.parse().ok()?, api, pin: digits(pin)?, secret: digits(secret)? })
        };
        token().ok_or(NotAToken)
    }
}

/// A node, as its cluster manager knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    /// Empty if its host name does not resolve.
    pub addresses: Vec<IpAddr>,
    /// The port of Postgres.
    pub port: u16,
    /// The port at which load balancers ask the cluster manager for the role of the node.
    pub role_port: Option<u16>,
    /// Whether its Postgres runs.
    pub runs: bool,
    pub is_primary: bool,
}

/// A load balancer or a floating address that leads to the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Front {
    pub address: SocketAddr,
    /// The port of the PgBouncer on the primary's node that it leads to. `None`: it leads to Postgres.
    pub pooler: Option<u16>,
    /// The address moves with the primary, so each of its ports leads to the primary's node.
    #[serde(default)]
    pub is_floating: bool,
}

impl Front {
    /// `port` is that of Postgres.
    pub fn floating(address: IpAddr, port: u16) -> Self {
        Self { address: SocketAddr::new(address, port), pooler: None, is_floating: true }
    }
}

/// What the holder of a token is told. It contains nothing of the cluster manager's secrets.
#[derive(Clone, Serialize, Deserialize)]
pub struct Invitation {
    pub system_identifier: String,
    /// The CAs of the cluster, as PEM.
    pub ca: String,
    pub store: Access,
    pub nodes: Vec<Node>,
    pub fronts: Vec<Front>,
    /// `web.supervise-listen`, at which proxies ask the nodes.
    pub web_listen: String,
}

/// How pgcm reaches its keys in the store.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Access {
    #[serde(default)]
    pub kind: StoreKind,
    #[serde(default)]
    pub datacenter: String,
    pub endpoints: Vec<String>,
    pub namespace: String,
    pub primary_key: String,
    /// pgcm's own user, and its password. Consul's token is a password without a user.
    pub user: Option<(String, String)>,
    /// The CAs of the members, as PEM.
    pub ca: Option<String>,
    /// Whether pgcm shows a certificate there. Each machine needs its own.
    pub shows_certificate: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_reads_back_and_a_part_of_it_does_not() {
        for api in ["10.0.0.11:8080", "[fd00::11]:8090"] {
            let (pin, secret) = ("a".repeat(DIGITS), "1".repeat(DIGITS));
            let token = Token { role: Role::App, api: api.parse().expect("valid"), pin, secret };
            let text = token.to_string();
            assert_eq!(format!("{text}\n").parse::<Token>().expect("a token"), token);
            assert!((0..text.len()).all(|end| text[..end].parse::<Token>().is_err()));
            assert!(!format!("{token:?}").contains(&token.secret));
        }
    }
}
