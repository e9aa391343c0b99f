//! A proxy that adds a millisecond to each round trip, by holding back the requests.

use std::thread;
use std::time::Duration;

use inbox_test_servers::{Gateway, Reaction, Traffic};

/// Starts a proxy for the server on a local port, and returns its own port. It runs until the process ends.
pub fn before(port: u16) -> u16 {
    let gateway = Gateway::before("127.0.0.1", port);
    gateway.speak(|| delay_requests);
    gateway.port()
}

fn delay_requests(traffic: Traffic<'_>) -> Reaction {
    if let Traffic::Request(_) = traffic {
        thread::sleep(Duration::from_millis(1));
    }
    Reaction::Forward
}
