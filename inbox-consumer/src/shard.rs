//! Which inbox a message belongs to.

use inbox_core::{Error, ErrorKind, Message, Result};

use crate::handler::guard::without_panic;
use crate::options::Selector;

/// Returns the position of a message's inbox, of which there are `shards`.
pub(crate) fn shard_of(select: Option<&Selector<usize>>, shards: usize, message: &Message) -> Result<usize> {
    let Some(select) = select else {
        return Ok(0);
    };
    let shard = without_panic(|| select.0(message))?;
    if shard >= shards {
        let text = format!(
            "its shard is {shard}, but the last inbox has the position {}",
            shards - 1
        );
        return Err(Error::new(ErrorKind::InvalidInput, text));
    }
    Ok(shard)
}
