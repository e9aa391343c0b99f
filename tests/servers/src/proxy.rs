//! A TCP proxy that counts round trips and injects network faults.

use std::io::Write;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crate::wire::{Action, close, forward, listen};

const LARGEST_READ: usize = 1 << 16;

/// The proxy treats a request as a store's commit if it contains both of these byte strings.
const COMMIT: [&[u8]; 2] = [b"RELEASE SAVEPOINT inbox;", b" COMMIT"];

/// A proxy in front of a server. It runs until the test process ends.
#[derive(Debug, Clone)]
pub struct Proxy {
    port: u16,
    round_trips: Arc<AtomicUsize>,
    cut_at_commit: Arc<AtomicBool>,
    faults: Arc<Mutex<Faults>>,
}

/// A fault that [`Proxy::disturb`] injects into open connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The client loses its connection when it sends a request. The server gets that request only when the test calls
    /// [`Proxy::deliver`].
    Delay,
    /// The server gets the client's next request, but the connection is closed instead of delivering the response.
    LoseAnswer,
    /// The proxy drops all requests, without closing the connection.
    Silence,
    /// The proxy drops all data in both directions, and neither side learns if the other closes the connection.
    Vanish,
}

#[derive(Debug, Default)]
struct Faults {
    /// Both ends of all connections.
    sockets: Vec<Weak<TcpStream>>,
    is_silent: bool,
    refuses: bool,
    /// How long each response is delayed.
    latency: Duration,
    /// The port to which new connections are forwarded.
    server_port: u16,
    /// The fault slot shared by all connections that have no fault yet. `disturb` fills it, and leaves an empty one for
    /// later connections.
    of_open: Arc<OnceLock<Fault>>,
    /// Requests that [`Fault::Delay`] holds back, with their connections to the server.
    delayed: Vec<(Vec<u8>, Arc<TcpStream>)>,
    /// The response to the next request that contains these bytes is dropped.
    drop_answer_to: Option<&'static [u8]>,
    /// See [`Proxy::swallow`].
    to_swallow: Vec<&'static [u8]>,
    replacements: Vec<(Vec<u8>, Vec<u8>)>,
    rewritten_statements: Vec<(String, String)>,
    /// The recorded requests. `None` until the first call of [`Proxy::requests`] starts the recording.
    requests: Option<Vec<Vec<u8>>>,
}

impl Faults {
    /// Returns whether `request` completes the sequence that [`Proxy::swallow`] is waiting for. `seen` holds the part
    /// of that sequence that the request's connection has already sent.
    fn swallows(&mut self, request: &[u8], seen: &mut Vec<&'static [u8]>) -> bool {
        if !self.to_swallow.starts_with(seen) {
            seen.clear();
        }
        let is_in_request = |text: &&&[u8]| request.windows(text.len()).any(|part| part == **text);
        seen.extend(self.to_swallow[seen.len()..].iter().take_while(is_in_request));
        let is_complete = !seen.is_empty() && *seen == self.to_swallow;
        if is_complete {
            self.to_swallow.clear();
        }
        is_complete
    }
}

impl Proxy {
    /// Starts a proxy for the server on this host and port.
    ///
    /// # Panics
    ///
    /// Panics if no port is free.
    pub fn before(host: &str, port: u16) -> Self {
        let (listener, own_port) = listen();
        let proxy = Self {
            port: own_port,
            round_trips: Arc::default(),
            cut_at_commit: Arc::default(),
            faults: Arc::default(),
        };
        proxy.redirect(port);
        let (handle, host) = (proxy.clone(), host.to_owned());
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if handle.faults().refuses {
                    continue;
                }
                let port = handle.faults().server_port;
                if let Ok(server) = TcpStream::connect((host.as_str(), port)) {
                    handle.connect(&Arc::new(client), &Arc::new(server));
                }
            }
        });
        proxy
    }

    fn connect(&self, client: &Arc<TcpStream>, server: &Arc<TcpStream>) {
        self.faults().sockets.retain(|socket| socket.strong_count() > 0);
        self.faults().sockets.extend([client, server].map(Arc::downgrade));
        let (is_asked, is_cut) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let (proxy, asked, cut) = (self.clone(), Arc::clone(&is_asked), Arc::clone(&is_cut));
        let fault = Arc::clone(&self.faults().of_open);
        let (own_fault, own_server) = (Arc::clone(&fault), Arc::clone(server));
        let has_swallowed = Arc::new(AtomicBool::new(false));
        let has_vanished = {
            let (has_swallowed, fault) = (Arc::clone(&has_swallowed), Arc::clone(&fault));
            move || has_swallowed.load(Ordering::SeqCst) || fault.get() == Some(&Fault::Vanish)
        };
        let mut seen_texts = Vec::new();
        forward_in_thread(client, server, has_vanished.clone(), move |request| {
            if proxy.faults().swallows(request, &mut seen_texts) {
                has_swallowed.store(true, Ordering::SeqCst);
                return Action::Drop;
            }
            match own_fault.get() {
                Some(Fault::Delay) => {
                    let delayed = (request.to_vec(), Arc::clone(&own_server));
                    proxy.faults().delayed.push(delayed);
                    return Action::CutSender;
                }
                Some(Fault::Silence | Fault::Vanish) => return Action::Drop,
                Some(Fault::LoseAnswer) => cut.store(true, Ordering::SeqCst),
                None => {}
            }
            asked.store(true, Ordering::SeqCst);
            if let Some(requests) = &mut proxy.faults().requests {
                requests.push(request.to_vec());
            }
            proxy.wait_while_silent();
            for (from, to) in &proxy.faults().rewritten_statements {
                replace(request, from.as_bytes(), to.as_bytes());
            }
            let contains = |text: &[u8]| request.windows(text.len()).any(|part| part == text);
            let is_chosen = proxy.faults().drop_answer_to.take_if(|text| contains(text)).is_some();
            if is_chosen || (proxy.cut_at_commit.load(Ordering::SeqCst) && COMMIT.into_iter().all(contains)) {
                cut.store(true, Ordering::SeqCst);
            }
            Action::Forward
        });
        let proxy = self.clone();
        forward_in_thread(server, client, has_vanished, move |reply| {
            for (from, to) in &proxy.faults().replacements {
                replace(reply, from, to);
            }
            let latency = proxy.faults().latency;
            thread::sleep(latency);
            proxy.wait_while_silent();
            let asked = is_asked.swap(false, Ordering::SeqCst);
            proxy.round_trips.fetch_add(usize::from(asked), Ordering::SeqCst);
            if is_cut.load(Ordering::SeqCst) || fault.get() == Some(&Fault::Delay) {
                Action::Cut
            } else {
                Action::Forward
            }
        });
    }

    fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_while_silent(&self) {
        while self.faults().is_silent {
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Cuts all open connections. Data that the proxy is holding back is lost.
    pub fn cut(&self) {
        for socket in self.faults().sockets.iter().filter_map(Weak::upgrade) {
            close(&socket);
        }
    }

    /// Sets whether to close each new connection immediately. Turning this on also cuts the open connections.
    pub fn refuse(&self, refuses: bool) {
        self.faults().refuses = refuses;
        if refuses {
            self.cut();
        }
    }

    /// Injects `fault` into every open connection that has no fault yet. New connections are unaffected.
    pub fn disturb(&self, fault: Fault) {
        let _ = std::mem::take(&mut self.faults().of_open).set(fault);
    }

    /// Sends the requests that [`Fault::Delay`] has held back, and blocks until the server has responded to them.
    ///
    /// # Panics
    ///
    /// Panics if no request was held back, or if the server has closed the connection.
    pub fn deliver(&self) {
        let delayed = std::mem::take(&mut self.faults().delayed);
        assert!(!delayed.is_empty(), "no request was delayed");
        for (request, server) in delayed {
            (&*server)
                .write_all(&request)
                .unwrap_or_else(|error| panic!("cannot deliver a request: {error}"));
            // Wait for the response. The thread that reads it then exits, and drops its reference to the socket.
            while Arc::strong_count(&server) > 1 {
                thread::sleep(Duration::from_millis(1));
            }
        }
    }

    /// Connects new clients to another port of the same host.
    pub fn redirect(&self, port: u16) {
        self.faults().server_port = port;
    }

    /// Sets whether to hold back all data, in both directions.
    pub fn silence(&self, is_silent: bool) {
        self.faults().is_silent = is_silent;
    }

    /// Delays each of the server's responses by `latency`. A response that arrives in several chunks is delayed once
    /// per chunk.
    pub fn delay_answers(&self, latency: Duration) {
        self.faults().latency = latency;
    }

    /// Forwards the next request that contains `text`, and cuts its connection when the server responds. Blocks for at
    /// most `limit`, and returns whether there was such a request.
    pub fn drop_answer_to(&self, text: &'static [u8], limit: Duration) -> bool {
        self.faults().drop_answer_to = Some(text);
        let start = Instant::now();
        while self.faults().drop_answer_to.is_some() && start.elapsed() < limit {
            thread::sleep(Duration::from_millis(10));
        }
        self.faults().drop_answer_to.take().is_none()
    }

    /// Makes the next connection that sends all `texts`, in this order, [vanish](Fault::Vanish). The request that
    /// contains the last text never reaches the server. Pass an empty list to cancel.
    pub fn swallow(&self, texts: &[&'static [u8]]) {
        self.faults().to_swallow = texts.to_vec();
    }

    /// Returns whether the request that [`swallow`](Self::swallow) was waiting for has arrived.
    pub fn has_swallowed(&self) -> bool {
        self.faults().to_swallow.is_empty()
    }

    /// Replaces `from` with `to` in the server's responses. Misses an occurrence that is split across two reads.
    ///
    /// # Panics
    ///
    /// Panics if the lengths differ.
    pub fn replace_in_answers(&self, from: Vec<u8>, to: Vec<u8>) {
        assert_eq!(from.len(), to.len());
        self.faults().replacements.push((from, to));
    }

    /// Replaces the SQL text `from` with `to` in requests. Misses an occurrence that is split across two reads. `to` is
    /// padded with spaces, and must not be longer than `from`.
    pub fn rewrite_statement(&self, from: &str, to: &str) {
        let to = format!("{to:width$}", width = from.len());
        self.faults().rewritten_statements.push((from.to_owned(), to));
    }

    /// Returns the port to connect to, on `127.0.0.1`.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Sets whether to cut a connection when the server responds to the commit of a store's transaction.
    pub fn cut_at_commit(&self, cut: bool) {
        self.cut_at_commit.store(cut, Ordering::SeqCst);
    }

    /// Returns what clients have sent since the last call. The first call starts the recording. A large request can be
    /// split across several entries.
    pub fn requests(&self) -> Vec<Vec<u8>> {
        self.faults().requests.replace(Vec::new()).unwrap_or_default()
    }

    /// Returns the number of round trips since the last call.
    pub fn round_trips(&self) -> usize {
        self.round_trips.swap(0, Ordering::SeqCst)
    }
}

fn replace(data: &mut [u8], from: &[u8], to: &[u8]) {
    for start in 0..data.len() {
        if data[start..].starts_with(from) {
            data[start..][..to.len()].copy_from_slice(to);
        }
    }
}

/// Forwards data in a new thread until the connection ends. Then closes both sockets, unless a fault keeps the receiver
/// from noticing.
fn forward_in_thread(
    from: &Arc<TcpStream>,
    to: &Arc<TcpStream>,
    has_vanished: impl Fn() -> bool + Send + 'static,
    mut look: impl FnMut(&mut [u8]) -> Action + Send + 'static,
) {
    let [from, to] = [from, to].map(Arc::clone);
    thread::spawn(move || {
        let look = |data: &mut [u8]| if has_vanished() { Action::Drop } else { look(data) };
        if forward(&from, &to, LARGEST_READ, look) == Action::CutSender {
            close(&from);
        } else if !has_vanished() {
            close(&from);
            close(&to);
        }
    });
}
