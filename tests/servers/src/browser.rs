//! A browser for tests of web pages.

use std::ffi::{OsStr, OsString};
use std::net::TcpStream;

use crate::programs::find;
use crate::shell::{Folder, Shell, free_port};

/// A private chromedriver, which controls headless Chromium.
#[derive(Debug)]
pub struct Browser {
    _shell: Shell,
    port: u16,
    is_root: bool,
}

impl Browser {
    /// Starts chromedriver.
    ///
    /// # Panics
    ///
    /// Panics if Chromium or chromedriver is not installed, or if chromedriver does not start within five minutes.
    pub fn start() -> Self {
        find("chromium", "chromium");
        let folder = Folder::new();
        let (port, is_root) = (free_port(), folder.has_other_user());
        // Keep Chromium's profile inside the temporary folder.
        let in_folder = |name: &str| {
            let mut setting = OsString::from(name);
            setting.push(folder.path());
            setting
        };
        let server: [OsString; 5] = [
            "env".into(),
            in_folder("HOME="),
            in_folder("TMPDIR="),
            find("chromedriver", "chromium-driver").into(),
            format!("--port={port}").into(),
        ];
        let server: Vec<&OsStr> = server.iter().map(AsRef::as_ref).collect();
        let mut shell = folder.into_shell(&server, "KILL");
        shell.send("start");
        shell.wait_until("chromedriver", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self {
            _shell: shell,
            port,
            is_root,
        }
    }

    /// Returns the URL for clients.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns the arguments for Chromium, which clients send in `goog:chromeOptions`.
    pub fn arguments(&self) -> Vec<&'static str> {
        let mut arguments = vec![
            "--headless=new",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            // Containers have little shared memory.
            "--disable-dev-shm-usage",
            // Block every host except 127.0.0.1, so that pages cannot load anything from the internet.
            "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
            // With a pipe, Chromium exits together with chromedriver, even if chromedriver is killed.
            "--remote-debugging-pipe",
        ];
        if self.is_root {
            // The sandbox does not work in many containers, in which tests usually run as root.
            arguments.push("--no-sandbox");
        }
        arguments
    }
}
