//! The store and the log as a keeper uses them.

mod failure;
mod reader;
mod shard_context;
mod store;

pub(super) use self::failure::Failure;
pub(super) use self::reader::{LogReader, excerpt_anchors};
pub(super) use self::shard_context::ShardContext;
