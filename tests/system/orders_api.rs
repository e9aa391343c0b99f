//! Tests `examples/orders_api` with clients that repeat their requests, while the service is killed again and again.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use inbox_system_tests::program::{Store, example};
use serde_json::{Value, json};

/// The example, which listens on another port after each restart.
struct Service {
    store: Store,
    process: Mutex<(Child, String)>,
}

impl Service {
    fn start(store: Store) -> Self {
        let process = Mutex::new(start(&store));
        Self { store, process }
    }

    fn restart(&self) {
        let mut process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        process.0.kill().unwrap();
        process.0.wait().unwrap();
        *process = start(&self.store);
    }

    /// Sends a request, without waiting for the response.
    fn connect(&self, request: &Request) -> io::Result<TcpStream> {
        let address = self.process.lock().unwrap_or_else(PoisonError::into_inner).1.clone();
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        let Request {
            method,
            path,
            key,
            body,
        } = request;
        let body = body.to_string();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\nidempotency-key: {key}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )?;
        Ok(stream)
    }

    /// Sends a request, and returns the status and body of the response.
    fn send(&self, request: &Request) -> io::Result<(u16, String)> {
        let mut response = String::new();
        self.connect(request)?.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        if length.is_some_and(|length| length != body.len().to_string()) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok((head[9..12].parse().unwrap(), body.into()))
    }

    /// Repeats a request until it succeeds, and returns the body of the response.
    fn insist(&self, request: &Request) -> String {
        loop {
            match self.send(request) {
                Ok((200..300, body)) => return body,
                Ok((409 | 500.., _)) | Err(_) => thread::sleep(Duration::from_millis(5)),
                Ok(other) => panic!("{other:?}"),
            }
        }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let process = self.process.get_mut().unwrap_or_else(PoisonError::into_inner);
        let _ = process.0.kill();
        let _ = process.0.wait();
    }
}

fn start(store: &Store) -> (Child, String) {
    let mut command = Command::new(example("orders_api"));
    command.args(["--listen", "127.0.0.1:0", "--store", &store.url()]);
    let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(process.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    let address = line.trim().strip_prefix("listening on http://").unwrap().to_owned();
    (process, address)
}

struct Request {
    method: &'static str,
    path: &'static str,
    key: String,
    body: Value,
}

/// Orders something and pays for it. Sends each request several times, and checks that all responses are the same.
fn buy(service: &Service, order_id: &str) -> String {
    let mut order = Request {
        method: "POST",
        path: "/orders",
        key: order_id.into(),
        body: json!({ "order_id": order_id, "amount_cents": 250, "currency": "EUR" }),
    };
    // The client does not wait for the first response. Then it sends the request twice at once.
    drop(service.connect(&order));
    let response = thread::scope(|scope| {
        let other = scope.spawn(|| service.insist(&order));
        let response = service.insist(&order);
        assert_eq!(other.join().unwrap(), response);
        response
    });
    assert_eq!(service.insist(&order), response);

    let payment = Request {
        method: "POST",
        path: "/webhooks/payments",
        key: String::new(),
        body: json!({ "id": format!("payment of {order_id}"), "order_id": order_id, "amount_cents": 250 }),
    };
    for _ in 0..2 {
        assert_eq!(service.insist(&payment), "");
    }

    order.body["amount_cents"] = 900.into();
    loop {
        match service.send(&order) {
            Ok((422, _)) => return response,
            Ok((500.., _)) | Err(_) => thread::sleep(Duration::from_millis(5)),
            Ok(other) => panic!("the key was reused: {other:?}"),
        }
    }
}

#[test]
fn each_order_is_created_and_paid_once_although_the_service_is_killed() {
    const KILLS: u32 = 10;
    for store in [
        Store::sqlite(),
        #[cfg(feature = "postgres")]
        Store::Postgres(inbox_test_servers::Postgres::start()),
    ] {
        let (service, kills) = (Service::start(store), AtomicU32::new(0));
        let mut responses: Vec<Value> = thread::scope(|scope| {
            let clients: Vec<_> = (0..8)
                .map(|client| {
                    let (service, kills) = (&service, &kills);
                    let orders = (0..).map(move |order| format!("order {client}-{order}"));
                    let orders = orders.take_while(|_| kills.load(Ordering::Relaxed) < KILLS);
                    scope.spawn(move || orders.map(|order| buy(service, &order)).collect::<Vec<_>>())
                })
                .collect();
            while kills.load(Ordering::Relaxed) < KILLS {
                thread::sleep(Duration::from_millis(100));
                service.restart();
                kills.fetch_add(1, Ordering::Relaxed);
            }
            let responses = clients.into_iter().flat_map(|client| client.join().unwrap());
            responses
                .map(|response| serde_json::from_str(&response).unwrap())
                .collect()
        });
        println!("{}: {} orders", service.store.url(), responses.len());
        assert!(responses.len() >= 8);

        let list = Request {
            method: "GET",
            path: "/orders",
            key: String::new(),
            body: Value::Null,
        };
        let mut orders: Vec<Value> = serde_json::from_str(&service.insist(&list)).unwrap();
        for response in &mut responses {
            response["paid_cents"] = 250.into();
        }
        let number = |order: &Value| order["number"].as_i64();
        responses.sort_by_key(number);
        orders.sort_by_key(number);
        assert_eq!(orders, responses);
    }
}
