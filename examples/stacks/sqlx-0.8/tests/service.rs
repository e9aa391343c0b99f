//! Runs the whole program.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command};
use std::thread::sleep;
use std::time::{Duration, Instant};

use inbox::BoxError;
use inbox_test_servers::{Postgres, free_port};

struct Shop(Child);

impl Drop for Shop {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

fn wait_until(is_so: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < Duration::from_secs(60));
        sleep(Duration::from_millis(50));
    }
}

fn send(address: &str, request: &str, headers: &str) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    write!(
        stream,
        "{request} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{headers}\r\n"
    )?;
    Ok(stream)
}

fn response(mut stream: TcpStream) -> std::io::Result<String> {
    let mut text = String::new();
    stream.read_to_string(&mut text).map(|_| text)
}

#[test]
fn serves_the_page_for_operators_and_finishes_a_request_after_sigterm() -> Result<(), BoxError> {
    let server = Postgres::start();
    let [address, page] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let mut command = Command::new(env!("CARGO_BIN_EXE_shop-with-older-sqlx"));
    command.env("DATABASE_URL", server.url()).env("PAGE_PASSWORD", "secret");
    let mut shop = Shop(command.env("ADDRESS", &address).env("PAGE_ADDRESS", &page).spawn()?);
    wait_until(|| {
        [&address, &page]
            .iter()
            .all(|address| TcpStream::connect(address).is_ok())
    });

    for (headers, status) in [
        ("", "HTTP/1.1 401"),
        ("Authorization: Basic OnNlY3JldA==\r\n", "HTTP/1.1 200"),
    ] {
        let text = response(send(&page, "GET /groups", headers)?)?;
        assert!(text.starts_with(status), "{text}");
    }

    let headers = "Idempotency-Key: 1\r\nContent-Length: 6\r\nExpect: 100-continue\r\n";
    let mut open = send(&address, "POST /orders", headers)?;
    assert!(BufReader::new(&open).lines().next().unwrap()?.contains("100 Continue"));
    let signalled = Instant::now();
    assert!(
        Command::new("sh")
            .arg("-c")
            .arg(format!("kill {}", shop.0.id()))
            .status()?
            .success()
    );
    wait_until(|| TcpStream::connect(&address).is_err());
    assert!(signalled.elapsed() >= Duration::from_secs(5), "there was no drain time");
    open.write_all(b"a bell")?;
    let text = response(open)?;
    assert!(text.contains("201 Created"), "{text}");
    assert!(shop.0.wait()?.success());
    Ok(())
}
