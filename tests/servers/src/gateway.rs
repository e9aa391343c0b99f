//! A proxy that lets a test inspect and replace a server's traffic.

use std::io::Write;
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;

use crate::wire::{Action, close, forward, listen};

/// The read buffer size. A whole batch fits in one read, so a test that delays each request delays a batch only once.
const LARGEST_READ: usize = 1 << 20;

/// What a [`Gateway`] sees on a connection. A large request or response can arrive in several chunks.
#[derive(Debug, Clone, Copy)]
pub enum Traffic<'a> {
    /// Data from the client.
    Request(&'a [u8]),
    /// Data from the server.
    Answer,
    /// The server has closed the connection.
    End,
}

impl Traffic<'_> {
    /// Returns whether this is a request that contains `text`.
    pub fn requests(self, text: &str) -> bool {
        matches!(self, Self::Request(data) if String::from_utf8_lossy(data).contains(text))
    }
}

/// What a [`Gateway`] does with [`Traffic`].
#[derive(Debug)]
pub enum Reaction {
    /// Forwards the data.
    Forward,
    /// Discards the data.
    Drop,
    /// Forwards these bytes instead.
    Replace(Vec<u8>),
    /// Sends these bytes to the client instead.
    Reply(Vec<u8>),
    /// Sends these bytes to the client instead, and closes the connection.
    Refuse(Vec<u8>),
}

type Protocol = Box<dyn Fn(Traffic<'_>) -> Reaction + Send + Sync>;

/// A proxy that passes all traffic to a test's callback, which can fake the server's responses. It runs until the
/// process exits. To inject network faults, use [`Proxy`](crate::Proxy).
#[derive(Clone)]
#[allow(missing_debug_implementations, reason = "it consists of closures")]
pub struct Gateway {
    port: u16,
    state: Arc<Mutex<State>>,
}

struct State {
    new_protocol: Box<dyn Fn() -> Protocol + Send>,
    connections: Vec<Weak<Connection>>,
}

impl Gateway {
    /// Starts a gateway that forwards everything to the server on this host and port.
    pub fn before(host: &str, server_port: u16) -> Self {
        let (listener, port) = listen();
        let state = Arc::new(Mutex::new(State {
            new_protocol: Box::new(|| Box::new(|_| Reaction::Forward)),
            connections: Vec::new(),
        }));
        let gateway = Self { port, state };
        let handle = gateway.clone();
        let address = (host.to_owned(), server_port);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if let Ok(server) = TcpStream::connect(&address) {
                    handle.connect(client, server);
                }
            }
        });
        gateway
    }

    /// Closes all connections. For each later connection, calls `new` to create the callback that handles its traffic.
    pub fn speak<P>(&self, new: impl Fn() -> P + Send + 'static)
    where
        P: Fn(Traffic<'_>) -> Reaction + Send + Sync + 'static,
    {
        let mut state = self.state();
        state.new_protocol = Box::new(move || Box::new(new()));
        for connection in state.connections.drain(..).filter_map(|open| open.upgrade()) {
            connection.cut();
        }
    }

    /// Returns the port to connect to, on `127.0.0.1`.
    pub const fn port(&self) -> u16 {
        self.port
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn connect(&self, client: TcpStream, server: TcpStream) {
        let mut state = self.state();
        let connection = Arc::new(Connection {
            client,
            server,
            protocol: (state.new_protocol)(),
            is_refused: AtomicBool::new(false),
        });
        state.connections.push(Arc::downgrade(&connection));
        let same = Arc::clone(&connection);
        thread::spawn(move || same.forward_requests());
        thread::spawn(move || connection.forward_answers());
    }
}

struct Connection {
    client: TcpStream,
    server: TcpStream,
    protocol: Protocol,
    is_refused: AtomicBool,
}

impl Connection {
    fn forward_requests(&self) {
        let look = |data: &mut [u8]| self.react(Traffic::Request(data));
        forward(&self.client, &self.server, LARGEST_READ, look);
        self.cut();
    }

    fn forward_answers(&self) {
        let look = |_: &mut [u8]| self.react(Traffic::Answer);
        forward(&self.server, &self.client, LARGEST_READ, look);
        self.react(Traffic::End);
        // Close only the write half. Closing a socket with unread data resets the connection, and the client could miss
        // the bytes of a `Reaction::Refuse`.
        let _ = self.client.shutdown(Shutdown::Write);
    }

    fn react(&self, traffic: Traffic<'_>) -> Action {
        if self.is_refused.load(Ordering::SeqCst) {
            return Action::Drop;
        }
        match (self.protocol)(traffic) {
            Reaction::Forward => return Action::Forward,
            Reaction::Replace(data) => return Action::Replace(data),
            Reaction::Drop => {}
            Reaction::Reply(data) => _ = (&self.client).write_all(&data),
            Reaction::Refuse(data) => {
                self.is_refused.store(true, Ordering::SeqCst);
                let _ = (&self.client).write_all(&data);
                close(&self.server);
            }
        }
        Action::Drop
    }

    fn cut(&self) {
        close(&self.client);
        close(&self.server);
    }
}
