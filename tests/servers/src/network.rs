//! A private network namespace in which tests can simulate network partitions. Its firewall rules disappear when its
//! last process exits.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::{env, fs};

use crate::host::Host;
use crate::postgres::run;
use crate::programs::find;
use crate::shell::free_port;
use crate::skip::{Unavailable, attempt};

/// The environment variable that holds the process's original namespace. It is set when we re-execute the process in a
/// new one.
const OUTER_NAMESPACE: &str = "INBOX_TEST_OUTER_NETWORK";

/// Proof that this process has its own network namespace, with only the loopback interface.
///
/// The methods panic if nftables is not installed, or rejects a rule.
#[derive(Debug, Clone, Copy)]
pub struct Network(());

impl Network {
    /// **Re-executes this program** in a new namespace, where the same call then returns. Everything before the call
    /// runs twice, so call this first, and only once.
    ///
    /// # Errors
    ///
    /// Fails without the privilege to create a namespace.
    ///
    /// # Panics
    ///
    /// Panics if the program does not start, or finds itself in a namespace that is not new.
    pub fn enter() -> Result<Self, Unavailable> {
        attempt(Command::new("unshare").args(["--net", "true"]))?;
        let own = fs::read_link("/proc/self/ns/net").unwrap_or_else(|error| panic!("no namespace: {error}"));
        let Some(outer) = env::var_os(OUTER_NAMESPACE) else {
            let mut unshare = Command::new("unshare");
            unshare.arg("--net").args(env::args_os()).env(OUTER_NAMESPACE, own);
            panic!("unshare: {}", unshare.exec());
        };
        let ip = find("ip", "iproute2");
        let is_new = own != outer && run(Command::new(&ip).args(["link", "show", "up"])).is_empty();
        assert!(is_new, "this network is already in use; unset {OUTER_NAMESPACE}");
        run(Command::new(&ip).args(["link", "set", "lo", "up"]));

        // Mark each connection with the bits of the hosts at both ends, so that `isolate` can match it.
        let mark = |host: Host| format!("meta skgid {} ct mark set ct mark | {};", host.group_id(), host.bit());
        let marks = Host::ALL.map(mark).concat();
        let network = Self(());
        network.apply(&format!(
            "table ip test {{
                chain hosts {{ type filter hook output priority 0; {marks} }}
                chain split {{ type filter hook input priority 0; }}
            }}"
        ));
        Ok(network)
    }

    /// Drops all packets between this host and the others. A process that is not on any [`Host`] can still reach both
    /// sides.
    pub fn isolate(self, host: Host) {
        let bit = host.bit();
        self.apply(&format!(
            "add rule ip test split ct mark & {bit} == {bit} ct mark != {bit} drop"
        ));
    }

    /// Ends the network partition.
    pub fn heal(self) {
        self.apply("flush chain ip test split");
    }

    /// Returns a new port that forwards connections to the `target` port.
    pub fn floating_port(self, target: u16) -> FloatingPort {
        let port = free_port();
        self.apply(&format!(
            "add chain ip test port{port} {{ type nat hook output priority -100; }}"
        ));
        let floating = FloatingPort { network: self, port };
        floating.lead_to(target);
        floating
    }

    #[allow(clippy::unused_self, reason = "it proves that the rules stay in the private network")]
    fn apply(self, commands: &str) {
        run(Command::new(find("nft", "nftables")).arg(commands));
    }
}

/// A port that a test can point at the current primary, like a floating IP address. Open connections stay with their
/// server.
#[derive(Debug)]
pub struct FloatingPort {
    network: Network,
    port: u16,
}

impl FloatingPort {
    /// Returns the port to connect to, on `127.0.0.1`.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Forwards all new connections to the `target` port.
    pub fn lead_to(&self, target: u16) {
        self.redirect("", target);
    }

    /// Like [`lead_to`](Self::lead_to), but connections from the `isolated` host still go to the previous target.
    pub fn lead_others_to(&self, target: u16, isolated: Host) {
        self.redirect(&format!("meta skgid != {}", isolated.group_id()), target);
    }

    fn redirect(&self, condition: &str, target: u16) {
        let port = self.port;
        self.network.apply(&format!(
            "insert rule ip test port{port} {condition} tcp dport {port} redirect to :{target}"
        ));
    }
}
