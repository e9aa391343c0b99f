//! The store's servers, and what can happen to them. They are healthy again when a method returns.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use fastrand::Rng;
use inbox::BoxError;
use inbox::redis::redis::{self, RedisResult};
use inbox_test_servers::{
    Backup, FloatingPort, Galera, MySql, Network, PgBouncer, Postgres, Proxy, Redis, RedisCluster, RedisSentinel,
    ReplicatedMariaDb, ReplicatedPostgres, ReplicatedRedis, Server, Stop, with_address,
};

use crate::arguments::{Arguments, Fault, Store};
use crate::machine::Machine;
use crate::mongodb;

pub(crate) enum Topology {
    Sqlite(PathBuf),
    Postgres(Postgres),
    Mysql(MySql),
    Redis(Redis),
    PostgresStandby(ReplicatedPostgres),
    /// The same in a network that splits, where two primaries can run at once.
    PostgresFloating(ReplicatedPostgres, FloatingPort),
    Galera(Galera),
    RedisSentinel(RedisSentinel),
    RedisCluster(RedisCluster),
    /// If there is a pooler, the consumers use it.
    PostgresAsync(ReplicatedPostgres, Option<PgBouncer>),
    MariadbAsync(ReplicatedMariaDb),
    RedisAsync(ReplicatedRedis),
    Mongodb(mongodb::Servers),
}

impl Topology {
    /// Only SQLite uses `folder`.
    pub(crate) fn start(
        arguments: &Arguments,
        network: Option<Network>,
        folder: &Path,
    ) -> Result<(Self, Machine), BoxError> {
        let mut store = match arguments.store {
            Store::Sqlite => {
                std::fs::create_dir(folder)?;
                let machine = Machine::new(arguments, None, folder)?;
                return Ok((Self::Sqlite(machine.file(folder)), machine));
            }
            Store::Postgres | Store::PostgresOlderSqlx | Store::SqlTable => Self::Postgres(Postgres::start()),
            Store::Mysql => Self::Mysql(MySql::start()),
            Store::Redis if arguments.no_syncs => {
                // Consumers would not start if they could read `appendfsync`.
                let hidden = ["--rename-command", "CONFIG", "HIDDEN"];
                let careless = [&["--appendonly", "yes", "--appendfsync", "no"][..], &hidden].concat();
                Self::Redis(Redis::start(&careless))
            }
            Store::Redis => Self::Redis(Redis::start(&Redis::DURABLE)),
            Store::PostgresStandby => {
                let servers = ReplicatedPostgres::start();
                match network.map(|network| network.floating_port(servers.port())) {
                    Some(port) => Self::PostgresFloating(servers, port),
                    None => Self::PostgresStandby(servers),
                }
            }
            Store::Galera => Self::Galera(Galera::start()),
            Store::RedisSentinel => Self::RedisSentinel(RedisSentinel::start()),
            Store::RedisCluster => Self::RedisCluster(RedisCluster::start()),
            Store::PostgresAsync => Self::PostgresAsync(ReplicatedPostgres::start_asynchronous(), None),
            Store::PostgresPooler => {
                let servers = ReplicatedPostgres::start_asynchronous();
                let pooler = PgBouncer::before("127.0.0.1", servers.port(), 50, None);
                Self::PostgresAsync(servers, Some(pooler))
            }
            Store::MariadbAsync => Self::MariadbAsync(ReplicatedMariaDb::start()),
            Store::RedisAsync => Self::RedisAsync(ReplicatedRedis::start()),
            Store::Mongodb => Self::Mongodb(mongodb::Servers::single()),
            Store::MongodbReplicaSet => Self::Mongodb(mongodb::Servers::replica_set()),
            Store::MongodbCluster => Self::Mongodb(mongodb::Servers::cluster()),
        };
        let machine = Machine::new(arguments, store.single_server(), folder)?;
        Ok((store, machine))
    }

    pub(crate) fn single_server(&mut self) -> Option<&mut dyn Server> {
        match self {
            Self::Postgres(server) => Some(server),
            Self::Mysql(server) => Some(server),
            Self::Redis(server) => Some(server),
            Self::Mongodb(mongodb::Servers::Single(server)) => Some(server),
            _ => None,
        }
    }

    /// Returns the direct URL for a process. On Galera, each process writes to another node.
    pub(crate) fn url(&self, process: usize) -> String {
        match self {
            Self::Sqlite(path) => path.display().to_string(),
            Self::Postgres(server) => server.url(),
            Self::Mysql(server) => server.url(),
            Self::Redis(server) => server.url(),
            Self::PostgresStandby(servers) | Self::PostgresAsync(servers, _) => servers.url(),
            Self::PostgresFloating(servers, port) => with_address(&servers.url(), ([127, 0, 0, 1], port.port()).into()),
            Self::MariadbAsync(servers) => servers.url(),
            Self::RedisAsync(servers) => servers.url(),
            Self::Mongodb(servers) => servers.url(),
            Self::Galera(servers) => servers.url(process),
            Self::RedisSentinel(servers) => format!("{}?replicas=1", servers.url()),
            Self::RedisCluster(servers) => format!("{}?replicas=1", servers.url()),
        }
    }

    /// Clients of Sentinel and Redis Cluster learn the addresses of the nodes, so they would go around a proxy. And a
    /// proxy would lead around a split.
    const fn has_proxies(&self) -> bool {
        !matches!(
            self,
            Self::Sqlite(_) | Self::PostgresFloating(..) | Self::RedisSentinel(_) | Self::RedisCluster(_)
        )
    }

    /// Returns the proxies of a consumer process, if it can have any, and the URL to use.
    pub(crate) fn link(&self, process: usize) -> (Vec<Proxy>, String) {
        let url = match self {
            Self::Mongodb(servers) => return servers.link(),
            Self::PostgresAsync(_, Some(pooler)) => pooler.url(),
            _ => self.url(process),
        };
        let port = url.rsplit([':', '/']).find_map(|part| part.parse::<u16>().ok());
        let Some(port) = port.filter(|_| self.has_proxies()) else {
            return (Vec::new(), url);
        };
        let proxy = Proxy::before("127.0.0.1", port);
        let url = url.replace(&format!(":{port}"), &format!(":{}", proxy.port()));
        (vec![proxy], url)
    }

    /// [`Arguments::validate`] decides on power cuts, splits and steps of the clock.
    pub(crate) const fn allows(&self, fault: Fault) -> bool {
        match fault {
            Fault::Kill
            | Fault::CrashInHandler
            | Fault::Freeze
            | Fault::Rejoin
            | Fault::Pause
            | Fault::CutBroker
            | Fault::SilenceBroker
            | Fault::RestartBroker
            | Fault::LoseOffsets
            | Fault::CutPower
            | Fault::Split
            | Fault::StepClock => true,
            Fault::CutStore => !matches!(self, Self::Sqlite(_) | Self::PostgresFloating(..)),
            Fault::RestartStore | Fault::StayFrozen => !matches!(self, Self::Sqlite(_)),
            Fault::SilenceStore | Fault::DropCommitAnswer | Fault::SwallowCommit | Fault::LoseConnections => {
                self.has_proxies()
            }
            Fault::FailOver => {
                self.is_asynchronous()
                    || self.allows(Fault::StepDown)
                    || matches!(
                        self,
                        Self::PostgresStandby(_)
                            | Self::PostgresFloating(..)
                            | Self::RedisSentinel(_)
                            | Self::RedisCluster(_)
                    )
            }
            Fault::StepDown => matches!(
                self,
                Self::Mongodb(mongodb::Servers::ReplicaSet(_) | mongodb::Servers::Cluster(_))
            ),
            Fault::KillRouter | Fault::MoveChunks => matches!(self, Self::Mongodb(mongodb::Servers::Cluster(_))),
            Fault::MoveSlot => matches!(self, Self::RedisCluster(_)),
            Fault::Restore => matches!(self, Self::Postgres(_) | Self::Mysql(_) | Self::Redis(_)),
        }
    }

    pub(crate) const fn is_asynchronous(&self) -> bool {
        matches!(
            self,
            Self::PostgresAsync(..) | Self::MariadbAsync(_) | Self::RedisAsync(_)
        )
    }

    /// Returns bytes by which a proxy recognises a commit.
    pub(crate) const fn commit(&self) -> &'static [u8] {
        match self {
            Self::Redis(_) | Self::RedisAsync(_) => b"\nEXEC\r",
            Self::Mysql(_) | Self::Galera(_) | Self::MariadbAsync(_) => b" COMMIT",
            Self::Mongodb(_) => b"commitTransaction",
            _ => b"; COMMIT",
        }
    }

    /// Returns bytes by which a proxy recognises the transaction of an ordered group's handler.
    pub(crate) const fn ordered_effect(&self) -> &'static [u8] {
        match self {
            Self::Redis(_) | Self::RedisAsync(_) | Self::Mongodb(_) => b"counter",
            _ => b"SELECT turn FROM counters",
        }
    }

    /// Makes a primary without a proxy close its connections. Here and below, `key` selects a shard.
    pub(crate) fn disconnect_clients(&self, key: &str) -> RedisResult<()> {
        let primary = match self {
            Self::RedisSentinel(servers) => servers.node(servers.primary()),
            Self::RedisCluster(servers) => servers.node(servers.primary_of(key)),
            _ => return Ok(()),
        };
        redis::cmd("CLIENT")
            .arg(&["KILL", "TYPE", "normal"])
            .exec(&mut redis::Client::open(primary.url())?)
    }

    pub(crate) fn restart(&mut self, rng: &mut Rng) {
        match self {
            Self::Sqlite(_) => unreachable!("there is no server"),
            Self::Postgres(server) => {
                server.stop(Stop::Immediate);
                server.start_again();
            }
            Self::Mysql(server) => {
                server.stop(Stop::Immediate);
                server.start_again();
            }
            Self::Redis(server) => {
                server.kill();
                server.start_again();
            }
            Self::PostgresStandby(servers) | Self::PostgresFloating(servers, _) | Self::PostgresAsync(servers, _) => {
                servers.restart_primary();
            }
            Self::MariadbAsync(servers) => servers.restart_primary(),
            Self::RedisAsync(servers) => servers.restart_primary(),
            Self::Mongodb(servers) => servers.restart(rng),
            Self::Galera(servers) => {
                let node = rng.usize(..3);
                servers.stop(node, Stop::Immediate);
                servers.start_again(node);
            }
            Self::RedisSentinel(servers) => {
                let node = rng.usize(..2);
                servers.kill(node);
                servers.start_again(node);
                servers.wait_until_healthy();
            }
            Self::RedisCluster(servers) => {
                let node = rng.usize(..6);
                servers.kill(node);
                servers.start_again(node);
                servers.wait_until_healthy();
            }
        }
    }

    pub(crate) fn fail_over(&mut self, key: &str, crash: bool, rng: &mut Rng) {
        match self {
            // The worst case: for a while, the primary shows commits that the standby never gets.
            Self::PostgresStandby(servers) | Self::PostgresFloating(servers, _) => {
                servers.stop_standby();
                sleep(Duration::from_secs(1));
                if crash {
                    servers.restart_primary();
                } else {
                    servers.cancel_waiting_commits();
                }
                sleep(Duration::from_secs(4));
                servers.fail_over();
            }
            Self::RedisSentinel(servers) => {
                if crash {
                    let node = servers.crash_primary();
                    servers.start_again(node);
                } else {
                    servers.fail_over();
                }
                servers.wait_until_healthy();
            }
            Self::RedisCluster(servers) => {
                if crash {
                    let node = servers.crash_primary(key);
                    servers.start_again(node);
                } else {
                    servers.fail_over(key);
                }
                servers.wait_until_healthy();
            }
            Self::Mongodb(servers) => servers.fail_over(rng),
            _ => unreachable!("there is no replica to promote"),
        }
    }

    /// Makes a backup, or lets the replica lag.
    pub(crate) fn begin_loss(&mut self) {
        match self {
            Self::Postgres(server) => server.back_up(),
            Self::Mysql(server) => server.back_up(),
            Self::Redis(server) => server.back_up(),
            Self::PostgresAsync(servers, _) => servers.begin_lag(),
            Self::MariadbAsync(servers) => servers.begin_lag(),
            Self::RedisAsync(servers) => servers.begin_lag(),
            _ => unreachable!("these servers lose nothing"),
        }
    }

    /// Restores the backup, or promotes the replica.
    pub(crate) fn complete_loss(&mut self) {
        match self {
            Self::Postgres(server) => server.restore(),
            Self::Mysql(server) => server.restore(),
            Self::Redis(server) => server.restore(),
            Self::PostgresAsync(servers, None) => servers.fail_over(),
            // The pooler lets open transactions end, and holds new ones back. So no client sees an error.
            Self::PostgresAsync(servers, Some(pooler)) => {
                pooler.command("PAUSE");
                servers.fail_over();
                pooler.command("RESUME");
            }
            Self::MariadbAsync(servers) => servers.fail_over(),
            Self::RedisAsync(servers) => servers.fail_over(),
            _ => unreachable!("these servers lose nothing"),
        }
    }

    /// Returns the servers for the faults that only MongoDB has.
    pub(crate) fn mongodb(&mut self) -> &mut mongodb::Servers {
        let Self::Mongodb(servers) = self else {
            unreachable!("the store is not MongoDB")
        };
        servers
    }

    pub(crate) fn move_slot(&self, key: &str) {
        let Self::RedisCluster(servers) = self else {
            unreachable!("there are no slots")
        };
        servers.move_slot_with(key, || sleep(Duration::from_secs(1)));
        servers.wait_until_healthy();
    }
}
