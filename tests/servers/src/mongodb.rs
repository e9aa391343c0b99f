//! A single MongoDB server.

use std::path::Path;

use crate::mongodb_command::{Document, Value};
use crate::mongodb_node::Node;
use crate::mongodb_replicated::initiate;

/// A private MongoDB server on a loopback port. Tests can use its fail points.
///
/// The folder that `scripts/program mongodb` prints must be on the `PATH`. Methods that wait panic after five minutes.
#[derive(Debug)]
pub struct MongoDb {
    node: Node,
    has_users: bool,
}

impl MongoDb {
    /// Starts a replica set of one node.
    pub fn start() -> Self {
        Self::start_with("")
    }

    /// Starts a replica set of one node with additional arguments, separated by spaces.
    pub fn start_with(arguments: &str) -> Self {
        let (node, has_users) = (replica_set_of_one(arguments), false);
        Self { node, has_users }
    }

    /// Starts a server that is not in a replica set, and so has no transactions.
    pub fn standalone() -> Self {
        let (node, has_users) = (Node::server(""), false);
        node.wait_for_answer();
        Self { node, has_users }
    }

    /// Starts a replica set of one node with access control.
    pub fn with_users() -> Self {
        let (node, has_users) = (replica_set_of_one("--keyFile key"), true);
        let user = Document::of("createUser", "root").with("pwd", "secret");
        node.insist(&user.with("roles", Value::array(["root"])));
        Self { node, has_users }
    }

    /// Returns the URL of a database. With access control, the URL logs in as an administrator and has the `authSource`
    /// option. Otherwise, it has no options.
    pub fn url(&self, database: &str) -> String {
        if self.has_users {
            format!("mongodb://root:secret@{}/{database}?authSource=admin", self.address())
        } else {
            format!("mongodb://{}/{database}", self.address())
        }
    }

    /// Returns the host and the port.
    pub fn address(&self) -> String {
        self.node.address()
    }

    /// Returns the port, on `127.0.0.1`.
    pub const fn port(&self) -> u16 {
        self.node.port()
    }

    /// Returns the id of the process that is the ancestor of all the server's processes.
    pub fn parent_id(&self) -> u32 {
        self.node.parent_id()
    }

    pub(crate) fn folder(&self) -> &Path {
        self.node.folder()
    }

    /// Kills the server with `SIGKILL`.
    pub fn kill(&mut self) {
        self.node.kill();
    }

    /// Starts the killed server again, and waits until it accepts writes.
    pub fn start_again(&mut self) {
        self.node.start_again();
        wait_until_primary(&self.node);
    }
}

fn replica_set_of_one(arguments: &str) -> Node {
    let node = Node::server(&format!("--replSet main {arguments}"));
    initiate("main", std::slice::from_ref(&node));
    wait_until_primary(&node);
    node
}

fn wait_until_primary(node: &Node) {
    node.wait_for("a primary", || node.is_primary().then_some(()));
}
