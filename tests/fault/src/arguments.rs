//! The command line.

use std::num::NonZeroU32;
use std::path::PathBuf;

use clap::{Parser, Subcommand, ValueEnum};

use crate::workload::Group;

/// Checks that each effect is committed once and in order while consumers, connections and servers fail.
#[derive(Debug, Parser)]
#[command(disable_help_subcommand = true)]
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
    /// How long to inject faults. Even with 0, each fault has one turn.
    #[arg(long, default_value_t = 1)]
    pub(crate) minutes: u32,
    /// Chooses the messages and the faults. The default is random.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// New messages per second, as long as the consumers keep up.
    #[arg(long, default_value = "10")]
    pub(crate) rate: NonZeroU32,
    /// Injects only these faults, separated by commas.
    #[arg(long, value_delimiter = ',')]
    pub(crate) only: Vec<Fault>,
    /// Writes the log of all processes to this file. By default, it is only kept after a violation.
    #[arg(long)]
    pub(crate) journal: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) role: Option<Role>,
}

impl Arguments {
    pub(crate) const fn groups(&self) -> [Group; 2] {
        if self.chain {
            [Group::Billing, Group::Shipping]
        } else {
            [Group::Ordered, Group::Racing]
        }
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
    PostgresStandby,
    Galera,
    RedisSentinel,
    RedisCluster,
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
    /// Promotes a replica.
    FailOver,
    /// Moves the hash slot of a shard to another primary.
    MoveSlot,
}

/// Returns how a value is written on the command line.
pub(crate) fn name(value: &impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}
