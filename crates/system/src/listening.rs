//! Finds out where programs of this machine listen, without connecting to them. Every user can read this from the kernel.
//!
//! Reading needs no time limit, because the kernel waits for nothing to write its tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufRead, BufReader},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use procfs::{ProcError, net::TcpState};
use tokio::task::spawn_blocking;

/// The kernel's code for a listening socket.
const LISTEN: &str = "0A";

/// Whether a socket of this machine listens at `address`, or at the same port of all addresses.
///
/// A server that is too busy to accept a connection still listens.
///
/// # Errors
/// If the kernel's table cannot be read.
pub fn listens(address: SocketAddr) -> io::Result<bool> {
    let (table, every) = match address.ip() {
        IpAddr::V4(_) => ("/proc/net/tcp", IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
        IpAddr::V6(_) => ("/proc/net/tcp6", IpAddr::V6(Ipv6Addr::UNSPECIFIED)),
    };
    let wanted = [address.ip(), every].map(|ip| as_kernel_shows(ip, address.port()));
    let mut found = Listeners::new();
    add(&mut found, BufReader::new(File::open(table)?), |local| {
        wanted.iter().any(|it| it == local)
    })?;
    Ok(!found.is_empty())
}

/// How many sockets listen on the TCP `port`, at the address with the most of them. More than one at the same address are
/// processes that share the port (`SO_REUSEPORT`).
///
/// With `pid` it looks at the network of that process, which may be in a container.
///
/// # Errors
/// If the kernel's tables cannot be read, or the process is not visible.
pub async fn sharing(port: u16, pid: Option<i32>) -> io::Result<usize> {
    let process = pid.map_or_else(|| "self".to_owned(), |pid| pid.to_string());
    let open = move |table| File::open(format!("/proc/{process}/net/{table}")).map(BufReader::new);
    let count = move || {
        let (mut found, ending) = (Listeners::new(), format!(":{port:04X}"));
        let is_wanted = |local: &str| local.ends_with(&ending);
        add(&mut found, open("tcp")?, is_wanted)?;
        match open("tcp6") {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            table => add(&mut found, table?, is_wanted)?,
        }
        Ok(found.into_values().max().unwrap_or(0))
    };
    spawn_blocking(count).await?
}

/// The ports of `address` to which clients are connected.
///
/// # Errors
/// If the kernel's table cannot be read.
pub async fn used_ports(address: IpAddr) -> io::Result<BTreeSet<u16>> {
    let read = move || {
        let mut sockets = procfs::net::tcp()?;
        match procfs::net::tcp6() {
            // The kernel has no IPv6.
            Err(ProcError::NotFound(_)) => {}
            of_ipv6 => sockets.extend(of_ipv6?),
        }
        let local = |state: TcpState| {
            sockets.iter().filter(move |it| it.state == state).map(|it| it.local_address)
        };
        let listening: BTreeSet<u16> = local(TcpState::Listen).map(|it| it.port()).collect();
        // A socket of IPv6 can accept IPv4 too.
        let used = local(TcpState::Established)
            .filter(|it| [it.ip(), it.ip().to_canonical()].contains(&address));
        Ok(used.map(|it| it.port()).filter(|port| listening.contains(port)).collect())
    };
    spawn_blocking(read).await?.map_err(io::Error::other::<ProcError>)
}

/// The number of listening sockets, by their address as the kernel shows it.
type Listeners = BTreeMap<String, usize>;

/// Adds the wanted sockets that listen according to `table`.
///
/// The kernel lists these first, and then all connections, which takes long on a busy pooler. So this reads connections
/// only as long as it has found nothing. [`procfs::net::tcp`] always reads all of them.
fn add(
    found: &mut Listeners,
    table: impl BufRead,
    is_wanted: impl Fn(&str) -> bool,
) -> io::Result<()> {
    for line in table.lines().skip(1) {
        let line = line?;
        let mut columns = line.split_whitespace().skip(1);
        match (columns.next().unwrap_or_default(), columns.nth(1) == Some(LISTEN)) {
            (local, true) if is_wanted(local) => *found.entry(local.to_owned()).or_default() += 1,
            (_, false) if !found.is_empty() => break,
            _ => {}
        }
    }
    Ok(())
}

/// The kernel prints an address as numbers of 32 bits, in the byte order of the machine.
fn as_kernel_shows(ip: IpAddr, port: u16) -> String {
    let bytes = match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let number = |word: &[u8; 4]| format!("{:08X}", u32::from_ne_bytes(*word));
    let (words, _) = bytes.as_chunks();
    format!("{}:{port:04X}", words.iter().map(number).collect::<String>())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn a_port_is_used_at_the_address_to_which_a_client_has_connected() {
        let listener = TcpListener::bind("127.0.0.77:0").expect("a port");
        let server = listener.local_addr().expect("bound");
        assert_eq!(used_ports(server.ip()).await.expect("read"), BTreeSet::new());
        let _client = TcpStream::connect(server).expect("connected");
        assert_eq!(used_ports(server.ip()).await.expect("read"), BTreeSet::from([server.port()]));
    }

    /// Its last line cannot be read.
    const TABLE: &[u8] = b"\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:1920 00000000:0000 0A 00000000:00000000 00:00000000 00000000   106        0 11 1
   1: 0100007F:1538 00000000:0000 0A 00000000:00000000 00:00000000 00000000   106        0 12 1
   2: 00000000:1920 00000000:0000 0A 00000000:00000000 00:00000000 00000000   106        0 13 1
   3: 0100007F:1920 0100007F:D431 01 00000000:00000000 00:00000000 00000000   106        0 14 1
   4: \xff
";

    #[test]
    fn connections_are_read_only_if_nothing_listens() {
        let mut found = Listeners::new();
        add(&mut found, TABLE, |local| local.ends_with(":1921")).expect_err("it reads to the end");
        add(&mut found, TABLE, |local| local.ends_with(":1920")).expect("it stops before");
        assert_eq!(found, [("00000000:1920".to_owned(), 2)].into());
    }

    #[tokio::test]
    async fn sockets_that_listen_at_one_address_are_counted_and_connections_are_not() {
        let listen = |ip: [u8; 4], port| {
            let socket = TcpSocket::new_v4().expect("a socket");
            socket.set_reuseport(true).expect("set");
            socket.bind((ip, port).into()).expect("bound");
            socket.listen(1).expect("listens")
        };
        let first = listen([127, 0, 0, 1], 0);
        let address = first.local_addr().expect("bound");
        let port = address.port();
        let _client = TcpStream::connect(address).expect("connected");
        let _elsewhere = listen([127, 0, 0, 2], port);
        assert_eq!(sharing(port, None).await.expect("readable"), 1);
        let _second = listen([127, 0, 0, 1], port);
        let own = std::process::id().try_into().ok();
        assert_eq!(sharing(port, own).await.expect("readable"), 2);
        // Nothing can listen on port 0.
        assert_eq!(sharing(0, own).await.expect("readable"), 0);
        sharing(port, Some(i32::MAX)).await.expect_err("no process has this number");
    }

    #[test]
    fn only_the_addresses_that_a_socket_serves_are_listened_at() {
        for (bound, address, expected) in [
            ("127.0.0.1", "127.0.0.1", true),
            ("127.0.0.1", "127.0.0.2", false),
            ("0.0.0.0", "127.0.0.2", true),
            ("::1", "::1", true),
            ("::1", "127.0.0.1", false),
        ] {
            let bound: IpAddr = bound.parse().expect("an address");
            let listener = match TcpListener::bind((bound, 0)) {
                Ok(listener) => listener,
                // This machine has no IPv6.
                Err(_) if bound.is_ipv6() => continue,
                Err(error) => panic!("{bound}: {error}"),
            };
            let port = listener.local_addr().expect("bound").port();
            let asked = SocketAddr::new(address.parse().expect("an address"), port);
            assert_eq!(listens(asked).expect("readable"), expected, "{bound} {address}");
        }
    }
}
