//! Maps messages to shards.

use inbox_core::{Error, ErrorKind, Message, Result};

use crate::broker::Fetched;
use crate::engine::options::Selector;
use crate::panics::{Callback, catch_panic};

/// Returns the index of a message's shard. Fails if the selector panics or returns an index out of range.
pub(crate) fn shard_of(select: Option<&Selector<usize>>, shard_count: usize, message: &Message) -> Result<usize> {
    let Some(select) = select else {
        return Ok(0);
    };
    let shard = catch_panic(Callback::Shard, || select.0(message))?;
    if shard >= shard_count {
        let text = format!(
            "its shard is {shard}, but the last inbox has the position {}",
            shard_count - 1
        );
        return Err(Error::new(ErrorKind::InvalidInput, text));
    }
    Ok(shard)
}

/// Fails if the message's shard depends on which form of its id we use.
///
/// While a group migrates to sortable ids, each message has an old and a new id. If the shard function maps them to
/// different shards, a duplicate could go to the shard that has never seen the message, and run again.
pub(crate) fn check_switch<R>(
    select: Option<&Selector<usize>>,
    shard_count: usize,
    fetched: &Fetched<R>,
) -> Result<()> {
    let Some(other_id) = fetched
        .aliases
        .alternate_id
        .filter(|_| fetched.is_switching && shard_count > 1)
    else {
        return Ok(());
    };
    let message = &fetched.message;
    let mut other = message.clone();
    other.id = other_id;
    if message.original_id == message.id.to_string() {
        other.original_id = other_id.to_string();
    }
    if shard_of(select, shard_count, message).ok() == shard_of(select, shard_count, &other).ok() {
        return Ok(());
    }
    let text = format!(
        "the group cannot switch to ordered ids, because the id chooses the shard of the message at {}, so its effect could \
         be repeated in another one; remove `.ordered()`",
        message.origin
    );
    Err(Error::new(ErrorKind::InvalidInput, text))
}
