//! Notices when this machine has a new address.

use std::{future::Future, net::IpAddr, time::Duration};

use pgcm_system::address::{AddressError, is_own};
use slog::{Logger, info};
use tokio::{sync::watch, time::sleep};

use crate::{config::Config, wiring};

/// How often the interfaces are checked. This resolves no name.
const INTERVAL: Duration = Duration::from_secs(2);

/// Keeps `current`, the address of the machine called `name`, up to date. It never ends.
pub(super) async fn follow(
    current: watch::Sender<IpAddr>,
    config: Config,
    name: String,
    log: Logger,
) {
    loop {
        sleep(INTERVAL).await;
        let known = *current.borrow();
        if let Some(found) = replacement(known, wiring::address(&config, &name)).await {
            info!(log, "this machine has a new address"; "event" => "daemon.address.change",
                "old" => %known, "new" => %found);
            current.send_replace(found);
        }
    }
}

/// The new address if the machine does not have the `known` one any more. While it has none at all, the known one stays.
/// `find` runs only if it is needed.
async fn replacement(
    known: IpAddr,
    find: impl Future<Output = Result<IpAddr, AddressError>>,
) -> Option<IpAddr> {
    if is_own(known).unwrap_or(true) {
        return None;
    }
    find.await.ok().filter(|found| *found != known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_is_replaced_only_once_the_machine_has_lost_it() {
        let loopback = IpAddr::from([127, 0, 0, 1]);
        // No machine has an address that is reserved for examples.
        let (lost, other) = (IpAddr::from([203, 0, 113, 1]), IpAddr::from([203, 0, 113, 2]));
        for (known, found, expected) in [
            (lost, Some(loopback), Some(loopback)),
            (lost, Some(lost), None),
            (lost, None, None),
            (loopback, Some(other), None),
        ] {
            let find = async { found.ok_or(AddressError::HostName(nix::Error::EIO)) };
            assert_eq!(replacement(known, find).await, expected, "{known} {found:?}");
        }
    }
}
