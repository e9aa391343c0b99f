//! Private etcd nodes, with etcd's default limits.

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::programs::find;
use crate::shell::{Folder, Shell, free_port};

/// A node of a private etcd cluster, on loopback ports.
#[derive(Debug)]
pub struct EtcdNode {
    shell: Shell,
    address: SocketAddr,
}

impl EtcdNode {
    /// Starts a cluster of `N` nodes.
    ///
    /// # Panics
    ///
    /// Panics if etcd is not installed, or if the cluster has no leader within five minutes.
    pub fn cluster<const N: usize>() -> [Self; N] {
        let peer_ports = [(); N].map(|()| free_port());
        let members = peer_ports.map(|port| format!("node{port}=http://127.0.0.1:{port}"));
        let nodes = peer_ports.map(|port| Self::launch(port, &members.join(",")));
        nodes.iter().for_each(Self::wait_until_ready);
        nodes
    }

    fn launch(peer_port: u16, members: &str) -> Self {
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let flags = [
            format!("--name=node{peer_port}"),
            format!("--listen-client-urls=http://{address}"),
            format!("--advertise-client-urls=http://{address}"),
            format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer_port}"),
            format!("--initial-cluster={members}"),
        ];
        let program = find("etcd", "etcd-server");
        let mut server = vec![program.as_os_str()];
        server.extend(flags.iter().map(OsStr::new));
        let mut shell = Folder::new().into_shell(&server, "KILL");
        shell.send("start");
        Self { shell, address }
    }

    /// Returns the address for clients.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Kills the node, but keeps its data.
    pub fn kill(&mut self) {
        self.shell.send("KILL");
    }

    /// Starts a killed node, and waits until it has joined the others.
    ///
    /// # Panics
    ///
    /// Panics if that takes more than five minutes.
    pub fn start_again(&mut self) {
        self.shell.send("start");
        self.wait_until_ready();
    }

    fn wait_until_ready(&self) {
        self.shell.wait_until("etcd", || self.is_healthy().unwrap_or(false));
    }

    fn is_healthy(&self) -> io::Result<bool> {
        let mut stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(b"GET /health HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer.split(' ').nth(1) == Some("200"))
    }
}
