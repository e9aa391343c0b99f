//! The two sources of jobs: the broker and the store.

pub(crate) mod broker;
pub(crate) mod polling;
pub(crate) mod store;

use inbox_core::{Error, ErrorKind, Message, Result, Transactions};

use crate::broker::Broker;
use crate::handler::guard::without_panic;
use crate::parts::Parts;

/// Returns the position of a message's inbox.
fn shard_of<B: Broker, S: Transactions>(parts: &Parts<B, S>, message: &Message) -> Result<usize> {
    let Some(select) = &parts.options.shard else {
        return Ok(0);
    };
    let shard = without_panic(|| select.0(message))?;
    if shard >= parts.shards.len() {
        let text = format!(
            "its shard is {shard}, but the last inbox has the position {}",
            parts.shards.len() - 1
        );
        return Err(Error::new(ErrorKind::InvalidInput, text));
    }
    Ok(shard)
}
