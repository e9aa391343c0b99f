//! A running `inbox ui`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::store::Store;

pub(crate) struct Page {
    process: Child,
    address: String,
}

impl Page {
    pub(crate) fn serve(store: &Store, options: &[&str]) -> Self {
        let mut command = store.inbox(["ui", "--listen", "127.0.0.1:0"].iter().chain(options));
        command.env("SUDO_USER", "starter");
        let mut page = Self {
            process: command.stdout(Stdio::piped()).spawn().unwrap(),
            address: String::new(),
        };
        let mut line = String::new();
        BufReader::new(page.process.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .unwrap();
        page.address = line
            .strip_prefix("Open http://")
            .unwrap()
            .split('/')
            .next()
            .unwrap()
            .into();
        page
    }

    /// Sends a request such as `GET /groups`, with the password `sécret`.
    pub(crate) fn ask(&self, request: &str, form: &str) -> String {
        let request = format!(
            "{request} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic OnPDqWNyZXQ=\r\nConnection: close\r\n\
             Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n{form}",
            form.len()
        );
        let mut connection = TcpStream::connect(&self.address).unwrap();
        connection.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        response
    }

    /// Presses Ctrl-C, and returns the exit code.
    pub(crate) fn interrupt(mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.process), Signal::INT).unwrap();
        self.process.wait().unwrap().code()
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
