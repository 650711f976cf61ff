//! Accepts connections to an agent's API. They always use TLS, and their number is limited.

use std::{io, sync::Arc, time::Duration};

use pgcm_system::error::chain;
use slog::{Logger, debug};
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream},
    sync::{Semaphore, mpsc},
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming, TlsConnectInfo};

use crate::{agent::counted::Counted, tls::Certificates};

/// How long a client may take for the TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// The most TLS handshakes at the same time. Further clients wait.
const HANDSHAKES: usize = 32;
/// The number of open connections from clients without a certificate, and from clients with one. Further clients are
/// rejected: each connection needs a file descriptor, and the agent needs those for its own work.
const STRANGERS: usize = 32;
const CALLERS: usize = 256;

/// A connection after its TLS handshake. The client may have shown a certificate.
pub type Connection = Counted<TlsStream<TcpStream>>;

/// Accepts connections at `listener` until the stream is dropped. Each connection uses the certificates that are
/// valid when it is opened.
pub fn incoming(
    listener: TcpListener,
    certificates: Arc<Certificates>,
    log: Logger,
) -> ReceiverStream<io::Result<Connection>> {
    const KEEPALIVE: Duration = Duration::from_secs(10);
    let incoming =
        TcpIncoming::from(listener).with_nodelay(Some(true)).with_keepalive(Some(KEEPALIVE));
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(accept(incoming, certificates, sender, log));
    ReceiverStream::new(receiver)
}

/// Accepts TCP connections, and sends each to `ready` after its TLS handshake, if a place is free.
async fn accept(
    mut incoming: TcpIncoming,
    certificates: Arc<Certificates>,
    ready: mpsc::Sender<io::Result<Connection>>,
    log: Logger,
) {
    let places = [HANDSHAKES, STRANGERS, CALLERS].map(|count| Arc::new(Semaphore::new(count)));
    let [handshakes, strangers, callers] = places;
    loop {
        let Ok(handshake) = handshakes.clone().acquire_owned().await else { return };
        let next = tokio::select! {
            next = incoming.next() => next,
            () = ready.closed() => return,
        };
        let tcp = match next {
            Some(Ok(tcp)) => tcp,
            Some(Err(error)) => {
                debug!(log, "cannot accept a connection"; "event" => "api.accept.fail", "error" => %error);
                // The process has probably run out of file descriptors. They take a while to become free.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
            None => return,
        };
        let (certificates, ready, log) = (certificates.clone(), ready.clone(), log.clone());
        let (strangers, callers) = (strangers.clone(), callers.clone());
        tokio::spawn(async move {
            let shaken = timeout(HANDSHAKE, shake_hands(tcp, &certificates)).await;
            drop(handshake);
            let refused = match shaken {
                Ok(Ok(tls)) => {
                    let is_known = tls.get_ref().1.peer_certificates().is_some();
                    let places = if is_known { callers } else { strangers };
                    match places.try_acquire_owned() {
                        Ok(place) => {
                            let _ = ready.send(Ok(Counted::new(tls, place))).await;
                            return;
                        }
                        Err(_) => "too many connections".to_owned(),
                    }
                }
                Ok(Err(error)) => error,
                Err(_) => format!("no handshake within {HANDSHAKE:?}"),
            };
            debug!(log, "refused a connection"; "event" => "api.connection.refuse", "error" => refused);
        });
    }
}

async fn shake_hands(
    mut tcp: TcpStream,
    certificates: &Certificates,
) -> Result<TlsStream<TcpStream>, String> {
    let certificates = match certificates.current() {
        Ok(certificates) => certificates,
        Err(error) => {
            // If something were unread, the client would see a reset, and could not tell why.
            let _ = tcp.read(&mut [0; 1 << 14]).await;
            return Err(chain(&error).to_string());
        }
    };
    let acceptor = TlsAcceptor::from(certificates.server());
    acceptor.accept(tcp).await.map_err(|error| error.to_string())
}

impl Connected for Connection {
    type ConnectInfo = TlsConnectInfo<TcpConnectInfo>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}
