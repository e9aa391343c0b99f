//! Transaction size limits: [`TransactionLimit`] is the database's limit, and [`TxSize`] tracks usage against it.

use std::collections::HashMap;
use std::num::NonZeroUsize;

use inbox_core::{Error, ErrorKind, Result};

/// How many keys of a transaction's limit we reserve per message. No operation locks or writes more than this for one
/// message: firing a timer, for example, needs 13. A retry needs 9, which leaves 7 of the 16 for the handler's writes.
pub(crate) const KEYS_PER_MESSAGE: usize = 16;

/// The smallest key limit that we accept. Our largest transaction that cannot be split must fit. That is the one that
/// checks a recurring schedule for due runs.
const MIN_KEYS: usize = 2 * KEYS_PER_MESSAGE;

/// A database's maximum transaction size, returned by
/// [`KeyValue::transaction_limit`](crate::KeyValue::transaction_limit).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionLimit {
    /// The maximum number of distinct keys that a transaction can lock or write. Batches are limited to one message per
    /// 16 keys. `setup` rejects a limit below 32.
    pub keys: usize,
    /// The maximum total size, in bytes, of the keys that a transaction locks or writes and the values that it writes.
    /// Leave room for your protocol's overhead.
    pub bytes: usize,
}

impl TransactionLimit {
    /// Creates a limit. Pass `usize::MAX` for a dimension that the database does not limit.
    pub const fn new(keys: usize, bytes: usize) -> Self {
        Self { keys, bytes }
    }

    pub(crate) fn messages(self) -> NonZeroUsize {
        NonZeroUsize::new(self.keys / KEYS_PER_MESSAGE).unwrap_or(NonZeroUsize::MIN)
    }

    pub(crate) fn check(self) -> Result<()> {
        if self.keys < MIN_KEYS {
            let why = format!("the inbox needs {MIN_KEYS} keys in a transaction; raise the database's limit");
            return Err(Error::invalid("transaction limit", &self.keys.to_string(), why));
        }
        Ok(())
    }
}

/// Tracks the keys and bytes that this crate has used in a transaction, excluding the handler's writes. Tracks nothing
/// if the database has no limit.
pub(crate) struct TxSize {
    limit: Option<TransactionLimit>,
    /// Each key locked or written so far, with the size in bytes of the last value written to it.
    keys: HashMap<Vec<u8>, usize>,
}

impl TxSize {
    pub(crate) fn new(limit: Option<TransactionLimit>) -> Self {
        Self {
            limit,
            keys: HashMap::new(),
        }
    }

    pub(crate) fn add_lock(&mut self, key: &[u8]) {
        if self.limit.is_some() {
            self.keys.entry(key.into()).or_default();
        }
    }

    pub(crate) fn add_write(&mut self, key: &[u8], value: Option<&[u8]>) {
        if self.limit.is_some() {
            self.keys.insert(key.into(), value.map_or(0, <[u8]>::len));
        }
    }

    /// Returns whether `keys` more keys fit in the transaction. An empty transaction always has room, so that callers
    /// make progress or get an error instead of looping forever.
    pub(crate) fn has_room_for(&self, keys: usize) -> bool {
        self.keys.is_empty() || self.limit.is_none_or(|limit| self.keys.len() + keys <= limit.keys)
    }

    pub(crate) fn check(&self) -> Result<()> {
        let keys = self.keys.len();
        let bytes: usize = self.keys.iter().map(|(key, value)| key.len() + value).sum();
        let Some(limit) = self.limit else { return Ok(()) };
        let excess = if keys > limit.keys {
            format!(
                "{keys} keys, but the database accepts {}; give it at most {} messages",
                limit.keys,
                limit.messages()
            )
        } else if bytes > limit.bytes {
            format!(
                "{bytes} bytes, but the database accepts {}; give it fewer or smaller messages",
                limit.bytes
            )
        } else {
            return Ok(());
        };
        Err(Error::new(
            ErrorKind::InvalidInput,
            format!("the transaction is too large, and was rolled back: it has {excess}"),
        ))
    }
}

/// Returns whether `error` may mean that the transaction was too large, so that a smaller one could succeed.
///
/// Callers cannot always avoid this error. They can estimate the number of keys in advance, but they only learn the
/// size in bytes after doing the work.
pub(crate) fn is_too_large(error: &Error) -> bool {
    error.kind() == ErrorKind::InvalidInput
}
