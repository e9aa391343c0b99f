//! The fault test: checks the guarantee while consumers, connections and servers fail. Run it with
//! `scripts/fault-test`. It starts private servers, and touches no others.
//!
//! [`run`] publishes the [`workload`] to three [`consumer`] processes per service, and injects [`faults`]. Then
//! [`check`] compares the effects in the [`ledger`] with what the [`broker`] has confirmed.

mod arguments;
mod broker;
mod check;
mod clock;
mod consumer;
mod database;
mod early_end;
mod failure_handler;
mod faults;
mod handler;
mod jobs;
mod journal;
mod lasting;
mod ledger;
mod losses;
mod machine;
mod mongodb;
mod operator;
mod process;
mod run;
mod split;
mod timers;
mod topology;
mod traffic;
mod wait;
mod workload;

use std::process::ExitCode;

use clap::Parser;
use inbox::BoxError;
use inbox_test_servers::Unavailable;

use crate::arguments::{Arguments, Store};
use crate::ledger::Ledger;

/// The exit code without the privileges for a fault, as in Automake.
const SKIPPED: u8 = 77;

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<ExitCode, BoxError> {
    let arguments = Arguments::parse();
    match arguments.store {
        Store::Sqlite => start::<inbox::sqlite::SqliteInbox>(&arguments).await,
        Store::Postgres | Store::PostgresStandby | Store::PostgresAsync | Store::PostgresPooler => {
            start::<inbox::postgres::PostgresInbox>(&arguments).await
        }
        Store::PostgresOlderSqlx => {
            start::<inbox::postgres::PostgresInbox<sqlx_postgres_0_8::PgPool>>(&arguments).await
        }
        Store::SqlTable => start::<inbox_key_value::KeyValueInbox<custom_store::SqlTable>>(&arguments).await,
        Store::Mysql | Store::Galera | Store::MariadbAsync => start::<inbox::mysql::MySqlInbox>(&arguments).await,
        Store::Redis | Store::RedisSentinel | Store::RedisCluster | Store::RedisAsync => {
            start::<inbox::redis::RedisInbox>(&arguments).await
        }
        Store::Mongodb | Store::MongodbReplicaSet | Store::MongodbCluster => {
            start::<inbox::mongodb::MongoInbox>(&arguments).await
        }
    }
}

async fn start<S: Ledger>(arguments: &Arguments) -> Result<ExitCode, BoxError> {
    match &arguments.role {
        Some(role) => Box::pin(consumer::run::<S>(arguments, role))
            .await
            .map(|()| ExitCode::SUCCESS),
        None => match Box::pin(run::run::<S>(arguments)).await {
            Err(reason) if reason.is::<Unavailable>() => {
                println!("skipped: {reason}");
                Ok(SKIPPED.into())
            }
            verdict => verdict,
        },
    }
}
