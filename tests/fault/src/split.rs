//! Cuts one host off from the other two, with its nodes and its consumer process.

use std::thread::sleep;
use std::time::{Duration, Instant};

use inbox_test_servers::{Host, Network, Postgres};

use crate::topology::Topology;

/// Long enough for an election, and for a relay to take what its side has written.
const PHASE: Duration = Duration::from_secs(8);

/// A split that has not healed yet.
pub(crate) struct Split {
    network: Network,
    /// Those of PostgreSQL. Sentinel demotes its own.
    old_primaries: Vec<Postgres>,
}

/// Returns the host of a store's primary, if it has replicas that can take over.
pub(crate) fn host_of_primary(store: &Topology) -> Option<Host> {
    match store {
        Topology::PostgresFloating(servers, _) => Some(servers.primary_host()),
        Topology::RedisSentinel(servers) => Some(Host::ALL[servers.primary()]),
        _ => None,
    }
}

impl Split {
    /// Returns when each primary on `host` has a successor on the other side.
    pub(crate) fn begin(network: Network, host: Host, stores: &mut [Topology]) -> Self {
        let is_hit = |store: &&mut Topology| host_of_primary(store) == Some(host);
        let hit: Vec<&mut Topology> = stores.iter_mut().filter(is_hit).collect();
        network.isolate(host);
        tracing::info!(?host, "the host is cut off");
        let mut old_primaries = Vec::new();
        for store in hit {
            match store {
                Topology::PostgresFloating(servers, port) => {
                    old_primaries.push(servers.promote_standby());
                    port.lead_others_to(servers.port(), host);
                }
                Topology::RedisSentinel(servers) => servers.wait_for_promotion(usize::from(host == Host::ALL[0])),
                _ => unreachable!("there is no replica to promote"),
            }
        }
        Self { network, old_primaries }
    }

    /// Lets both sides work. The worst case: somebody cancels the waiting commits, so the old primary shows them.
    pub(crate) fn last(&self, longer: Duration) {
        let start = Instant::now();
        while start.elapsed() < PHASE + longer {
            for primary in &self.old_primaries {
                primary.cancel_waiting_commits();
            }
            sleep(Duration::from_millis(300));
        }
    }

    /// Returns when the stores are healthy again.
    pub(crate) fn heal(self, stores: &[Topology]) {
        self.network.heal();
        tracing::info!("the split has healed");
        for store in stores {
            match store {
                Topology::PostgresFloating(servers, port) => port.lead_to(servers.port()),
                Topology::RedisSentinel(servers) => servers.wait_until_healthy(),
                _ => {}
            }
        }
        drop(self.old_primaries);
    }
}
