//! The address at which other nodes reach this one.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, UdpSocket},
    str::FromStr,
};

use ipnet::IpNet as Network;
use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};

#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error("cannot find out the host name")]
    HostName(#[source] nix::Error),
    #[error("cannot resolve the host name {host}")]
    Resolve { host: String, source: io::Error },
    #[error("the host name {host} resolves to {found}")]
    NotOne { host: String, found: String },
    #[error("cannot list the addresses of this machine")]
    List(#[source] nix::Error),
    #[error("this machine has no address in the network {0}")]
    NoneIn(Network),
    #[error(
        "this machine has the addresses {found} in the network {network}, and the system prefers none of them"
    )]
    SeveralIn { network: Network, found: String },
}

/// The setting that says at which address others reach a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnAddress {
    Fixed(IpAddr),
    /// The machine's address in this network. So all machines can have the same setting.
    In(Network),
}

impl OwnAddress {
    pub fn is_ipv6(self) -> bool {
        match self {
            Self::Fixed(address) => address.is_ipv6(),
            Self::In(network) => network.addr().is_ipv6(),
        }
    }

    /// Finds the address. This resolves no name.
    ///
    /// # Errors
    /// [`AddressError::NoneIn`] if the machine has no address in the network.
    pub fn find(self) -> Result<IpAddr, AddressError> {
        match self {
            Self::Fixed(address) => Ok(address),
            Self::In(network) => own_address_in(network),
        }
    }
}

impl FromStr for OwnAddress {
    type Err = NotAnAddress;

    fn from_str(text: &str) -> Result<Self, NotAnAddress> {
        match text.parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() => Err(NotAnAddress),
            Ok(address) => Ok(Self::Fixed(address)),
            Err(_) => text.parse().map(Self::In).map_err(|_| NotAnAddress),
        }
    }
}

/// The error for a text that is neither an address nor a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("neither an address such as 10.0.0.4 nor a network such as 10.0.0.0/24")]
pub struct NotAnAddress;

/// The name of this host.
pub fn host_name() -> Result<String, AddressError> {
    let name = nix::unistd::gethostname().map_err(AddressError::HostName)?;
    Ok(name.to_string_lossy().into_owned())
}

/// Whether an interface of this machine has `address`. Every machine has all loopback addresses.
///
/// # Errors
/// If the interfaces cannot be listed.
pub fn is_own(address: IpAddr) -> Result<bool, AddressError> {
    Ok(address.is_loopback() || own_addresses()?.contains(&address))
}

fn own_addresses() -> Result<BTreeSet<IpAddr>, AddressError> {
    Ok(by_interface()?.into_iter().map(|(_, address)| address).collect())
}

/// The IPv4 addresses that are not the first of their interface, as floating ones are.
pub fn additional() -> Vec<IpAddr> {
    let (all, mut seen) = (by_interface().unwrap_or_default().into_iter(), BTreeSet::new());
    let all = all.filter(|(_, it)| it.is_ipv4() && !it.is_loopback());
    // An address can have a label, such as `eth0:1`.
    let later = all.filter(|(name, _)| !seen.insert(name.split(':').next().map(str::to_owned)));
    later.map(|(_, address)| address).collect()
}

fn by_interface() -> Result<Vec<(String, IpAddr)>, AddressError> {
    let address = |shown: SockaddrStorage| {
        let v4 = shown.as_sockaddr_in().map(|socket| IpAddr::V4(socket.ip()));
        v4.or_else(|| shown.as_sockaddr_in6().map(|socket| IpAddr::V6(socket.ip())))
    };
    let interfaces = getifaddrs().map_err(AddressError::List)?;
    Ok(interfaces.filter_map(|it| Some((it.interface_name, address(it.address?)?))).collect())
}

fn own_address_in(network: Network) -> Result<IpAddr, AddressError> {
    let mut found = own_addresses()?;
    found.retain(|address| network.contains(address));
    match (found.first(), found.len()) {
        (None, _) => Err(AddressError::NoneIn(network)),
        (Some(&only), 1) => Ok(only),
        (Some(&first), _) => preferred(&found, first).ok_or_else(|| {
            let found: Vec<_> = found.iter().map(IpAddr::to_string).collect();
            AddressError::SeveralIn { network, found: found.join(", ") }
        }),
    }
}

/// The one of `own` from which this machine connects to its neighbours. A floating address is usually another one.
fn preferred(own: &BTreeSet<IpAddr>, one: IpAddr) -> Option<IpAddr> {
    let neighbour = (1..=u8::MAX).map(|change| changed(one, change));
    let neighbour = neighbour.into_iter().find(|address| !own.contains(address))?;
    towards(neighbour).filter(|used| own.contains(used))
}

/// The address from which this machine connects to `other`.
pub fn towards(other: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if other.is_ipv4() { [0; 4].into() } else { [0_u16; 8].into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    // For UDP this sends nothing. The port does not matter.
    socket.connect((other, 9)).ok()?;
    socket.local_addr().ok().map(|used| used.ip())
}

/// All addresses of `host`, which may be an address itself. Empty if it does not resolve within two seconds.
pub async fn all_of(host: &str) -> Vec<IpAddr> {
    let lookup = tokio::net::lookup_host((host.trim_matches(['[', ']']), 0));
    let found = tokio::time::timeout(std::time::Duration::from_secs(2), lookup).await;
    found.into_iter().flatten().flatten().map(|it| it.ip()).collect()
}

/// `address` with other last bits.
fn changed(address: IpAddr, change: u8) -> IpAddr {
    match address {
        IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() ^ u32::from(change)).into()),
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() ^ u128::from(change)).into()),
    }
}

/// Finds the only IPv4 address, other than loopback, that `host` resolves to. `resolv.conf` limits how long this
/// takes.
///
/// # Errors
/// [`AddressError::NotOne`] if there is no such address or more than one. A guess could publish a wrong address.
pub async fn only_ipv4(host: &str) -> Result<Ipv4Addr, AddressError> {
    let found = tokio::net::lookup_host((host, 0))
        .await
        .map_err(|source| AddressError::Resolve { host: host.to_owned(), source })?;
    let usable: BTreeSet<Ipv4Addr> = found
        .filter_map(|socket| match socket.ip() {
            IpAddr::V4(ip) if !ip.is_loopback() => Some(ip),
            _ => None,
        })
        .collect();
    let found = match Vec::from_iter(usable).as_slice() {
        &[only] => return Ok(only),
        [] => "no IPv4 address other than loopback".to_owned(),
        several => several.iter().map(Ipv4Addr::to_string).collect::<Vec<_>>().join(", "),
    };
    Err(AddressError::NotOne { host: host.to_owned(), found })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_has_the_addresses_with_its_first_bits() {
        for (network, address, expected) in [
            ("10.0.0.0/24", "10.0.0.11", true),
            ("10.0.0.11/24", "10.0.0.12", true),
            ("10.0.0.0/24", "10.0.1.11", false),
            ("10.0.0.4/32", "10.0.0.4", true),
            ("10.0.0.4/32", "10.0.0.5", false),
            ("0.0.0.0/0", "192.0.2.1", true),
            ("::/0", "192.0.2.1", false),
            ("::/0", "fd00::1", true),
            ("fd00:20::/64", "fd00:20::11", true),
            ("fd00:20::/64", "fd00:21::11", false),
        ] {
            let network: Network = network.parse().expect("a network");
            let address: IpAddr = address.parse().expect("an address");
            assert_eq!(network.contains(&address), expected, "{network} {address}");
        }
    }

    #[test]
    fn what_is_neither_an_address_nor_a_network_is_refused() {
        for text in ["", "pg01", "0.0.0.0", "::", "10.0.0.0/33", "10.0.0/24", "10.0.0.0/", "/24"] {
            assert_eq!(text.parse::<OwnAddress>(), Err(NotAnAddress), "{text}");
        }
    }

    #[test]
    fn the_own_address_in_a_network_is_found() {
        let own = |text: &str| text.parse::<OwnAddress>().expect("valid").find();
        let loopback = IpAddr::from([127, 0, 0, 1]);
        assert_eq!(own("127.0.0.0/8").expect("found"), loopback);
        assert_eq!(own("203.0.113.7").expect("found"), IpAddr::from([203, 0, 113, 7]));
        // This network is reserved for examples.
        let error = own("203.0.113.0/24").expect_err("no such address").to_string();
        assert_eq!(error, "this machine has no address in the network 203.0.113.0/24");
        assert!(is_own(loopback).expect("listed"));
        assert!(!is_own([203, 0, 113, 7].into()).expect("listed"));
    }

    #[test]
    fn of_several_addresses_it_is_the_one_that_neighbours_see() {
        let own = ["127.0.0.1", "127.0.0.9"].map(|ip| ip.parse().expect("an address"));
        assert_eq!(preferred(&own.into(), own[1]), Some(own[0]));
    }
}
