//! [`Proxy`], which cuts a connection at a chosen request. It knows no protocol, so it also works with TLS.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

/// How long the server can go on after its first answer, which in some protocols only confirms the receipt.
const GRACE: Duration = Duration::from_millis(50);

const BUFFER: usize = 1 << 16;

/// What is lost with the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    Request,
    EndOfRequest,
    Answer,
}

/// A request is all that a client sends until the server answers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cut {
    /// How many requests get through first, on any connection.
    pub(crate) after_requests: usize,
    pub(crate) loss: Loss,
}

/// The cut that has not happened yet.
#[derive(Clone, Default)]
struct Plan(Arc<Mutex<Option<Cut>>>);

impl Plan {
    fn lock(&self) -> MutexGuard<'_, Option<Cut>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count_request(&self) -> Option<Loss> {
        let mut plan = self.lock();
        let cut = plan.as_mut()?;
        if cut.after_requests > 0 {
            cut.after_requests -= 1;
            return None;
        }
        plan.take().map(|cut| cut.loss)
    }
}

/// Listens on 127.0.0.1. Dropping it closes all connections.
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    plan: Plan,
    task: JoinHandle<()>,
}

impl Proxy {
    pub(crate) async fn before(server: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let plan = Plan::default();
        Ok(Self {
            address: listener.local_addr()?,
            task: tokio::spawn(accept(listener, server, plan.clone())),
            plan,
        })
    }

    pub(crate) fn plan(&self, cut: Cut) {
        *self.plan.lock() = Some(cut);
    }

    /// Returns the planned cut if there were too few requests for it.
    pub(crate) fn call_off(&self) -> Option<Cut> {
        self.plan.lock().take()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, server: SocketAddr, plan: Plan) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        connections.spawn(forward(client, server, plan.clone()));
    }
}

async fn forward(mut client: TcpStream, server: SocketAddr, plan: Plan) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let turn = Mutex::new(Turn::Answered);
    let turn = || turn.lock().unwrap_or_else(PoisonError::into_inner);

    let requests = async {
        let mut data = vec![0; BUFFER];
        while let length @ 1.. = from_client.read(&mut data).await? {
            let loss = turn().request(&plan);
            match loss {
                None | Some(Loss::Answer) => to_server.write_all(&data[..length]).await?,
                Some(Loss::EndOfRequest) => return to_server.write_all(&data[..length / 2]).await,
                Some(Loss::Request) => break,
            }
        }
        Ok(())
    };
    let answers = async {
        let mut data = vec![0; BUFFER];
        while let length @ 1.. = from_server.read(&mut data).await? {
            if !turn().may_answer() {
                tokio::time::sleep(GRACE).await;
                break;
            }
            to_client.write_all(&data[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = requests => ended,
        ended = answers => ended,
    }
}

/// Who has spoken last on a connection.
#[derive(Clone, Copy)]
enum Turn {
    Answered,
    Asked(Option<Loss>),
}

impl Turn {
    fn request(&mut self, plan: &Plan) -> Option<Loss> {
        let loss = match *self {
            Self::Answered => plan.count_request(),
            Self::Asked(loss) => loss,
        };
        *self = Self::Asked(loss);
        loss
    }

    fn may_answer(&mut self) -> bool {
        if matches!(self, Self::Asked(Some(_))) {
            return false;
        }
        *self = Self::Answered;
        true
    }
}
