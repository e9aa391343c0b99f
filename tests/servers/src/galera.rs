//! A Galera cluster of three MariaDB servers.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::Stop;
use crate::mysql::MySql;
use crate::shell::free_port;

/// A state transfer script, which copies the data to a joining node. Galera's own scripts need extra packages and
/// ports, whereas our nodes can write to each other's folders. The script talks to its server through standard output.
const TRANSFER: &str = r#"#!/bin/sh
set -e
while [ $# -gt 0 ]; do
    case $1 in
        --role) role=$2 ;;
        --address) joiner=/${2#*/} ;;
        --datadir) data=${2%/} ;;
        --gtid) position=$2 ;;
        --bypass) is_incremental=yes ;;
    esac
    shift
done
wait_for() {
    for _ in $(seq 1200); do
        if [ -s "$1" ]; then return; fi
        [ -d "$data" ] || break
        sleep 0.05
    done
    exit 1
}
if [ "$role" = joiner ]; then
    rm -f "$data/transferred"
    echo "ready 127.0.0.1:0$data"
    wait_for "$data/transferred"
    cat "$data/transferred"
    exit
fi
if [ -z "$is_incremental" ]; then
    rm -f "$data/tables_flushed"
    echo "flush tables"
    wait_for "$data/tables_flushed"
    position=$(cat "$data/tables_flushed")
    rm -rf "${joiner:?}"/*/
    cp -R "$data"/*/ "$data"/ibdata* "$data"/ib_logfile* "$data"/aria_log* "$joiner"
    find "$data" -maxdepth 1 -name 'undo*' -exec cp {} "$joiner" ';'
fi
echo continue
echo "$position" >"$joiner/transferred"
echo "done $position"
"#;

/// Three private nodes, numbered from 0, which all accept writes. They have the user `root`, without a password, and
/// the empty database `test`.
#[derive(Debug)]
pub struct Galera {
    nodes: [MySql; 3],
}

impl Galera {
    /// Starts the nodes, and waits until all have joined.
    ///
    /// # Panics
    ///
    /// Panics if MariaDB or Galera is not installed, or if a node does not join within five minutes.
    pub fn start() -> Self {
        let mut cluster = Self {
            nodes: std::array::from_fn(|_| MySql::create(None)),
        };
        let addresses: [String; 3] = std::array::from_fn(|_| format!("127.0.0.1:{}", free_port()));
        let everyone = addresses.join(",");
        for (number, address) in addresses.iter().enumerate() {
            install_script(cluster.nodes[number].folder());
            // A node with no peer addresses bootstraps a new cluster. Give it the addresses afterward, so that it joins
            // the existing cluster after a restart.
            let others = if number == 0 { "" } else { &everyone };
            cluster.nodes[number].configure(&options(number, address, others));
            cluster.start_again(number);
            cluster.nodes[number].configure(&options(number, address, &everyone));
        }
        for node in &cluster.nodes {
            node.wait_for_output("CREATE DATABASE IF NOT EXISTS test", "");
        }
        cluster
    }

    /// Returns the URL of a node.
    pub fn url(&self, node: usize) -> String {
        self.nodes[node].url()
    }

    /// Returns the URLs of all nodes.
    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(MySql::url).collect()
    }

    /// Stops a node. Stop only one at a time, so that the others keep their quorum. After [`Stop::Immediate`], the
    /// other nodes' commits wait for about five seconds.
    pub fn stop(&mut self, node: usize, how: Stop) {
        self.nodes[node].stop(how);
    }

    /// Starts a [stopped](Self::stop) node again, and waits until it has caught up.
    ///
    /// # Panics
    ///
    /// Panics if this takes more than five minutes.
    pub fn start_again(&mut self, node: usize) {
        self.nodes[node].start_again();
        self.nodes[node].wait_for_output("SHOW STATUS LIKE 'wsrep_local_state_comment'", "\tSynced");
    }
}

fn options(number: usize, address: &str, others: &str) -> String {
    let provider = ["/usr/lib/galera/libgalera_smm.so", "/usr/lib64/galera/libgalera_smm.so"]
        .into_iter()
        .find(|library| Path::new(library).is_file())
        .unwrap_or_else(|| panic!("Galera is missing; install it (Debian: apt-get install galera-4)"));
    let transfer_port = free_port();
    format!(
        "binlog_format = ROW
         innodb_autoinc_lock_mode = 2
         innodb_log_file_size = 16M
         wsrep_on = ON
         wsrep_provider = {provider}
         wsrep_provider_options = 'gmcast.listen_addr=tcp://{address};ist.recv_addr=127.0.0.1:{transfer_port};\
                                   gcache.size=16M;gcache.recover=no;pc.recovery=false'
         wsrep_cluster_address = gcomm://{others}
         wsrep_node_address = {address}
         wsrep_node_name = node{number}
         wsrep_sst_method = copy"
    )
}

fn install_script(folder: &Path) {
    let script = folder.join("wsrep_sst_copy");
    fs::write(&script, TRANSFER)
        .and_then(|()| fs::set_permissions(&script, Permissions::from_mode(0o755)))
        .unwrap_or_else(|error| panic!("{}: {error}", script.display()));
}
