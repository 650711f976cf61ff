//! A port that drops packets, without the right to change the firewall.

use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// A machine that answers nobody: the kernel ignores new connections while the queue of a listener is full.
pub async fn silence(host: &str, port: u16) -> (TcpListener, TcpStream) {
    let socket = TcpSocket::new_v4().expect("a socket");
    // Closed connections of an earlier test may still have this port.
    socket.set_reuseaddr(true).expect("an option");
    socket.bind(format!("{host}:{port}").parse().expect("an address")).expect("a port");
    (socket.listen(0).expect("a port"), TcpStream::connect((host, port)).await.expect("queued"))
}
