//! The command line.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};

use crate::workload::Group;

/// Checks that each effect is committed once and in order while consumers, connections and servers fail.
#[derive(Debug, Parser)]
#[command(disable_help_subcommand = true)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub(crate) struct Arguments {
    /// The store and its topology.
    #[arg(long)]
    pub(crate) store: Store,
    /// The broker and its topology.
    #[arg(long, default_value = "jetstream")]
    pub(crate) broker: Broker,
    /// Runs two services with a database each. The first sends its messages to the second through the outbox.
    #[arg(long)]
    pub(crate) chain: bool,
    /// Makes more handlers fail, and gives the groups a failure handler.
    #[arg(long, conflicts_with = "chain")]
    pub(crate) failure_handlers: bool,
    /// Makes the ordered group write its effects in jobs with priorities and limits.
    #[arg(long, conflicts_with_all = ["chain", "failure_handlers"])]
    pub(crate) jobs: bool,
    /// How long to inject faults. Even with 0, each fault has one turn.
    #[arg(long, default_value_t = 1)]
    minutes: u32,
    /// The same in seconds.
    #[arg(long, conflicts_with = "minutes")]
    seconds: Option<u32>,
    /// Chooses the messages and the faults. The default is random.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// New messages per second, as long as the consumers keep up.
    #[arg(long, default_value = "10")]
    pub(crate) rate: NonZeroU32,
    /// Injects only these faults, separated by commas.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Fault>,
    /// Also injects these faults. Without this or --only, those from `restore` on are left out.
    #[arg(long, value_delimiter = ',', value_name = "FAULT", hide_possible_values = true)]
    also: Vec<Fault>,
    /// Keeps the records of orders for only this many seconds. No order is then published twice.
    #[arg(long, value_name = "SECONDS")]
    retention: Option<NonZeroU32>,
    /// Turns checkpoints off. A run must then fail if it loses commits, or offsets with a retention.
    #[arg(long)]
    pub(crate) no_checkpoints: bool,
    /// Keeps Redis from syncing its commits. With --no-checkpoints, a run must then fail if it cuts the power.
    #[arg(long)]
    pub(crate) no_syncs: bool,
    /// Holds a snapshot all the time, as a backup does. Only on PostgreSQL and MySQL.
    #[arg(long)]
    pub(crate) snapshot: bool,
    /// Writes the log of all processes to this file. By default, it is only kept after a violation.
    #[arg(long)]
    pub(crate) journal: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) role: Option<Role>,
}

impl Arguments {
    /// Refuses a run that could not do what it was asked for.
    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        let has_clock = matches!(self.store, Store::Sqlite | Store::Postgres | Store::Redis);
        let has_disk = has_clock || matches!(self.store, Store::Mysql | Store::Mongodb);
        let can_split = matches!(self.store, Store::PostgresStandby | Store::RedisSentinel)
            || matches!(self.broker, Broker::JetstreamCluster);
        if self.needs_checkpoints() && !self.broker.has_log() {
            Err("this run needs checkpoints, and RabbitMQ and SQS have none")
        } else if self.wants(Fault::CutPower) && !has_disk {
            Err("a power cut needs the store sqlite, postgres, mysql, redis or mongodb")
        } else if self.wants(Fault::Split) && !can_split {
            Err("a split needs the store postgres-standby or redis-sentinel, or the broker jetstream-cluster")
        } else if self.wants(Fault::StepClock) && !has_clock {
            Err("a step of the clock needs the store sqlite, postgres or redis")
        } else if self.wants(Fault::StepClock) && (self.wants(Fault::CutPower) || self.retention.is_some()) {
            Err("a step of the clock goes with neither a power cut nor --retention")
        } else if self.no_syncs && !matches!(self.store, Store::Redis) {
            Err("--no-syncs needs the store redis")
        } else {
            Ok(())
        }
    }

    pub(crate) const fn groups(&self) -> [Group; 2] {
        if self.chain {
            [Group::Billing, Group::Shipping]
        } else if self.retention.is_some() {
            [Group::Ordered, Group::Unordered]
        } else {
            [Group::Ordered, Group::Racing]
        }
    }

    pub(crate) fn time(&self) -> Duration {
        Duration::from_secs(self.seconds.map_or(60 * u64::from(self.minutes), u64::from))
    }

    /// The second service of a chain keeps its records, because a relay can repeat an invoice much later.
    pub(crate) fn retention(&self, service: usize) -> Option<Duration> {
        let seconds = self.retention.filter(|_| service == 0)?;
        Some(Duration::from_secs(seconds.get().into()))
    }

    pub(crate) fn wants(&self, fault: Fault) -> bool {
        let is_default = self.only.is_empty() && fault < Fault::Restore;
        is_default || self.only.contains(&fault) || self.also.contains(&fault)
    }

    pub(crate) fn loses_commits(&self) -> bool {
        let is_asynchronous = matches!(
            self.store,
            Store::PostgresAsync | Store::PostgresPooler | Store::MariadbAsync | Store::RedisAsync
        );
        self.wants(Fault::Restore) || (is_asynchronous && self.wants(Fault::FailOver))
    }

    pub(crate) fn needs_checkpoints(&self) -> bool {
        self.loses_commits() || self.wants(Fault::LoseOffsets) || self.retention.is_some()
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Role {
    /// The test starts itself with this command.
    #[command(hide = true)]
    Consumer {
        process: usize,
        store_url: String,
        broker_url: String,
        journal: PathBuf,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Store {
    Sqlite,
    Postgres,
    Mysql,
    Redis,
    /// MongoDB as a replica set of one node.
    Mongodb,
    PostgresStandby,
    Galera,
    RedisSentinel,
    RedisCluster,
    /// MongoDB with three nodes.
    MongodbReplicaSet,
    /// MongoDB with two shards of three nodes, and two routers.
    MongodbCluster,
    /// PostgreSQL with an asynchronous standby, so that a failover loses commits.
    PostgresAsync,
    /// The same behind PgBouncer, which hides the failover from its clients.
    PostgresPooler,
    /// MariaDB with an asynchronous replica.
    MariadbAsync,
    /// Redis with an asynchronous replica.
    RedisAsync,
    /// The example store in one plain table of PostgreSQL.
    SqlTable,
    /// PostgreSQL with sqlx 0.8.
    PostgresOlderSqlx,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Broker {
    Jetstream,
    JetstreamCluster,
    Kafka,
    KafkaCluster,
    RabbitmqClassic,
    RabbitmqQuorum,
    RabbitmqCluster,
    /// Standard queues of SQS, on ElasticMQ. They keep no order, so the test checks none.
    Sqs,
    /// FIFO queues of SQS, on ElasticMQ. Instead of crashing, which would change its order, it refuses connections.
    SqsFifo,
}

impl Broker {
    pub(crate) const fn has_log(self) -> bool {
        matches!(
            self,
            Self::Jetstream | Self::JetstreamCluster | Self::Kafka | Self::KafkaCluster
        )
    }

    pub(crate) const fn keeps_order(self) -> bool {
        !matches!(self, Self::Sqs)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Fault {
    /// Kills consumer processes, and starts new ones.
    Kill,
    /// Lets handlers send COMMIT or ROLLBACK, and then kill their processes. Not on Redis, nor in a chain.
    CrashInHandler,
    /// Stops consumer processes for some seconds.
    Freeze,
    /// Shuts consumer processes down, and starts new ones some seconds later.
    Rejoin,
    /// Pauses the groups of a service for some seconds, as an operator does. Processes may be killed meanwhile.
    Pause,
    /// Cuts connections to the broker, and loses the data on its way.
    CutBroker,
    /// Holds back the data to and from the broker for some seconds.
    SilenceBroker,
    /// Crashes a server of the broker, and starts it again. In a Kafka cluster, it is a leader.
    RestartBroker,
    /// Cuts connections to the store.
    CutStore,
    /// Holds back the data to and from the store for some seconds.
    SilenceStore,
    /// Lets the store commit, and drops its answer.
    DropCommitAnswer,
    /// Crashes a server of the store, and starts it again.
    RestartStore,
    /// Promotes a replica. An asynchronous one lacks the last seconds. On MongoDB, the primary is killed.
    FailOver,
    /// Makes a primary of MongoDB step down.
    StepDown,
    /// Kills a router of MongoDB, and starts it again some seconds later.
    KillRouter,
    /// Moves a chunk of each of MongoDB's sharded collections to the other shard.
    MoveChunks,
    /// Moves the hash slot of a shard to another primary.
    MoveSlot,
    /// Backs up a single server, and restores it some seconds later.
    Restore,
    /// Ends all consumer processes, and makes the broker forget their subscriptions.
    LoseOffsets,
    /// Drops two commits on their way to the store, and leaves their connections open and silent for good.
    SwallowCommit,
    /// Leaves all open connections to the store silent for good, while new ones work.
    LoseConnections,
    /// Stops a process in the handler of a pending message, until the others have done its work. Not on SQLite.
    StayFrozen,
    /// Crashes a single store, and loses what it has not synced. It needs root.
    CutPower,
    /// Cuts a node and a process off from the others. It needs root, and postgres-standby, redis-sentinel or jetstream-cluster.
    Split,
    /// Sets the clock of sqlite, postgres or redis back and then ahead by up to ten minutes, and corrects it.
    StepClock,
}

/// Returns how a value is written on the command line.
pub(crate) fn name(value: &impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}
