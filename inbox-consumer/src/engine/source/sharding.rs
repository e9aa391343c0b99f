//! Which inbox a message belongs to.

use inbox_core::{Error, ErrorKind, Message, Result};

use crate::broker::Fetched;
use crate::engine::options::Selector;
use crate::panics::without_panic;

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

/// Fails if a switch to ordered ids would move a message to another shard, which does not have its record.
pub(crate) fn check_switch<R>(select: Option<&Selector<usize>>, shards: usize, fetched: &Fetched<R>) -> Result<()> {
    let Some(other_id) = fetched
        .aliases
        .other_form
        .filter(|_| fetched.is_switching && shards > 1)
    else {
        return Ok(());
    };
    let own = &fetched.message;
    let mut other = own.clone();
    other.id = other_id;
    if own.original_id == own.id.to_string() {
        other.original_id = other_id.to_string();
    }
    if shard_of(select, shards, own).ok() == shard_of(select, shards, &other).ok() {
        return Ok(());
    }
    let text = format!(
        "the group cannot switch to ordered ids, because the id chooses the shard of the message at {}, so its effect could \
         be repeated in another one; remove `.ordered()`",
        own.origin
    );
    Err(Error::new(ErrorKind::InvalidInput, text))
}
