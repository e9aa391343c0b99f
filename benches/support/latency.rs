//! A proxy that adds a millisecond to each round trip, by holding back the requests.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

/// Starts a proxy for the server on a local port, and returns its own port. It runs until the process ends.
pub(crate) fn before(port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own_port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            for (from, to, millis) in [(&client, &server, 1), (&server, &client, 0)] {
                let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                thread::spawn(move || forward(from, to, Duration::from_millis(millis)));
            }
        }
    });
    own_port
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut data = vec![0; 1 << 20];
    // A client that exits with unread answers resets its connection, which must end the session too.
    while let Ok(read @ 1..) = from.read(&mut data) {
        thread::sleep(delay);
        to.write_all(&data[..read])?;
    }
    to.shutdown(Shutdown::Both)
}
