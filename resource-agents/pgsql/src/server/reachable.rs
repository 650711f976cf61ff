//! Whether clients and the other nodes can reach this node's Postgres. If not, it must not become the primary.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use pgcm_system::listening::listens;
use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};

use crate::{cib::Address, code::OcfCode, context::Agent, failure::Failure, repair};

/// The longest wait for the answer of another machine.
const SILENCE: Duration = Duration::from_millis(300);

/// Fails if the running server does not listen at `address`. If the kernel does not say where it listens, that
/// proves nothing.
pub(crate) fn expect_reachable(agent: &Agent, address: &str) -> Result<(), Failure> {
    let Ok(address) = address.parse() else { return Ok(()) };
    let address = SocketAddr::new(address, agent.parameters.port);
    if listens(address).unwrap_or(true) { Ok(()) } else { Err(unreachable(agent, address)) }
}

/// Whether the machine at `address` answers at Postgres' port.
///
/// One without power does not, and each question to it would take its whole limit. Pacemaker promotes a standby only
/// after the standby's running monitor has ended.
pub(crate) async fn answers(agent: &Agent, address: Address<'_>) -> bool {
    let connected = TcpStream::connect((address.ip, agent.port(address)));
    match timeout(agent.share(6, SILENCE), connected).await {
        Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
        connected => connected.is_ok(),
    }
}

/// The same for the server as it would start now.
pub(crate) async fn would_be_reachable(agent: &Agent) -> Result<(), Failure> {
    let limit = agent.share(4, Duration::from_secs(3));
    // Other checks report an unknown address, and a configuration that cannot be read.
    let Ok(address) = agent.own_address().await else { return Ok(()) };
    let Ok(setting) = agent.postmaster.setting("listen_addresses", limit).await else {
        return Ok(());
    };
    for listed in setting.split(',').map(|listed| listed.trim().trim_matches('"')) {
        if covers(listed, address)
            || timeout(limit, resolves(listed, address)).await.unwrap_or(true)
        {
            return Ok(());
        }
    }
    Err(unreachable(agent, SocketAddr::new(address, agent.parameters.port)))
}

fn unreachable(agent: &Agent, address: SocketAddr) -> Failure {
    let reason = format!(
        "Postgres does not listen at {address}, where others connect: set listen_addresses = '*' in {} and restart it",
        agent.parameters.config_file().display()
    );
    Failure::new(OcfCode::Arguments, reason).with(vec![repair::cleanup_command(agent)])
}

/// Whether an entry of `listen_addresses` stands for `address`, without asking for names.
fn covers(listed: &str, address: IpAddr) -> bool {
    let is_same = |listed: IpAddr| {
        listed == address || listed.is_unspecified() && listed.is_ipv4() == address.is_ipv4()
    };
    listed == "*" || listed.parse().is_ok_and(is_same)
}

async fn resolves(host: &str, address: IpAddr) -> bool {
    !host.is_empty()
        && lookup_host((host, 0)).await.is_ok_and(|mut found| found.any(|one| one.ip() == address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_stands_for_itself_or_for_its_whole_family() {
        for (listed, address, expected) in [
            ("*", "10.0.0.2", true),
            ("0.0.0.0", "10.0.0.2", true),
            ("::", "10.0.0.2", false),
            ("::", "fd00::2", true),
            ("10.0.0.2", "10.0.0.2", true),
            ("127.0.0.1", "10.0.0.2", false),
            ("localhost", "10.0.0.2", false),
            ("", "10.0.0.2", false),
        ] {
            let address = address.parse().expect("an address");
            assert_eq!(covers(listed, address), expected, "{listed} {address}");
        }
    }
}
