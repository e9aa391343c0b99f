//! [`TransactionLimit`], and [`TxSize`]: how much of it a transaction has used.

use std::collections::HashMap;
use std::num::NonZeroUsize;

use inbox_core::{Error, ErrorKind, Result};

/// No operation needs more for one message. Firing a timer needs 13. A handler gets what a retry with its 9 leaves.
pub(crate) const KEYS_PER_MESSAGE: usize = 16;

/// The largest transaction that cannot be split is the visit of a schedule.
const MIN_KEYS: usize = 2 * KEYS_PER_MESSAGE;

/// The result of [`KeyValue::transaction_limit`](crate::KeyValue::transaction_limit).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionLimit {
    /// The number of distinct keys that a transaction can lock or write. A batch has one message for each 16 of them. `setup`
    /// refuses fewer than 32.
    pub keys: usize,
    /// The bytes of these keys, and of the values that it writes. Leave room for what your protocol adds.
    pub bytes: usize,
}

impl TransactionLimit {
    /// Creates a limit. Pass `usize::MAX` for what the database does not limit.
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

/// What the engine has done in a transaction. Without a limit, it counts nothing.
pub(crate) struct TxSize {
    limit: Option<TransactionLimit>,
    /// Each with the bytes of the value that was last written to it.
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

    /// Returns whether this many more keys fit. An empty transaction always has room, so that work advances or fails.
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

/// Returns whether a smaller transaction may succeed. Keys are counted ahead, but bytes are known only afterwards.
pub(crate) fn is_too_large(error: &Error) -> bool {
    error.kind() == ErrorKind::InvalidInput
}
