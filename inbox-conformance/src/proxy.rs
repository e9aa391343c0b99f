//! [`Proxy`], a TCP proxy that cuts a connection at a chosen request. It does not parse the protocol, so it also works
//! with TLS.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

/// How long to wait before cutting the connection when we simulate a lost response.
///
/// The wait lets the server finish the request. In some protocols, its first response only acknowledges receipt.
const GRACE: Duration = Duration::from_millis(50);

const BUFFER: usize = 1 << 16;

/// Which data is lost when the proxy cuts the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    Request,
    EndOfRequest,
    Response,
}

/// A planned connection cut. A request is everything that a client sends before the server responds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cut {
    /// The number of requests to let through before the cut, counted across all connections.
    pub(crate) after_requests: usize,
    pub(crate) loss: Loss,
}

#[derive(Default)]
struct Plan {
    /// The cut that has not happened yet.
    cut: Option<Cut>,
    /// The clients that have sent a request and are waiting for the response. The value is `Some` if we cut the
    /// connection during that request, and says which data to drop.
    awaiting_response: HashMap<SocketAddr, Option<Loss>>,
}

impl Plan {
    fn on_request(&mut self, client: SocketAddr) -> Option<Loss> {
        *self.awaiting_response.entry(client).or_insert_with(|| {
            let cut = self.cut.as_mut()?;
            if cut.after_requests > 0 {
                cut.after_requests -= 1;
                return None;
            }
            self.cut.take().map(|cut| cut.loss)
        })
    }

    fn on_response(&mut self, client: SocketAddr) -> Option<Loss> {
        self.awaiting_response.remove(&client).flatten()
    }
}

fn lock(plan: &Mutex<Plan>) -> MutexGuard<'_, Plan> {
    plan.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A TCP proxy that listens on 127.0.0.1. Dropping it closes all its connections.
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    plan: Arc<Mutex<Plan>>,
    task: JoinHandle<()>,
}

impl Proxy {
    pub(crate) async fn start(server: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let plan = Arc::default();
        Ok(Self {
            address: listener.local_addr()?,
            task: tokio::spawn(accept(listener, server, Arc::clone(&plan))),
            plan,
        })
    }

    pub(crate) fn plan(&self, cut: Cut) {
        // Forget which clients are waiting for a response. In some protocols, a call ends with data that the server
        // never responds to. We would count the client's next call as part of that old request.
        *lock(&self.plan) = Plan {
            cut: Some(cut),
            awaiting_response: HashMap::new(),
        };
    }

    /// Cancels the planned cut. Returns it if it never happened because the client sent too few requests.
    pub(crate) fn cancel_cut(&self) -> Option<Cut> {
        std::mem::take(&mut *lock(&self.plan)).cut
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, server: SocketAddr, plan: Arc<Mutex<Plan>>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        connections.spawn(forward(client, server, Arc::clone(&plan)));
    }
}

async fn forward(mut client: TcpStream, server: SocketAddr, plan: Arc<Mutex<Plan>>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let address = client.peer_addr()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();

    let requests = async {
        let mut data = vec![0; BUFFER];
        while let length @ 1.. = from_client.read(&mut data).await? {
            let loss = lock(&plan).on_request(address);
            match loss {
                None | Some(Loss::Response) => to_server.write_all(&data[..length]).await?,
                Some(Loss::EndOfRequest) => return to_server.write_all(&data[..length / 2]).await,
                Some(Loss::Request) => break,
            }
        }
        Ok(())
    };
    let responses = async {
        let mut data = vec![0; BUFFER];
        while let length @ 1.. = from_server.read(&mut data).await? {
            if lock(&plan).on_response(address).is_some() {
                tokio::time::sleep(GRACE).await;
                break;
            }
            to_client.write_all(&data[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = requests => ended,
        ended = responses => ended,
    }
}
