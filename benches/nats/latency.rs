//! A proxy that adds a millisecond to each round trip.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use inbox_test_servers::Postgres;

/// Starts a proxy that runs until the process ends, and returns the URL of the database behind it.
pub(crate) fn url_of(postgres: &Postgres) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = postgres.port();
    let url = postgres.url().replace(
        &format!(":{port}"),
        &format!(":{}", listener.local_addr().unwrap().port()),
    );
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            for (from, to, millis) in [(&client, &server, 1), (&server, &client, 0)] {
                let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                thread::spawn(move || forward(from, to, Duration::from_millis(millis)));
            }
        }
    });
    url
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut data = vec![0; 1 << 20];
    while let read @ 1.. = from.read(&mut data)? {
        thread::sleep(delay);
        to.write_all(&data[..read])?;
    }
    Ok(())
}
