//! Notices a Corosync that listens only on loopback. Its node is then alone, and nothing in Pacemaker says why.

use std::net::IpAddr;

use pgcm_pacemaker::node_name;

use crate::manager::pacemaker::PacemakerManager;

#[derive(Debug, thiserror::Error)]
#[error(
    "Corosync listens only at {0}, so no other node can reach this one. Probably /etc/hosts gives that address to the name \
     of this machine, as Debian's installer does; remove that line, and run: systemctl restart corosync pacemaker"
)]
pub(super) struct OnLoopback(IpAddr);

impl PacemakerManager {
    /// Passes also if Corosync does not say.
    pub(super) async fn refuse_loopback(&self) -> Result<(), OnLoopback> {
        let links = self.pacemaker.tool("corosync-cfgtool", &["-s"]).await.unwrap_or_default();
        let found = only_loopback(&links).filter(|_| node_name::are_several());
        found.map_or(Ok(()), |address| Err(OnLoopback(address)))
    }
}

/// The first address in the status of Corosync's `links`, if they all are on loopback.
fn only_loopback(links: &str) -> Option<IpAddr> {
    // Unlike knet, those older transports show the address of another node.
    if links.contains("transport udp") {
        return None;
    }
    let values = links.lines().filter_map(|it| it.split_once('='));
    let own = values.filter(|(name, _)| name.trim() == "addr");
    let all: Vec<IpAddr> = own.filter_map(|(_, value)| value.trim().parse().ok()).collect();
    all.first().copied().filter(|_| all.iter().all(IpAddr::is_loopback))
}
