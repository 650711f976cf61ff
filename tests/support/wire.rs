//! A TCP relay that can stop passing anything on, like a network that is cut.

use std::net::SocketAddr;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
    task::JoinHandle,
};

pub struct Wire {
    pub port: u16,
    is_cut: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Wire {
    /// Leads from `port` of 127.0.0.1 to `to`.
    pub async fn new(port: u16, to: SocketAddr) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let (is_cut, seen) = watch::channel(false);
        let task = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let mut seen = seen.clone();
                tokio::spawn(async move {
                    let _ = seen.wait_for(|is_cut: &bool| !is_cut).await;
                    let Ok(far) = TcpStream::connect(to).await else { return };
                    let _ = (near.set_nodelay(true), far.set_nodelay(true));
                    let (near, far) = (near.into_split(), far.into_split());
                    tokio::join!(pass(near.0, far.1, seen.clone()), pass(far.0, near.1, seen));
                });
            }
        });
        Self { port, is_cut, task }
    }

    /// Leads from a free port to the server at this `url`.
    pub async fn to(url: &str) -> Self {
        Self::new(super::free_port(), url.trim_start_matches("http://").parse().unwrap()).await
    }

    /// While it is cut, connections stay open. What was sent meanwhile arrives afterwards.
    pub fn cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}

async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut is_cut: watch::Receiver<bool>) {
    let mut bytes = vec![0; 1 << 16];
    loop {
        let count = from.read(&mut bytes).await.unwrap_or(0);
        let is_gone = is_cut.wait_for(|it| !it).await.is_err();
        if is_gone || count == 0 || to.write_all(&bytes[..count]).await.is_err() {
            return;
        }
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.task.abort();
    }
}
