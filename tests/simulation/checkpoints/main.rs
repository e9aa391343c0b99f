//! Scripted tests of checkpoints, with the broker, the databases and the programs of the simulation in `../histories`.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

// These name each other by paths from the root, so they are all here.
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/actions.rs"]
mod actions;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/alarms.rs"]
mod alarms;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/broker/mod.rs"]
mod broker;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/database.rs"]
mod database;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/excuses.rs"]
mod excuses;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/logs.rs"]
mod logs;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/network.rs"]
mod network;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/operator.rs"]
mod operator;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/process.rs"]
mod process;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/setting.rs"]
mod setting;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/truth.rs"]
mod truth;
#[allow(dead_code, reason = "only random histories use all of it")]
#[path = "../histories/world.rs"]
mod world;

mod by_hand;
mod script;

mod doubts;
mod losses;
mod model;
mod replays;
mod resharding;
mod seal;
mod shards;
mod survey;
mod truncations;
mod unversioned;

use std::ops::Range;

use self::script::World;
use self::setting::{Kind, RETENTION, SECOND};

const KINDS: [Kind; 2] = [Kind::Shared, Kind::Owned];

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// The seeds of the random tests.
fn seeds() -> Range<u64> {
    let first = number("INBOX_TEST_SEED", 6);
    first..first + number("INBOX_TEST_SEEDS", 8)
}
