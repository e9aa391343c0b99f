//! The checkpointer's access to the store and to the broker's log.

mod failure;
mod reader;
mod shard_context;
mod store;

pub(super) use self::failure::Failure;
pub(super) use self::reader::{LogReader, excerpt_anchors};
pub(super) use self::shard_context::ShardContext;
