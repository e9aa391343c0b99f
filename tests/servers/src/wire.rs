//! The byte forwarding loop that both proxies share.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

/// What to do with a chunk of data.
#[derive(PartialEq)]
pub(crate) enum Action {
    Forward,
    Replace(Vec<u8>),
    Drop,
    Cut,
    /// Closes the sender's connection, but leaves the connection to the receiver open.
    CutSender,
}

/// Returns a listener on 127.0.0.1, and its port.
pub(crate) fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap_or_else(|error| panic!("no free port: {error}"));
    let port = listener.local_addr().map_or(0, |address| address.port());
    (listener, port)
}

/// Reads chunks from `from`, and applies the [`Action`] that `look` returns for each. Once forwarding ends, returns how
/// the caller should close the connection.
pub(crate) fn forward(
    mut from: &TcpStream,
    mut to: &TcpStream,
    largest_read: usize,
    mut look: impl FnMut(&mut [u8]) -> Action,
) -> Action {
    let _ = to.set_nodelay(true);
    let mut data = vec![0; largest_read];
    while let Ok(read @ 1..) = from.read(&mut data) {
        let written = match look(&mut data[..read]) {
            Action::Forward => to.write_all(&data[..read]),
            Action::Replace(other) => to.write_all(&other),
            Action::Drop => Ok(()),
            cut @ (Action::Cut | Action::CutSender) => return cut,
        };
        if written.is_err() {
            break;
        }
    }
    Action::Cut
}

pub(crate) fn close(socket: &TcpStream) {
    let _ = socket.shutdown(Shutdown::Both);
}
